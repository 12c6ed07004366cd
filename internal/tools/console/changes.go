package console

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/kubernetes"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/folders"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/past"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
)

// State is an earlier state of some keys. The receiver must close it.
type State struct {
	revert.State
	Time time.Time // zero if it is not known
	// Flags are those with which a command reads the archive that has the state, quoted for a
	// shell. They are empty for a state of the cluster.
	Flags string
}

// MissingStateError says that the cluster no longer has a state, or does not know the revision of a
// time, and that the console reads no archive that has it.
type MissingStateError struct {
	Archive string // the target of the continuous backup, empty if there is none or the user may not know it
	// IsArchiveRead is true if the console has looked in its archive. NextArchived is then the
	// revision of the first later state there, 0 if there is none.
	IsArchiveRead bool
	NextArchived  int64
}

// Error implements error.
func (e *MissingStateError) Error() string { return "the cluster does not have this state" }

// defaultSince is the time that "What changed?" goes back unless the user chooses one.
const defaultSince = "1h"

// changesPage is the body of the page "What changed?".
type changesPage struct {
	*plan
	Selection selection
	Separator string
	Since     string // as the user has typed it
	Choices   []link // other times
	State     *State
	Until     int64 // the end of the changes that an undo takes back; 0 means the current revision
	// Own is for the undo of a write that the console has made in several transactions. If other
	// clients wrote between them, Own is the number of keys that the console has changed. Otherwise
	// it is 0.
	Own int64
	// Missing is set if the page begins later than the user has asked for.
	Missing *missingState
	// Warnings say how the restore can harm Kubernetes. Undelete is the address of the page that
	// brings back its objects instead, empty if the keys are not Kubernetes'.
	Warnings []kubernetes.Warning
	Undelete string
	// EndangersState is true if the writes of the restore may compact State.
	EndangersState bool
	// DeletesAll is true if the restore is refused, because it would delete all keys.
	DeletesAll bool
	Interim    interimDeletions
	// IsInterim is true if the page is the preview for restoring the keys of another page's
	// Interim.
	IsInterim bool
}

// HasForeign reports whether the undo would write more keys than the console has changed (Own). The
// additional keys were changed by other clients.
func (p *changesPage) HasForeign() bool { return p.Own > 0 && int64(p.Writes) > p.Own }

// missingState has the ways to go on without the requested state.
type missingState struct {
	Command string // reads it from the archive; empty if the archive lacks it too
	IsKnown bool   // Command has the real target of the archive
	IsWhole bool   // the cluster's history was never compacted
	Oldest  string // the address of the page that restores the oldest state of the cluster
}

// parseSince returns the state that the parameter since names, and a text that means the same
// later.
func (r *reader) parseSince() (w when.When, exact string, err error) {
	w, err = when.Parse(cmp.Or(strings.TrimSpace(r.query.Get("since")), defaultSince), time.Now())
	// The name of a point in an archive is refused, because the point may be of another cluster.
	switch {
	case err != nil || w == when.When{} || w.Point != "":
		return w, "", requestError{http.StatusBadRequest, errors.New(
			"the time is not understood; write it as in 10m, 14:03 or 2026-12-19 14:03, or give a revision")}
	case w.Time.After(time.Now()):
		return w, "", requestError{http.StatusBadRequest, errors.New(
			"this time is still to come; choose an earlier one")}
	case w.Revision > 0:
		return w, formatNumber(w.Revision), nil
	}
	return w, w.String(), nil
}

// newUndo returns an undo of keys, with the options for leases that the user has chosen. The caller
// must close it.
func (r *reader) newUndo(ctx context.Context, request past.UndoRequest) (past.Undo, error) {
	if r.badNumber != nil { // a number in the address is malformed
		return past.Undo{}, r.badNumber
	}
	request.Leased, request.WithoutLease = r.isOn("leased"), r.isOn("unleased")
	return r.cluster.NewUndo(ctx, request)
}

// newRestore returns the undo for the page "What changed?". It brings the selected keys from their
// state at the revision preview to the state target. The caller must call end, unless there is an
// error.
//
// With the parameter "only" in the page's address, the undo restores only deleted keys. With
// "until", it takes back only the changes up to that revision. With "interim", it restores the keys
// that were created and deleted since target instead.
func (r *reader) newRestore(
	ctx context.Context, s selection, target revert.State, preview int64,
) (u past.Undo, end func(), err error) {
	request := past.UndoRequest{Keys: s.keys(), Target: target, Preview: preview}
	if !r.isOn("interim") {
		request.DeletedOnly = r.isOn("only")
		if until := r.number("until"); until > 0 {
			request.End = new(past.At(when.When{Revision: until}))
		}
	}
	if u, err = r.newUndo(ctx, request); err != nil || !r.isOn("interim") {
		return u, func() { discard(u) }, err
	}

	values, err := r.narrowToInterim(ctx, s, u)
	if err != nil {
		discard(values)
	}
	return u, func() { discard(u); discard(values) }, err
}

// discard closes the owner of a temporary file. An error does not matter, because the file has no
// name and is not read again.
func discard(owner io.Closer) { _ = owner.Close() }

// Close closes the temporary file of a state, if it has one.
func (s *State) Close() error {
	if s.Saved == nil {
		return nil
	}
	return s.Saved.Close()
}

// readChanges returns the page "What changed?", which lists the selected keys that differ from an
// earlier state. The page is also the preview for restoring that state.
func (r *reader) readChanges(ctx context.Context) (page, error) {
	s := r.selectKeys()
	p := r.newKeyPage(s.Name, "")
	p.Title = "What changed?"
	body := &changesPage{
		plan: &plan{isPast: true, Cancel: r.showAddress(s)}, Selection: s, Until: r.number("until"),
		Since: cmp.Or(r.query.Get("since"), defaultSince), Own: r.number("own"), Separator: r.separator,
		IsInterim: r.isOn("interim"),
	}
	for _, c := range []struct{ since, text string }{
		{"10m", r.say("10 minutes")}, {"1h", r.say("1 hour")}, {"24h", r.say("1 day")},
	} {
		address := r.addressOf(s, "changed", "since", c.since)
		body.Choices = append(body.Choices, link{Text: c.text, Address: address, IsCurrent: c.since == body.Since})
	}
	p.Retry = body // after an error, the page still offers to choose another time

	since, exactSince, err := r.parseSince()
	if err != nil {
		return p, err
	}
	p.Command = r.undoCommand(s, exactSince, "") // shown if the state cannot be found
	if body.State, body.Missing, err = r.findStateOrOldest(ctx, s, since, exactSince); err != nil {
		return p, err
	}
	defer discard(body.State)

	// stateName identifies the state in the command and in the links. For a state from the cluster,
	// it is the revision. In the archive a revision can be ambiguous, because revisions may repeat
	// after a restore from a backup. There stateName stays the time or revision that the user gave.
	stateName := exactSince
	if isInCluster := body.State.Saved == nil; isInCluster || body.Missing != nil {
		stateName = formatNumber(body.State.Revision)
	}
	p.Command = r.undoCommand(s, stateName, body.State.Flags)

	u, end, err := r.newRestore(ctx, s, body.State.State, latestRevision)
	if err != nil {
		return p, err
	}
	defer end()

	body.Undelete = r.suggestUndelete(s)
	differing := newStepSet()
	addStep := func(step revert.Step) error {
		differing.add(step)
		if body.Undelete == "" {
			body.Undelete = r.suggestUndelete(selection{Name: string(step.Key())})
		}
		return r.addStep(body.plan, step)
	}
	if err := u.Steps(ctx, addStep); err != nil {
		return p, err
	}
	if body.DeletesAll, err = r.deletesAll(ctx, s, body.plan, u.Preview); err != nil {
		return p, err
	}
	if body.Until == 0 && !body.IsInterim {
		body.Interim = r.listInterim(ctx, s, stateName, u, differing)
	}
	body.Warnings, body.EndangersState = u.Warnings(), u.EndangersTarget(ctx)
	r.addOrigins(ctx, body.Rows)
	r.offerRestore(ctx, body, stateName, u.Preview)
	p.Body = body
	return p, nil
}

// findStateOrOldest returns the state that since names. If the cluster and the console's archive
// lack that state, it returns the oldest later state instead, and a missingState. exactSince is the
// text of since for the command in it.
func (r *reader) findStateOrOldest(
	ctx context.Context, s selection, since when.When, exactSince string,
) (*State, *missingState, error) {
	state, err := r.cluster.FindState(ctx, s.keys(), since)
	var missing *MissingStateError
	if !errors.As(err, &missing) {
		return state, nil, err
	}

	oldest, err := r.findOldest(ctx, s)
	if missing.IsArchiveRead {
		if next := missing.NextArchived; err == nil && next > 0 && next < oldest.Revision {
			oldest, err = r.cluster.FindState(ctx, s.keys(), when.When{Revision: next})
		}
		return oldest, &missingState{}, err
	}
	command := r.undoCommand(s, exactSince, r.backupFlag(missing))
	return oldest, &missingState{Command: command, IsKnown: missing.Archive != "", IsWhole: oldest.Revision == 1}, err
}

// backupFlag returns the flag with which a command reads a missing state from the archive.
func (r *reader) backupFlag(missing *MissingStateError) string {
	return " --backup=" + r.cluster.Quote(cmp.Or(missing.Archive, "s3://BUCKET/PREFIX"))
}

// findOldest returns the oldest state that the cluster has.
func (r *reader) findOldest(ctx context.Context, s selection) (*State, error) {
	oldest := &State{State: revert.State{Revision: 1}}
	_, err := r.bulkClient().ReadHeader(ctx, s.keys(), 1)
	if compacted := new(revert.CompactedError); errors.As(err, &compacted) {
		oldest.Revision, err = compacted.First, nil
	}
	return oldest, err
}

// addOrigins adds the time and the user of each key's last write.
func (r *reader) addOrigins(ctx context.Context, rows []*planRow) {
	var revisions []int64
	for _, row := range rows {
		if row.revision > 0 {
			revisions = append(revisions, row.revision)
		}
	}
	origins := r.cluster.FindOrigins(ctx, revisions)
	for _, row := range rows {
		row.Origin = origins[row.revision]
	}
}

// offerRestore adds the options and the form that restore body.State. stateName is the value of the
// parameter "since" that names this state: a revision, or an absolute time. preview is the revision
// with which the page has compared the state.
func (r *reader) offerRestore(ctx context.Context, body *changesPage, stateName string, preview int64) {
	s := body.Selection
	if len(body.Rows) == 1 {
		body.Rows[0].IsOpen = true // a single key shows its difference unfolded
	}

	// If the requested state is missing, body.State is the oldest state that is left. The user
	// has not asked for that one, so the page has no form, only a link to a preview of it.
	if body.Missing != nil {
		body.Missing.Oldest = r.addressOf(s, "changed", "since", stateName)
		return
	}

	hasDeletedAndOthers := body.Deleted > 0 && body.Created+body.Changed > 0
	if hasDeletedAndOthers || r.isOn("only") { // a chosen option stays, so that it can be turned off
		body.Options = append(body.Options, r.newOption("changed", "only", r.say("Only deleted keys")))
	}
	r.offerLeaseOptions(body.plan, "changed")

	// There is no form if nothing is to be written, if the undo would also take back writes of
	// other clients or delete all keys, or if the user may not write the keys.
	if body.Writes == 0 || body.HasForeign() || body.DeletesAll || !r.mayWriteRange(ctx, s.keyRange()) {
		return
	}

	// The form's address has all that restore needs to repeat this comparison. With "found",
	// restore checks that "since" still leads to the same revision.
	body.Button = r.describeRestore(body.plan)
	body.Submit = r.addressOf(s, "changed", "since", stateName, "found", formatNumber(body.State.Revision),
		"preview", formatNumber(preview), "until", formatNumber(body.Until), "only", r.query.Get("only"),
		"leased", r.query.Get("leased"), "unleased", r.query.Get("unleased"), "interim", r.query.Get("interim"),
		"writes", formatNumber(int64(body.Writes)))

	// If there are several keys, each one that can be restored links to a page for it alone.
	for _, row := range body.Rows {
		if len(body.Rows) > 1 && row.Skipped == "" {
			row.Restore = r.address("changed", "key", row.Key, "since", stateName, "interim", r.query.Get("interim"))
		}
	}
}

// describeRestore returns the text of the button that restores a state.
func (r *reader) describeRestore(p *plan) string {
	switch p.Deletions {
	case 0:
		return r.say("Restore keys: %d", p.Writes)
	case p.Writes:
		return r.say("Delete keys: %d", p.Writes)
	}
	return r.say("Restore keys: %d, and delete keys: %d", p.Writes-p.Deletions, p.Deletions)
}

// deletesAll reports whether a restore of the whole cluster keeps none of the keys at the revision
// preview. That is as much as errDeleteAll forbids. The undo of the console's own write may do it.
func (r *reader) deletesAll(ctx context.Context, s selection, p *plan, preview int64) (bool, error) {
	if s.Name != "" || p.Deletions == 0 || r.number("until") > 0 {
		return false, nil
	}
	all, err := r.cluster.API().Get(ctx, folders.FirstKey, clientv3.WithFromKey(), clientv3.WithCountOnly(),
		clientv3.WithRev(preview))
	if err != nil {
		return false, err
	}
	return all.Count == int64(p.absent) && p.Writes == p.Deletions, nil
}

// undoCommand returns the command that shows the same changes. Like the page, it writes nothing.
func (r *reader) undoCommand(s selection, since, flags string) string {
	if r.isOn("interim") { // no command does this
		return ""
	}
	command := "undo --dry-run --to=" + r.cluster.Quote(since)
	if until := r.number("until"); until > 0 {
		command = "undo --dry-run --changed-between=" + r.cluster.Quote(fmt.Sprint(since, ",", until))
	}
	if r.isOn("only") {
		command += " --deleted-only"
	}
	return r.commandOf(s, command+r.leaseFlags()+flags)
}

// restore takes back the changes that readChanges has shown, and returns the address of the page
// with the result. Keys that have changed since the preview are left alone.
func (r *reader) restore(ctx context.Context) (string, error) {
	s := r.selectKeys()
	preview, err := r.previewed()
	if err != nil {
		return "", err
	}
	since, _, err := r.parseSince()
	if err != nil {
		return "", err
	}

	state, err := r.cluster.FindState(ctx, s.keys(), since)
	if err != nil {
		return "", err
	}
	defer discard(state)

	// FindState has looked the state up anew, and a time may now lead to another revision than in
	// the preview. The parameter "found" has the revision of the state that the user has seen.
	if state.Revision != r.number("found") {
		return "", errOutdatedPreview
	}

	u, end, err := r.newRestore(ctx, s, state.State, preview)
	if err != nil {
		return "", err
	}
	defer end()
	return r.writeUndo(ctx, s, u)
}

// writeUndo writes the steps of an undo.
func (r *reader) writeUndo(ctx context.Context, s selection, u past.Undo) (string, error) {
	var p plan
	if err := u.Steps(ctx, p.count); err != nil {
		return "", err
	}
	// A compaction since the preview may have removed some of the deleted values.
	if r.isOn("interim") && int64(p.Writes) != r.number("writes") {
		return "", errOutdatedPreview
	}
	if isRefused, err := r.deletesAll(ctx, s, &p, u.Preview); isRefused || err != nil {
		return "", cmp.Or[error](err, errDeleteAll)
	}
	return r.writePlan(ctx, u, s)
}

// withoutKeys returns the state in which no key exists. A deletion is the undo to this state.
func withoutKeys() revert.State { return revert.State{Saved: revert.NewSavedKeys("")} }

// errDeleteAll is the error for a deletion without a key or prefix.
var errDeleteAll = requestError{
	http.StatusBadRequest, errors.New("the console does not delete all keys; choose a key or a folder"),
}

// readDelete returns the page that lists the keys which a deletion would remove, with the button
// that deletes them.
func (r *reader) readDelete(ctx context.Context) (page, error) {
	s := r.selectKeys()
	p := r.newKeyPage(s.Name, "")
	p.Title = "Delete"
	if s.Name == "" {
		return p, errDeleteAll
	}

	// A deletion is an undo to the state without keys.
	u, err := r.newUndo(ctx, past.UndoRequest{Keys: s.keys(), Target: withoutKeys()})
	if err != nil {
		return p, err
	}
	defer discard(u)
	if !r.mayWriteRange(ctx, s.keyRange()) {
		return p, errWriteDenied
	}

	p.Command = r.commandOf(s, "ctl del")
	body := &plan{Cancel: r.showAddress(s)}
	if err := u.Steps(ctx, func(step revert.Step) error { return r.addStep(body, step) }); err != nil {
		return p, err
	}
	if len(body.Rows) == 1 {
		body.Rows[0].IsOpen = true
	}
	r.offerLeaseOptions(body, "delete")
	if body.Writes > 0 {
		body.Button = r.say("Delete keys: %d", body.Writes)
		body.Submit = r.addressOf(s, "delete", "preview", formatNumber(u.Preview), "leased", r.query.Get("leased"))
	}
	p.Body = body
	return p, nil
}

// delete deletes the keys that readDelete has shown, unless they have changed since. It returns the
// address of the page with the result.
func (r *reader) delete(ctx context.Context) (string, error) {
	s := r.selectKeys()
	if s.Name == "" {
		return "", errDeleteAll
	}
	preview, err := r.previewed()
	if err != nil {
		return "", err
	}

	u, err := r.newUndo(ctx, past.UndoRequest{Keys: s.keys(), Target: withoutKeys(), Preview: preview})
	if err != nil {
		return "", err
	}
	defer discard(u)
	return r.writeUndo(ctx, s, u)
}
