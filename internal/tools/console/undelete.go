package console

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/kubernetes"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/folders"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/past"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/undelete"
)

// objectQuery is the form in which a user names objects of Kubernetes. Its fields are as the user
// has typed them.
type objectQuery struct {
	Namespace, Kind, Object, Registry string
	Since                             string // empty means just before the last deletion
	Exclude                           string // separated by commas
	Unreadable                        string // not empty to write what the API server may be unable to read

	// Instead is what the history has, if it lacks the objects. The page shows it below the form.
	Instead *alternatives
}

// alternatives is an undelete.NotFoundError for a page.
type alternatives struct {
	*undelete.NotFoundError
	Advice []writtenAdvice
}

func (r *reader) readObjectQuery() objectQuery {
	field := func(name string) string { return strings.TrimSpace(r.query.Get(name)) }
	return objectQuery{
		Namespace: field("namespace"), Kind: field("kind"), Object: field("object"), Registry: field("registry"),
		Since: field("since"), Exclude: field("exclude"), Unreadable: field("unreadable"),
	}
}

// undeleteAddress returns the address of the preview for q, with further parameters.
func (r *reader) undeleteAddress(q objectQuery, pairs ...string) string {
	return r.address("undelete", append(pairs,
		"namespace", q.Namespace, "kind", q.Kind, "object", q.Object, "registry", q.Registry, "since", q.Since,
		"exclude", q.Exclude, "unreadable", q.Unreadable)...)
}

// suggestUndelete returns the address of the page "undelete" for selected keys, or "" if
// they are not in a folder of Kubernetes. For a single key, the address names its object.
func (r *reader) suggestUndelete(s selection) string {
	registries := kubernetes.Registries(s.Name)
	if len(registries) == 0 || len(s.Name) > maxWholeKey {
		return ""
	}

	q := objectQuery{Registry: registries[0]}
	if s.IsKey {
		q.Namespace, q.Object = kubernetes.NameKey(q.Registry, s.Name)
	}
	if q.Registry == kubernetes.DefaultRegistry {
		q.Registry = ""
	}
	return r.undeleteAddress(q)
}

// suggestUndeleteBelow is suggestUndelete for a folder that contains the one of Kubernetes. It asks
// the cluster, because a slow list may end before that folder.
func (r *reader) suggestUndeleteBelow(ctx context.Context, prefix string) string {
	if !strings.HasPrefix(kubernetes.DefaultRegistry, prefix) {
		return ""
	}
	res, err := r.keys().Get(ctx, kubernetes.DefaultNamespaces, clientv3.WithPrefix(), clientv3.WithCountOnly())
	if err != nil || res.Count == 0 { // the link is optional
		return ""
	}
	return r.undeleteAddress(objectQuery{})
}

// undeleteCommand returns the command that shows the same preview. Like the page, it writes
// nothing.
func (r *reader) undeleteCommand(q objectQuery, flags string) string {
	command := "undo --dry-run"
	for _, f := range []struct{ name, value string }{
		{"namespace", q.Namespace}, {"kind", q.Kind}, {"object", q.Object},
		{"etcd-prefix", q.Registry}, {"to", q.Since}, {"exclude", q.Exclude},
	} {
		if f.value != "" {
			command += " --" + f.name + "=" + r.cluster.Quote(f.value)
		}
	}
	if q.Unreadable != "" {
		command += " --include-unreadable"
	}
	return r.cluster.Command(command + flags)
}

// deletedObjects is what an objectQuery has found.
type deletedObjects struct {
	*undelete.Undo
	Plan  *kubernetes.Plan
	flags string // with which a command reads the same state
}

// findDeletedObjects reads the objects that q names, and plans their return. It makes q.Since
// exact, so that it means the same later.
func (r *reader) findDeletedObjects(ctx context.Context, q *objectQuery) (*deletedObjects, error) {
	request, err := r.parseObjectQuery(q)
	if err != nil {
		return nil, err
	}

	found := &deletedObjects{}
	found.Undo, err = r.cluster.PrepareUndelete(ctx, request)
	if missing, ok := errors.AsType[*undelete.NotFoundError](err); ok {
		q.Instead = &alternatives{missing, r.writeAdvice(missing.Recent)}
		if !missing.IsAmbiguous {
			return nil, errNoSuchDeletion
		}
	}
	if errors.Is(err, kubernetes.ErrTooLarge) {
		return nil, errPlanTooLarge
	}
	if err != nil {
		return nil, blameSelection(err)
	}
	if found.State.Saved != nil {
		found.flags = r.cluster.ArchiveFlags()
	} else if q.Since != "" { // as in readChanges
		q.Since = formatNumber(found.State.Revision)
	}

	if found.Plan, err = found.Preview(ctx); err != nil {
		return nil, err
	}
	if len(found.Plan.Objects()) > maxPlanKeys {
		return nil, errPlanTooLarge
	}
	return found, nil
}

var errNoSuchDeletion = requestError{http.StatusNotFound, errors.New(
	"the history has no such deletion; check the name, or give a time if only a part was deleted")}

// parseObjectQuery returns the request that q stands for, and makes q.Since exact.
func (r *reader) parseObjectQuery(q *objectQuery) (request undelete.Request, err error) {
	request = undelete.Request{MaxBytes: maxPlanBytes, IncludesUnreadable: q.Unreadable != ""}
	if request.Selection, err = kubernetes.ParseSelection(q.Registry, q.Namespace, q.Kind, q.Object); err == nil {
		excluded := strings.Fields(strings.ReplaceAll(q.Exclude, ",", " "))
		request.Excluded, err = request.Selection.ParseExclusions(excluded)
		q.Exclude = strings.Join(excluded, ",")
	}
	if err != nil {
		return request, requestError{http.StatusBadRequest, err}
	}

	if q.Since != "" {
		at, exact, err := r.parseSince()
		if err != nil {
			return request, err
		}
		request.To, q.Since = new(past.At(at)), exact
	}
	return request, nil
}

// writtenAdvice is advice whose commands can be copied into a shell.
type writtenAdvice struct {
	kubernetes.Remark
	Commands []string
	Preview  string // the address of the page that stands for the only command, if there is one
}

// writeAdvice returns the first planRows of some advice.
func (r *reader) writeAdvice(all []kubernetes.Advice) (written []writtenAdvice) {
	for _, a := range all[:min(len(all), planRows)] {
		w := writtenAdvice{Remark: a.Remark}
		for _, c := range a.Commands[:min(len(a.Commands), planRows)] {
			line := display.ShellLine(c...)
			if c[0] == "undo" {
				line += r.cluster.ArchiveFlags()
			}
			if c.NeedsCluster() {
				line = r.cluster.Command(line)
			}
			w.Commands = append(w.Commands, line)
		}
		if len(a.Commands) == 1 {
			w.Preview = r.findPreview(a.Commands[0])
		}
		written = append(written, w)
	}
	return written
}

// findPreview returns the address of the page that does what a command does, or "".
func (r *reader) findPreview(c kubernetes.Command) string {
	if c[0] != "undo" {
		return ""
	}
	flags := map[string]string{}
	var excluded []string
	for _, word := range c[1:] {
		name, value, _ := strings.Cut(word, "=")
		if flags[name] = cmp.Or(value, "yes"); name == "--exclude" {
			excluded = append(excluded, value)
		}
	}

	if _, err := strconv.ParseInt(flags["--to"], 10, 64); err != nil { // pages refuse point IDs
		return ""
	}
	if key := c[1]; !strings.HasPrefix(key, "--") {
		return r.address("changed", "key", key, "since", flags["--to"])
	}
	return r.undeleteAddress(objectQuery{
		Namespace: flags["--namespace"], Kind: flags["--kind"], Object: flags["--object"],
		Registry: flags["--etcd-prefix"], Since: flags["--to"], Exclude: strings.Join(excluded, ","),
		Unreadable: flags["--include-unreadable"],
	})
}

// blameSelection turns an error into a refusal, unless a request to the cluster has failed. The
// other errors say that a selection is ambiguous, needs a time, or did not exist.
func blameSelection(err error) error {
	if _, isOfGRPC := status.FromError(err); isOfGRPC { // also if err is nil
		return err
	}
	if _, isRefused := findRefusal(err); isRefused || errors.As(err, new(rpctypes.EtcdError)) ||
		errors.Is(err, context.DeadlineExceeded) || errors.Is(err, context.Canceled) {
		return err
	}
	return requestError{http.StatusUnprocessableEntity, err}
}

// undeletePage is the body of the page that finds deleted objects.
type undeletePage struct {
	objectReport
	Found   *deletedObjects // nil until the user has named something that was found
	Deleted time.Time       // when the deletion began, if that is known
	Missing *missingState   // set if only an archive can have the objects
	Submit  string          // the address of the form that writes, empty if there is none
}

// readUndelete returns the form that names deleted objects of Kubernetes, and the preview of their
// return.
func (r *reader) readUndelete(ctx context.Context) (page, error) {
	q, body := r.readObjectQuery(), &undeletePage{}
	p := r.newKeyPage("", "")
	p.Title, p.Objects, p.Body = "Bring back deleted objects", new(q), body
	if q.Namespace+q.Kind+q.Object == "" {
		return p, nil
	}

	found, err := r.findDeletedObjects(ctx, &q)
	p.Objects.Instead = q.Instead
	if e := q.Instead; e != nil && !e.IsAmbiguous && !e.HasReadArchive && (e.Oldest.Revision > 0 || q.Since != "") {
		flag := r.backupFlag(&MissingStateError{Archive: e.Backup})
		body.Missing = &missingState{Command: r.undeleteCommand(q, flag), IsKnown: e.Backup != ""}
		return p, nil
	}
	if err != nil {
		p.Command = r.undeleteCommand(q, "")
		return p, err
	}

	p.Command = r.undeleteCommand(q, found.flags)
	body.Found = found
	body.objectReport = newObjectReport(found.Plan.Objects(), found.Plan.Skipped, found.Plan.Notes)
	body.Holds, body.Apart = newRemarkList(found.Plan.Holds), newRemarkList(found.Plan.Apart)
	body.Advice = r.writeAdvice(found.Plan.Advice)
	if first := found.State.Revision + 1; q.Since == "" {
		body.Deleted = r.cluster.FindTimes(ctx, []int64{first})[first]
	}
	if !found.Plan.IsDone() && r.mayWriteRange(ctx, folders.WithPrefix(found.Selection.Registry())) {
		body.Submit = r.undeleteAddress(q, "found", formatNumber(found.State.Revision))
	}
	return p, nil
}

// undelete begins to bring back the objects that readUndelete has shown. It returns the address of
// the page with the progress and the result.
func (r *reader) undelete(ctx context.Context) (string, error) {
	q, previewed := r.readObjectQuery(), r.number("found")
	if previewed == 0 {
		return "", cmp.Or[error](r.badNumber, errIncompleteForm)
	}

	found, err := r.findDeletedObjects(ctx, &q)
	switch {
	case err != nil:
		return "", err
	case found.State.Revision != previewed: // as after another deletion
		return "", errOutdatedPreview
	case !r.mayWriteRange(ctx, folders.WithPrefix(found.Selection.Registry())):
		return "", errWriteDenied
	}

	id, err := r.undeletions.start(&undeletion{
		owner: r.owner, selection: found.Selection, revision: previewed,
		Preview: r.undeleteAddress(q), command: r.undeleteCommand(q, found.flags),
	}, found.Write)
	return r.address("undeleted", "id", id), err
}

// readUndeleted returns the page that follows the button of readUndelete. It reloads itself until
// it has the result.
func (r *reader) readUndeleted(context.Context) (page, error) {
	p := r.newKeyPage("", "")
	u, ok := r.undeletions.find(r.owner, r.query.Get("id"))
	if !ok {
		p.Objects = &objectQuery{}
		return p, requestError{http.StatusGone, errors.New(
			"the console no longer has this result; a new preview shows what is still missing")}
	}
	p.Title, p.Name, p.Command = "Bring back deleted objects", u.selection.String(), u.command
	u.Advice = r.writeAdvice(u.advice)
	p.Body, p.IsReloading = u, !u.HasEnded
	return p, nil
}

// objectReport is what a preview or a result says about objects. It has no values.
type objectReport struct {
	Objects                      int
	Selected, Outside            []kubernetes.KindCount // Outside went with the selected objects
	Skipped, Apart, Notes, Holds remarkList
	Advice                       []writtenAdvice
}

func newObjectReport(objects []kubernetes.Put, skipped, notes []kubernetes.Remark) objectReport {
	const maxNames = 10
	selected, outside := kubernetes.SplitOutside(objects)
	return objectReport{
		Objects:  len(objects),
		Selected: kubernetes.CountKinds(selected, maxNames), Outside: kubernetes.CountKinds(outside, maxNames),
		Skipped: newRemarkList(skipped), Notes: newRemarkList(notes),
	}
}

// remarkList has the first planRows of some remarks.
type remarkList struct {
	First          []kubernetes.Remark
	More           int
	AwaitsOperator bool // a remark names a finalizer that Kubernetes does not remove itself
}

func newRemarkList(all []kubernetes.Remark) remarkList {
	n := min(len(all), planRows)
	return remarkList{slices.Clone(all[:n]), len(all) - n, slices.ContainsFunc(all, kubernetes.Remark.AwaitsOperator)}
}

// sayReason translates what a remark says about its object.
func (l language) sayReason(r kubernetes.Remark) string {
	return strings.ReplaceAll(l.say(string(r.Reason)), "%s", r.Detail)
}
