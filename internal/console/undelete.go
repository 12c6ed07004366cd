package console

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/keyspace/undelete"
	"github.com/dolmen-io/dolmen/internal/kubernetes"
	"github.com/dolmen-io/dolmen/internal/when"
)

// objectQuery is the form in which a user names objects of Kubernetes. Its fields are as the user
// has typed them.
type objectQuery struct {
	Namespace, Kind, Object, Registry string
	Since                             string // empty means just before the last deletion
}

func (r *reader) readObjectQuery() objectQuery {
	field := func(name string) string { return strings.TrimSpace(r.query.Get(name)) }
	return objectQuery{field("namespace"), field("kind"), field("object"), field("registry"), field("since")}
}

// undeleteAddress returns the address of the preview for q, with further parameters.
func (r *reader) undeleteAddress(q objectQuery, pairs ...string) string {
	return r.address("undelete", append(pairs,
		"namespace", q.Namespace, "kind", q.Kind, "object", q.Object, "registry", q.Registry, "since", q.Since)...)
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
		{"etcd-prefix", q.Registry}, {"to", q.Since},
	} {
		if f.value != "" {
			command += " --" + f.name + "=" + r.cluster.Quote(f.value)
		}
	}
	return r.cluster.Command(command + flags)
}

// deletedObjects is what an objectQuery has found.
type deletedObjects struct {
	Selection kubernetes.Selection
	State     *State // from which the objects are; it is closed
	Plan      *kubernetes.Plan
	undo      *undelete.Undo
}

// findDeletedObjects reads the objects that q names, and plans their return. It makes q.Since
// exact, so that it means the same later.
func (r *reader) findDeletedObjects(ctx context.Context, q *objectQuery) (*deletedObjects, error) {
	s, at, err := r.resolveObjectQuery(ctx, q)
	if err != nil {
		return nil, err
	}
	found := &deletedObjects{Selection: s}
	if found.State, err = r.cluster.FindState(ctx, undelete.NeededKeys(s), at); err != nil {
		return nil, err
	}
	defer discard(found.State)

	found.undo, err = undelete.Prepare(ctx, r.bulkClient(), s, found.State.State, maxPlanBytes)
	if errors.Is(err, kubernetes.ErrTooLarge) {
		return nil, errPlanTooLarge
	}
	if err != nil {
		return nil, blameSelection(err)
	}
	if found.Plan, err = found.undo.Preview(ctx); err != nil {
		return nil, err
	}

	if len(found.Plan.Objects()) > maxPlanKeys {
		return nil, errPlanTooLarge
	}
	return found, nil
}

// resolveObjectQuery returns the objects and the state that q names, and makes q.Since exact.
func (r *reader) resolveObjectQuery(
	ctx context.Context, q *objectQuery,
) (s kubernetes.Selection, at when.When, err error) {
	if s, err = kubernetes.ParseSelection(q.Registry, q.Namespace, q.Kind, q.Object); err != nil {
		return s, at, refusal{http.StatusBadRequest, err}
	}
	if q.Since != "" {
		at, q.Since, err = r.parseSince()
		return s, at, err
	}

	deletion, err := r.cluster.FindDeletion(ctx, s)
	if errors.As(err, new(*undelete.NotFoundError)) {
		return s, at, refusal{http.StatusNotFound, errors.New(
			"the history has no such deletion; check the name, or give a time if only a part was deleted")}
	}
	return deletion.Selection, when.When{Revision: deletion.Before}, blameSelection(err)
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
	return refusal{http.StatusUnprocessableEntity, err}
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
	if missing, ok := errors.AsType[*MissingStateError](err); ok {
		body.Missing = &missingState{
			Command: r.undeleteCommand(q, r.backupFlag(missing)), IsKnown: missing.Archive != "",
		}
		return p, nil
	}
	if err != nil {
		p.Command = r.undeleteCommand(q, "")
		return p, err
	}

	p.Command = r.undeleteCommand(q, found.State.Flags)
	body.Found = found
	body.objectReport = newObjectReport(found.Plan.Objects(), found.Plan.Skipped, found.Plan.Notes)
	body.Holds = newRemarkList(found.Plan.Holds)
	if first := found.State.Revision + 1; q.Since == "" {
		body.Deleted = r.cluster.FindTimes(ctx, []int64{first})[first]
	}
	if !found.Plan.IsDone() && r.mayWriteRange(ctx, withPrefix(found.Selection.Registry())) {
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
	case !r.mayWriteRange(ctx, withPrefix(found.Selection.Registry())):
		return "", errWriteDenied
	}

	id, err := r.undeletions.start(&undeletion{
		owner: r.owner, selection: found.Selection, revision: previewed,
		Preview: r.undeleteAddress(q), command: r.undeleteCommand(q, found.State.Flags),
	}, found.undo.Write)
	return r.address("undeleted", "id", id), err
}

// readUndeleted returns the page that follows the button of readUndelete. It reloads itself until
// it has the result.
func (r *reader) readUndeleted(context.Context) (page, error) {
	p := r.newKeyPage("", "")
	u, ok := r.undeletions.find(r.owner, r.query.Get("id"))
	if !ok {
		p.Objects = &objectQuery{}
		return p, refusal{http.StatusGone, errors.New(
			"the console no longer has this result; a new preview shows what is still missing")}
	}
	p.Title, p.Name, p.Command = "Bring back deleted objects", u.selection.String(), u.command
	p.Body, p.IsReloading = u, !u.HasEnded
	return p, nil
}

// objectReport is what a preview or a result says about objects. It has no values.
type objectReport struct {
	Objects               int
	Selected, Outside     []kubernetes.KindCount // Outside went with the selected objects
	Skipped, Notes, Holds remarkList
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
