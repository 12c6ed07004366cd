package console

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"slices"
	"strings"

	"go.etcd.io/etcd/api/v3/authpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/kubernetes"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/diff"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/folders"
)

// editPage is the body of the pages that change a value: first the form with the value, and then
// the difference, with the button that writes.
type editPage struct {
	// Address is the address of the form. The key is in this address and not in a field, because
	// browsers change line breaks and invalid UTF-8 in the fields of a form.
	Address  string
	Cancel   string // the address of the key
	Reveal   string // the address of the button that replaces the form if a secret is hidden
	Value    string
	Revision int64 // the ModRevision that the form expects the key to have, 0 for a new key
	Changes  diff.Difference
	IsSame   bool // the key exists and has Value already
	// Begun is the Revision of the form that has sent the user's text. If the user goes back from
	// the difference to the editor, the editor gets Begun as its Revision, and not the key's
	// current one. So the next difference still warns of all changes since Begun.
	Begun    int64
	IsUnsent bool // Value is the user's text
	IsSecret bool // the text may be a secret, so the browser must keep no draft of it

	IsRevealed bool  // the user has revealed the secret value, so the next page shows it too
	Restored   int64 // the revision of the earlier version that the form has, 0 if it has the current one
	BreaksJSON bool  // the current value is JSON, and the new one is not
	ReadsInput bool  // the command of the page does not contain the value
}

// HasCRLF reports whether the lines of the value end in CR LF. The form then has the field crlf,
// because browsers send CR LF in any case.
func (p *editPage) HasCRLF() bool { return strings.Contains(p.Value, crlf) }

// latestRevision stands for the current revision of the cluster, as in etcd's API.
const latestRevision = 0

// readEditable returns the version of a key at a revision, where 0 means the current one. If the
// key does not exist, the version is empty. It is an error if the console does not change such a
// value.
func (r *reader) readEditable(ctx context.Context, key string, revision int64) (*mvccpb.KeyValue, error) {
	res, err := r.cluster.API().Get(ctx, key, clientv3.WithRev(revision))
	if err != nil || len(res.Kvs) == 0 {
		return &mvccpb.KeyValue{}, err
	}
	return res.Kvs[0], r.inspect(key, res.Kvs[0].Value).checkEditable()
}

// maxEditChanges is how many lines of a difference the page before a write shows.
const maxEditChanges = 10_000

// maxCommandValue is the size of the largest value that a command line has. Without a value, the
// command reads it from its input.
const maxCommandValue = 1000

// newEditPage returns a page on which the user can write value to key, and the body of that page,
// for the caller to complete. current is the version that the write would replace, and is empty if
// the key does not exist. The page also shows the command that makes the same change.
func (r *reader) newEditPage(key string, current *mvccpb.KeyValue, value string) (page, *editPage) {
	put, arguments := "ctl put", []string{key}
	if current.Lease != 0 {
		put += " --ignore-lease" // the key keeps its lease
	}

	// A long or secret value stays out of the command line. The command then reads its input.
	isValueInCommand := len(value) <= maxCommandValue && !r.inspect(key, []byte(value)).IsSecret
	if isValueInCommand {
		arguments = append(arguments, value)
	}
	p := r.newKeyPage(key, r.cluster.Command(put, arguments...))
	body := &editPage{
		Address:    r.address("edit", "key", key),
		Cancel:     r.address("key", "key", key),
		Value:      value,
		Revision:   current.ModRevision,
		IsRevealed: r.isRevealed,
		IsSecret:   r.isRevealed || kubernetes.IsSecretKey(key),
		ReadsInput: !isValueInCommand && p.Command != "", // "" if no command can have this key
	}

	// If the current value is a hidden secret, the page gets a button that reveals it.
	exists := current.ModRevision > 0
	if exists && r.isHidden(r.inspect(key, current.Value)) {
		body.Reveal = body.Address
	}
	p.Body = body
	return p, body
}

// readEdit returns the page with the editor for a key. The editor starts with the current value.
// If the parameter "revision" is positive, it starts with the value at that revision instead, so
// that the user can restore it. With an error, the page has only the key's name and folders, for
// the report of the failure.
func (r *reader) readEdit(ctx context.Context) (page, error) {
	key, revision := r.query.Get("key"), r.number("revision")
	current, shown, err := r.readEditVersions(ctx, key, revision)
	if err != nil {
		return r.newKeyPage(key, ""), err
	}
	p, body := r.newEditPage(key, current, string(shown.Value))

	// newEditPage has set Reveal if the current value is a hidden secret. The value to be edited
	// may be an earlier one, so check it too. Its button must lead to the same revision.
	hasValue := shown.ModRevision > 0
	if hasValue && r.isHidden(r.inspect(key, shown.Value)) {
		body.Value, body.Reveal = "", r.address("edit", "key", key, "revision", formatNumber(revision))
	}
	if revision > 0 {
		body.Restored = shown.ModRevision
	}
	return p, nil
}

// readEditVersions returns the current version of a key, and the version that the editor shows.
// shown is the version at revision, or the current one if revision is 0. It is an error if the key
// did not exist at a positive revision, or if the user cannot change or create it in the console.
func (r *reader) readEditVersions(
	ctx context.Context, key string, revision int64,
) (current, shown *mvccpb.KeyValue, err error) {
	if current, err = r.readEditable(ctx, key, latestRevision); err != nil {
		return nil, nil, err
	}
	shown = current
	if revision > 0 {
		if shown, err = r.readEditable(ctx, key, revision); err != nil {
			return nil, nil, err
		}
		if existed := shown.ModRevision != 0; !existed {
			return nil, nil, requestError{http.StatusNotFound, errors.New("the key did not exist at this revision")}
		}
	}

	if !r.mayWrite(ctx, key) {
		return nil, nil, errWriteDenied
	}
	if current.ModRevision == 0 { // the form would create the key
		if err := r.checkCreatable(ctx, key); err != nil {
			return nil, nil, err
		}
	}
	return current, shown, nil
}

// mayWrite reports whether pages offer to change a key. If the roles of the user are unknown, they
// do, and the cluster decides on the write.
//
// mayWrite reads the roles, because a transaction that tests the permission would be audited as a
// write. These reads go through the cluster's log, so callers check their other conditions first.
func (r *reader) mayWrite(ctx context.Context, key string) bool {
	return r.mayWriteRange(ctx, folders.ParseRange(key, ""))
}

// mayWriteRange reports whether the console should offer to change the keys in wanted. It should if
// the user's roles allow writing all of them, or if authentication is off. When it cannot find that
// out, mayWriteRange returns true and leaves it to the cluster to refuse the write.
//
// The result is always false in a read-only console, and on a stale page (one that was read while
// the cluster did not confirm reads).
func (r *reader) mayWriteRange(ctx context.Context, wanted folders.Range) bool {
	if r.isReadOnly || r.isStale {
		return false
	}
	c := r.cluster.API()
	if c.Username == "" { // the roles are unknown
		return true
	}
	ranges, err := folders.ReadAllowedRanges(ctx, c, c.Username, authpb.WRITE)
	coversWanted := func(keys folders.Range) bool { return keys.Intersect(wanted) == wanted }
	if err != nil || slices.ContainsFunc(ranges, coversWanted) {
		return true
	}

	// The roles forbid the write, but they apply only while authentication is on. A denied
	// AuthStatus also proves that authentication is on.
	status, err := c.AuthStatus(ctx)
	isEnforced := isDenied(err) || err == nil && status.Enabled
	return !isEnforced
}

// writeIfAt runs the operation write if the key's ModRevision equals revision. Revision 0 requires
// that the key does not exist. It returns the revision of the write, or 0 if the key has changed
// meanwhile. After an error other than a refusal, the write may still have taken effect, and the
// error tells the user so.
func (r *reader) writeIfAt(ctx context.Context, key string, revision int64, write clientv3.Op) (int64, error) {
	res, err := r.cluster.API().Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(key), "=", revision)).
		Then(write).Commit()
	switch {
	case isDenied(err):
		return 0, errWriteDenied
	case err != nil:
		if _, isRefused := findRefusal(err); isRefused { // nothing was written
			return 0, err
		}
		return 0, partialWriteError{errors.New(r.say(
			"%s. If the cluster has not answered, the value may have been written: see the versions of the key",
			r.say(explain(r.findCause(ctx, err)))))}
	case !res.Succeeded:
		return 0, nil
	}
	return res.Header.Revision, nil
}

// readText returns the value of a form, with the line ends that it had before.
func (r *reader) readText() string {
	value := strings.ReplaceAll(r.query.Get("value"), crlf, "\n")
	if r.query.Has("crlf") {
		return strings.ReplaceAll(value, "\n", crlf)
	}
	return value
}

// keepUnsent returns the form that sends the text of a request again, nil if it has no text. It
// needs no connection.
func (r *reader) keepUnsent() *editPage {
	key := r.query.Get("key")
	if r.query.Get("value") == "" {
		return nil
	}
	return &editPage{
		Address: r.address("edit", "key", key, "sum", r.query.Get("sum")), Value: r.readText(),
		Revision: r.number("revision"), IsUnsent: true,
		IsRevealed: r.isRevealed, IsSecret: r.isRevealed || kubernetes.IsSecretKey(key),
	}
}

// edit handles a form with a new value for a key. It writes the value if the user has confirmed it
// with the button "write", and the key has not changed since the user saw it. written is then the
// revision of the write. Otherwise written is 0, and p shows the difference between the user's text
// and the current value, for the user to confirm. If the user has asked to change the text again,
// p is the editor instead.
//
// With an error, p serves only to report the failure. After a write, p is not meant to be shown.
func (r *reader) edit(ctx context.Context) (p page, written int64, err error) {
	key, value := r.query.Get("key"), r.readText()
	p = r.newKeyPage(key, "")
	if r.query.Get("revision") == "" || !r.query.Has("value") {
		return p, 0, errIncompleteForm
	}
	seenRevision := r.number("revision") // of the version that the user has seen, 0 for a new key
	if err := cmp.Or(r.badNumber, r.inspect(key, []byte(value)).checkEditable()); err != nil {
		return p, 0, err
	}
	current, err := r.readEditable(ctx, key, latestRevision)
	if err != nil {
		return p, 0, err
	}
	if current.ModRevision == 0 { // the write would create the key
		if err := r.checkCreatable(ctx, key); err != nil {
			return p, 0, err
		}
	}

	isConfirmed, isUnchanged := r.query.Has("write"), current.ModRevision == seenRevision
	if isConfirmed && isUnchanged {
		write := clientv3.OpPut(key, value)
		if exists := seenRevision > 0; exists {
			write = clientv3.OpPut(key, value, clientv3.WithIgnoreLease()) // the key keeps its lease
		}
		if written, err := r.writeIfAt(ctx, key, seenRevision, write); err != nil || written > 0 {
			return p, written, err
		}
		// Another client has just changed the key, so the difference needs its new version.
		if current, err = r.readEditable(ctx, key, latestRevision); err != nil {
			return p, 0, err
		}
	}

	p, err = r.newUnsentPage(key, current, value, seenRevision)
	return p, 0, err
}

// newUnsentPage returns the page for a text of the user that has not been written. The page shows
// the difference to the current version of the key, or the editor if the user goes back to it.
// seenRevision is the key's ModRevision on the page that has sent the text, 0 for a new key. The
// only error is a malformed number in the form.
func (r *reader) newUnsentPage(key string, current *mvccpb.KeyValue, value string, seenRevision int64) (page, error) {
	p, body := r.newEditPage(key, current, value)
	body.Begun, body.IsUnsent = seenRevision, true
	if returnsToEditor := r.query.Has("again"); returnsToEditor {
		// "again" is the button "Change the text" below a difference, and its value is Begun of
		// that page. The editor expects this revision instead of the current one, so that the next
		// difference still warns if the key has changed since.
		body.Revision = r.number("again")
		body.Reveal = "" // the editor has only the user's own text, so it hides nothing
		return p, r.badNumber
	}

	// Report a conflict if the key has changed since the user saw it, unless it now has the user's
	// text. In that case the form may have been sent twice, because the first response was lost.
	body.IsSame = current.ModRevision > 0 && value == string(current.Value)
	switch {
	case current.ModRevision == seenRevision || body.IsSame: // there is no conflict
	case current.ModRevision == 0:
		p.Error = "The key was deleted meanwhile. Nothing was written."
	case seenRevision == 0:
		p.Error = "The key exists already. Nothing was written. This is the difference to its value."
	default:
		p.Error = "The key has changed meanwhile. Nothing was written. This is the difference to its new value."
	}

	// The difference would show the current value, so it is left out while that is a hidden secret.
	if isCurrentHidden := body.Reveal != ""; !isCurrentHidden {
		body.Changes = diff.Compare(current.Value, []byte(value), maxEditChanges)
		body.BreaksJSON = isJSON(current.Value) && !json.Valid([]byte(value))
	}
	return p, nil
}

// undo takes back the write of a revision, if that is still the last change of the key. It writes
// the value from before, or deletes a key that the write has created. The key keeps its lease.
func (r *reader) undo(ctx context.Context) error {
	key, revision := r.query.Get("key"), r.number("undo")
	if r.badNumber != nil {
		return r.badNumber
	}
	current, err := r.readEditable(ctx, key, latestRevision)
	if err != nil {
		return err
	}

	// Revision 0 names no write. It needs its own check, because it would match the ModRevision of
	// a key that does not exist.
	if revision == 0 || current.ModRevision != revision {
		return errUndoConflict
	}
	write := clientv3.OpDelete(key)
	if current.Version > 1 { // the key existed before the write
		before, err := r.readEditable(ctx, key, revision-1)
		if err != nil {
			return err
		}
		write = clientv3.OpPut(key, string(before.Value), clientv3.WithIgnoreLease())
	}
	written, err := r.writeIfAt(ctx, key, revision, write)
	if err == nil && written == 0 { // another client has just changed the key
		return errUndoConflict
	}
	return err
}

// editOrUndo calls undo if the form has the field "undo", and otherwise edit. written is the
// revision that edit has written, 0 in all other cases.
func (r *reader) editOrUndo(ctx context.Context) (p page, written int64, err error) {
	if err := r.expandKey(ctx); err != nil {
		return page{}, 0, err
	}
	if r.query.Has("undo") {
		return r.newKeyPage(r.query.Get("key"), ""), 0, r.undo(ctx)
	}
	return r.edit(ctx)
}

// serveEdit answers the forms that edit a value or undo a write. An edit first gets a page with the
// difference, on which the user confirms it or returns to the editor. Once the key is changed,
// serveEdit redirects to the versions of the key, where the user can undo the edit.
func (s *Server) serveEdit(w http.ResponseWriter, r *http.Request, current *session) {
	// After an error, rd may have no connection. But it has the form, so the page with the
	// failure can still keep the user's text.
	rd, signedIn, err := s.openReader(r, current)

	// A form with only the field "reveal" changes nothing. It asks for the editor with the secret
	// value.
	onlyReveals := rd.isRevealed && len(r.PostForm) == 1
	if err == nil && onlyReveals {
		s.servePage(w, r, current, "edit")
		return
	}

	var p page
	var written int64
	if err == nil {
		err = s.call(r, current, rd, "edit", func(ctx context.Context) (err error) {
			p, written, err = rd.editOrUndo(ctx)
			return err
		})
		p.User = rd.cluster.API().Username
	}
	p.CanSignIn, p.Separator, p.ClusterName = !signedIn, rd.separator, s.ClusterName

	switch {
	case err != nil: // of openReader or editOrUndo
		p.Title = "The change has failed"
		p.Unsent = rd.keepUnsent()
		writeFailure(w, r, p, err)
	case written > 0 || rd.query.Has("undo"): // an edit was written, or an undo has succeeded
		redirect(w, rd.address("versions", "key", rd.query.Get("key"), "written", formatNumber(written), "undone",
			formatNumber(rd.number("undo"))))
	case rd.query.Has("again"): // the user goes back from the difference to the text
		writePage(w, r, http.StatusOK, "edit", p)
	default:
		writePage(w, r, http.StatusOK, "difference", p)
	}
}
