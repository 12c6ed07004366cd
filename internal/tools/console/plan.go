package console

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"net/http"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/dolmen-io/dolmen/internal/kubernetes"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/diff"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/folders"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/transfer"
)

const (
	// bulkTimeout bounds a page or a form that reads all keys of a folder, or an archive.
	bulkTimeout = 10 * time.Minute
	// A page changes at most maxPlanKeys keys with maxPlanBytes, because it keeps their values in a
	// temporary file, which may be on a member's machine.
	maxPlanKeys, maxPlanBytes = 100_000, 256 << 20
	// A preview lists planRows keys, each with up to planLines lines of its difference.
	planRows, planLines = 100, 40
)

// errPlanTooLarge is the error for more changes than a page makes.
var errPlanTooLarge = requestError{
	http.StatusRequestEntityTooLarge,
	errors.New("these are more than 100,000 keys or 256 MiB; choose a smaller folder, or use the command below"),
}

// selection is the keys that a page is about: one key, or all keys with a prefix.
type selection struct {
	Name  string
	IsKey bool
}

// selectKeys returns the keys that the parameter key or prefix names.
func (r *reader) selectKeys() selection {
	if key := r.query.Get("key"); key != "" {
		return selection{key, true}
	}
	return selection{Name: r.query.Get("prefix")}
}

// Parameter returns the name of the parameter that has s.Name in an address.
func (s selection) Parameter() string {
	if s.IsKey {
		return "key"
	}
	return "prefix"
}

func (s selection) keys() revert.Keys {
	if s.IsKey {
		return revert.Keys{Start: s.Name}
	}
	return revert.WithPrefix(s.Name)
}

func (s selection) keyRange() folders.Range { return folders.ParseRange(s.keys().Start, s.keys().End) }

// addressOf is reader.address for a page about selected keys.
func (r *reader) addressOf(s selection, page string, pairs ...string) string {
	return r.address(page, append(pairs, s.Parameter(), s.Name)...)
}

// commandOf is Cluster.Command for a command about selected keys.
func (r *reader) commandOf(s selection, command string) string {
	if !s.IsKey {
		command += " --prefix"
	}
	return r.cluster.Command(command, s.Name)
}

// showAddress returns the address of the page that shows selected keys as they are now.
func (r *reader) showAddress(s selection) string {
	if s.IsKey {
		return r.addressOf(s, "key")
	}
	return r.addressOf(s, "keys")
}

// bulkClient returns the client for comparisons of many keys.
func (r *reader) bulkClient() *revert.Client {
	return &revert.Client{Client: r.cluster.API(), Timeout: pageTimeout}
}

// option is a choice that changes a preview. Its link switches it.
type option struct {
	Text, Address string
	IsOn          bool
}

// isOn reports whether an option is chosen. An empty parameter does not count, because the address
// of the form that writes would lose it.
func (r *reader) isOn(parameter string) bool { return r.query.Get(parameter) != "" }

// newOption returns the option for a parameter of a page.
func (r *reader) newOption(page, parameter, text string) option {
	var pairs []string
	for name := range r.query {
		if name != parameter && name != languageParameter && name != "sum" {
			pairs = append(pairs, name, r.query.Get(name))
		}
	}
	if !r.isOn(parameter) {
		pairs = append(pairs, parameter, "yes")
	}
	return option{text, r.address(page, pairs...), r.isOn(parameter)}
}

// plan is the preview of a restore, a deletion or an import.
type plan struct {
	Rows                      []*planRow
	More                      int // keys without a row
	Created, Changed, Deleted int // with those that are left alone
	Writes, Skipped           int
	Deletions                 int  // among the writes
	HasObjects                bool // an object of Kubernetes is among the writes
	Options                   []option
	// Submit is the address of the form that writes, empty if the user may not write. Button is the
	// text of its button.
	Submit, Button, Cancel string

	isPast bool            // rows show what has happened to a key, which the write takes back
	skips  map[string]bool // the reasons for which keys are left alone
	bytes  int
	absent int // the keys that the new state lacks, with those that are left alone
}

// planRow is a key of a plan.
type planRow struct {
	Origin
	Key, Address     string
	Class, Kind      string // "created", "changed", "deleted" or "" (the key stays), and its text
	Value            storedValue
	IsHidden, IsOpen bool // IsHidden: a value is secret. IsOpen: the page shows Changes unfolded
	Changes          diff.Difference
	Skipped          string // why the key is left alone
	Restore          string // the address that restores only this key

	revision int64 // of the key's present value, 0 if it has none
}

// count adds a step to the plan's totals of writes, skipped keys and bytes, and records why a
// skipped key is left alone. It returns errPlanTooLarge if the plan now exceeds maxPlanKeys or
// maxPlanBytes. Skipped keys count towards both limits.
func (p *plan) count(s revert.Step) error {
	if s.After == nil {
		p.absent++
	}
	if s.Skipped == "" {
		p.Writes++
		if s.After == nil {
			p.Deletions++
		}
	} else {
		p.Skipped++
		if p.skips == nil {
			p.skips = map[string]bool{}
		}
		p.skips[s.Skipped] = true
	}
	p.bytes += len(s.Key()) + len(s.After.GetValue())
	if p.Writes+p.Skipped > maxPlanKeys || p.bytes > maxPlanBytes {
		return errPlanTooLarge
	}
	return nil
}

// addStep adds a step, the planned change of one key, to the preview p. It counts each step, but
// only the first planRows steps get a row. It fails if the plan becomes too large.
func (r *reader) addStep(p *plan, s revert.Step) error {
	// The row shows the key changing from one state to another. A state is nil if the key does not
	// exist in it, but at least one of the two is set.
	from, to := s.Before, s.After
	created, changed, deleted := r.say("to create"), r.say("to overwrite"), r.say("to delete")
	if p.isPast { // the row shows the change that the step takes back
		from, to = to, from
		created, changed, deleted = r.say("created"), r.say("changed"), r.say("deleted")
	}

	key := string(s.Key())
	row := &planRow{Key: key, Skipped: r.describeSkip(s.Skipped), revision: s.Before.GetModRevision()}
	switch {
	case from == nil:
		row.Class, row.Kind = "created", created
		p.Created++
	case to == nil:
		row.Class, row.Kind = "deleted", deleted
		p.Deleted++
	default:
		row.Class, row.Kind, row.IsOpen = "changed", changed, true
		p.Changed++
	}
	// A row that announces a write says so if the write is skipped. A row about the past keeps its
	// kind, because that change has happened in any case.
	if s.Skipped != "" && !p.isPast {
		row.Class, row.Kind = "", r.say("stays")
	}

	// The row describes the value after the change, or for a deletion the deleted value.
	row.Value = r.inspect(key, cmp.Or(to, from).Value)

	// The page warns if the plan writes, overwrites or deletes an object of Kubernetes.
	if !p.HasObjects && s.Skipped == "" {
		p.HasObjects = row.Value.isOfKubernetes() || r.inspect(key, from.GetValue()).isOfKubernetes()
	}

	if len(p.Rows) == planRows {
		p.More++
	} else {
		r.describeStep(row, from, to)
		p.Rows = append(p.Rows, row)
	}
	return p.count(s)
}

// describeStep adds the address and the difference to a row. A preview never has a secret value.
func (r *reader) describeStep(row *planRow, from, to *mvccpb.KeyValue) {
	row.Address = r.address("versions", "key", row.Key)
	row.IsHidden = r.inspect(row.Key, from.GetValue()).IsSecret || r.inspect(row.Key, to.GetValue()).IsSecret
	if !row.IsHidden && row.Value.Encryption == "" {
		row.Changes = diff.Compare(from.GetValue(), to.GetValue(), planLines)
	}
	row.Value.bytes = nil // the page needs only the labels
}

// describeSkip translates a reason for which a key is left alone.
func (r *reader) describeSkip(reason string) string {
	return cmp.Or(map[string]string{
		revert.Leased:               r.say("it belongs to the owner of its lease"),
		revert.LeaseEnded:           r.say("its lease has ended"),
		transfer.Exists:             r.say("it exists with another value"),
		revert.ChangedAgain:         r.say("it has changed again since"),
		revert.Changed:              r.say("it has changed since the preview"),
		revert.LeaseEndedLate:       r.say("its lease has ended since the preview"),
		revert.TooLarge:             r.say("it is larger than the cluster accepts (--max-request-bytes)"),
		notAnObject:                 r.say("Kubernetes could not decode this value"),
		kubernetes.WouldReclaim:     r.say(kubernetes.WouldReclaim),
		kubernetes.WouldDropVersion: r.say(kubernetes.WouldDropVersion),
	}[reason], reason)
}

// offerLeaseOptions adds the options for the keys with leases that a preview has.
func (r *reader) offerLeaseOptions(p *plan, page string) {
	if p.skips[revert.Leased] || r.isOn("leased") {
		p.Options = append(p.Options, r.newOption(page, "leased",
			r.say("Include keys with a lease. If such a key is a lock, it can get two holders.")))
	}
	if p.skips[revert.LeaseEnded] || r.isOn("unleased") {
		p.Options = append(p.Options, r.newOption(page, "unleased",
			r.say("Write keys whose lease has ended without a lease, so that they stay.")))
	}
}

// bulkWriter writes the steps that it has found, unless a key has changed since their preview.
type bulkWriter interface {
	Write(ctx context.Context, onSkip func(revert.Step)) (revert.Result, error)
}

// partialWriteError is the error of a write that may have changed some keys.
type partialWriteError struct{ error }

// writePlan writes the changes that w has planned, and returns the address of the result page (see
// readDone). keys is the key or prefix that the plan covers. writePlan ignores the cancellation of
// ctx, so that a browser that leaves or reloads the page does not stop the write halfway. It gives
// up after bulkTimeout.
func (r *reader) writePlan(ctx context.Context, w bulkWriter, keys selection) (string, error) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), bulkTimeout)
	defer cancel()
	var skippedLate int64 // keys that the preview would write, but that are left alone after all
	named := lateKeys{id: rand.Text()}
	result, err := w.Write(ctx, func(s revert.Step) {
		if skippedLate++; skippedLate <= lateRows {
			named.rows = append(named.rows, lateRow{formatName(string(s.Key())), s.Skipped})
		}
	})
	if isDenied(err) {
		err = errWriteDenied
	}

	if err != nil {
		// Only a refusal of the first transaction proves that nothing was written. After any other
		// error, the user must learn that keys may have changed.
		if _, isRefused := findRefusal(err); isRefused && result.Transactions == 0 {
			return "", err
		}
		return "", partialWriteError{errors.New(r.say(
			"%s. At least %d keys were changed before. \"What changed?\" in their folder shows them",
			r.say(explain(r.findCause(ctx, err))), result.Restored+result.Deleted))}
	}

	// The result page offers to undo the whole span, which could also undo the changes of
	// other clients. So pass on how many keys this write has changed. The preview of the undo
	// compares that with the number of keys that it finds.
	var ownKeys int64 // 0 turns the comparison off
	if result.HasOthersBetween() {
		ownKeys = int64(result.Restored + result.Deleted)
	}

	if skippedLate > 0 {
		r.submissions.late.Store(&named)
	}

	// "leased" is the option to include keys with a lease. The undo gets it too, so that it does
	// not skip such keys after this write has changed them.
	return r.addressOf(keys, "done", "own", formatNumber(ownKeys), "written", formatNumber(int64(result.Restored)),
		"deleted", formatNumber(int64(result.Deleted)), "late", formatNumber(skippedLate),
		"since", formatNumber(result.Previous), "until", formatNumber(result.Revision),
		"leased", r.query.Get("leased"), "id", named.id), nil
}

// lateKeys names up to lateRows keys that a write has left alone after its preview. The session
// keeps those of the last such write, because they may not fit into an address.
type lateKeys struct {
	id   string
	rows []lateRow
}

type lateRow struct{ Name, Reason string }

const lateRows = 20

// donePage is the body of the page that follows a write of many keys. All its numbers are from its
// address, so Back and Reload write nothing again.
type donePage struct {
	Written, Deleted, Late int64
	LateRows               []lateRow
	Lowered                int64  // as in transfer.Preview
	Undo, Show             string // addresses
}

// readDone returns the page that shows how many keys a write has changed, and offers to undo the
// write. It does not ask the cluster: writePlan has put all numbers into the page's address.
func (r *reader) readDone(context.Context) (page, error) {
	s := r.selectKeys()
	p := r.newKeyPage(s.Name, "")
	p.Title = "Result"
	body := donePage{
		Written: r.number("written"), Deleted: r.number("deleted"), Late: r.number("late"), Show: r.showAddress(s),
		Lowered: r.number("lowered"),
	}

	if late := r.submissions.late.Load(); late != nil && late.id == r.query.Get("id") {
		for _, row := range late.rows {
			body.LateRows = append(body.LateRows, lateRow{row.Name, r.describeSkip(row.Reason)})
		}
	}

	// The undo needs "since", the revision before the write, and "until", the revision of its last
	// transaction. If the write has changed nothing, they are missing and no undo is offered.
	//
	// Two more parameters are passed on to the undo:
	//   - "leased" is set if the user chose to include keys with a lease in the write.
	//   - "own" is the number of keys that the write has changed. It is set only if other clients
	//     have written meanwhile, so that the preview of the undo can notice their keys.
	if since, until := formatNumber(r.number("since")), formatNumber(r.number("until")); since != "" && until != "" {
		body.Undo = r.addressOf(s, "changed", "since", since, "until", until, "leased", r.query.Get("leased"),
			"own", formatNumber(r.number("own")))
		p.Command = r.commandOf(s, "undo --dry-run --changed-between="+since+","+until+r.leaseFlags())
	}
	p.Body = body
	return p, nil
}

// leaseFlags returns the flags of a command for the options of offerLeaseOptions.
func (r *reader) leaseFlags() (flags string) {
	if r.isOn("leased") {
		flags += " --include-leased"
	}
	if r.isOn("unleased") {
		flags += " --without-lease"
	}
	return flags
}

// previewed returns the revision of the preview that a form belongs to.
func (r *reader) previewed() (int64, error) {
	if revision := r.number("preview"); revision > 0 {
		return revision, nil
	}
	return 0, cmp.Or[error](r.badNumber, errIncompleteForm)
}

// beginRequest returns the context for a request of that name, and the function that ends it. A
// request that reads many keys first waits for a turn. The caller must call end also after an
// error.
func (s *Server) beginRequest(
	ctx context.Context, current *session, name string,
) (_ context.Context, end func(), err error) {
	if !isBulk(name) {
		ctx, cancel := context.WithTimeout(ctx, pageTimeout)
		return ctx, cancel, nil
	}
	ctx, cancel := context.WithTimeout(ctx, bulkTimeout)
	if err := s.bulkTurns.acquire(ctx, current.owner); err != nil {
		return ctx, cancel, err
	}
	return ctx, func() { cancel(); s.bulkTurns.release(current.owner) }, nil
}

// newFormHandler returns the handler of a form that writes the keys of a preview. submit returns
// the address of the page with the result.
func newFormHandler(submit func(*reader, context.Context) (string, error)) handler {
	return func(s *Server, w http.ResponseWriter, r *http.Request, current *session, name string) {
		r.Body = http.MaxBytesReader(w, r.Body, maxSmallForm)
		s.serveForm(w, r, current, name, func(rd *reader, ctx context.Context) (string, error) {
			// The parameters include the revision of the preview, so equal forms mean one write.
			return current.submissions.submitOnce(ctx, name+"?"+r.Form.Encode(), func() (string, error) {
				next, err := submit(rd, ctx)
				if err != nil && !errors.As(err, new(partialWriteError)) && ctx.Err() != nil {
					err = ctx.Err() // gRPC has its own errors for that
				}
				return next, err
			})
		})
	}
}

// serveForm handles a posted form. name is the name of its route, which selects the timeout. submit
// carries out the form, and returns the address to which the browser is redirected. If submit has
// written the response itself, it returns "".
//
// If the request fails because the cluster requires a login, serveForm shows the sign-in page.
// After any other error it shows an error page.
func (s *Server) serveForm(
	w http.ResponseWriter, r *http.Request, current *session, name string,
	submit func(*reader, context.Context) (string, error),
) {
	// openReader reads the form first, so that a browser that sends it slowly holds no turn. Even
	// after an error it returns a reader, for the error page.
	rd, signedIn, err := s.openReader(r, current)
	var next, user string
	if err == nil {
		user = rd.cluster.API().Username
		err = s.call(r, current, rd, name, func(ctx context.Context) (err error) {
			if err = rd.expandKey(ctx); err == nil {
				next, err = submit(rd, ctx)
			}
			return err
		})
	}

	switch {
	case needsSignIn(err):
		s.writeSignIn(w, r, http.StatusForbidden, ownAddress(r), "")
	case err != nil:
		p := rd.newKeyPage(rd.selectKeys().Name, "")
		p.Title, p.User, p.CanSignIn, p.Separator = "The request has failed", user, !signedIn, rd.separator
		writeFailure(w, r, p, err)
	case next != "":
		redirect(w, next)
	}
}
