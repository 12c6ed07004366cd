package console

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/tools/keyspace/diff"
)

// keyPage is the body of a page with a key.
type keyPage struct {
	Key           *mvccpb.KeyValue // nil if the key does not exist
	Revision      int64            // at which the key was read, 0 for now
	Remaining     string           // until the lease ends
	Value         storedValue
	Shown         shownValue
	Views         []link
	Reveal        string // the address of the button that shows a secret value, empty unless the value is hidden
	Now, Versions string // addresses
	// the address of the form that changes or creates the key, empty if the user cannot change it
	// here
	Edit         string
	Delete       string // the address of the preview, empty if the user cannot delete the key here
	IsInRegistry bool   // the key does not exist, and only Kubernetes may create it
	Undelete     string // the address that brings back the object of such a key
	Longer       string // the address of the keys that begin with this name
	Folder       string // the address of the list that script.js shows beside the value
}

// readKey returns the page with a key and its value. The parameter "revision" chooses the revision
// at which the key is read. If it is missing or 0, the page shows the current value. With an error,
// readKey returns the page without its body, so that the error can be shown on it.
func (r *reader) readKey(ctx context.Context) (page, error) {
	key, revision := r.query.Get("key"), r.number("revision")
	get := "ctl get"
	if revision > 0 {
		get += fmt.Sprintf(" --rev=%d", revision)
	}
	p := r.newKeyPage(key, r.cluster.Command(get, key))
	res, err := r.keys().Get(ctx, key, clientv3.WithRev(revision))
	if err != nil {
		return p, err
	}
	body := &keyPage{
		Revision: revision,
		Now:      r.address("key", "key", key),
		Versions: r.address("versions", "key", key),
		Longer:   r.address("keys", "prefix", p.Prefix),
		Folder:   r.address("keys", "prefix", r.folderOf(p.Prefix)),
	}
	p.Body = body
	if len(res.Kvs) > 0 {
		body.Key = res.Kvs[0]
		body.Value = r.inspect(key, body.Key.Value)
	}
	isCurrent := revision == 0
	if isCurrent {
		r.offerKeyActions(ctx, body, key)
	}
	if body.Key == nil {
		return p, nil
	}

	// The remaining time of a lease is a fact of the present, so an older revision does not show
	// it. A stale page does not ask for it either, because only the leader knows it.
	if body.Key.Lease != 0 && isCurrent && !r.isStale {
		body.Remaining = r.readRemaining(ctx, clientv3.LeaseID(body.Key.Lease))
	}

	// A view is a way to show the value, such as JSON or hex. Without a choice, the best is taken.
	chosenView := r.query.Get("as")
	viewAddress := func(view string) string {
		return r.address("key", "key", key, "revision", formatNumber(revision), "as", view)
	}
	if r.isHidden(body.Value) {
		// Neither the page nor its command shows a secret value. A button reveals it.
		body.Reveal = viewAddress(chosenView)
		body.Views = []link{{Text: r.say("Value"), Address: viewAddress(""), IsCurrent: true}}
		p.Command = r.cluster.Command(get+" --keys-only", key)
		return p, nil
	}
	body.Shown = r.show(body.Value, chosenView)
	for _, view := range body.Value.listViews() {
		body.Views = append(body.Views,
			link{Text: r.say(viewNames[view]), Address: viewAddress(view), IsCurrent: view == body.Shown.View})
	}
	return p, nil
}

// offerKeyActions adds the addresses that create, change and delete a key, as far as the user may.
func (r *reader) offerKeyActions(ctx context.Context, body *keyPage, key string) {
	body.IsInRegistry = body.Key == nil && errors.Is(r.checkCreatable(ctx, key), errRegistry)
	if body.IsInRegistry {
		body.Undelete = r.suggestUndelete(selection{key, true})
		return
	}
	if !r.mayWrite(ctx, key) {
		return
	}

	if body.Value.checkEditable() == nil {
		body.Edit = r.address("edit", "key", key)
	}
	if body.Key != nil {
		body.Delete = r.address("delete", "key", key)
	}
}

// Origin says when a revision was written, and by which user.
type Origin struct {
	Time       time.Time // zero if it is not known
	User       string    // empty if it is not known
	IsWithheld bool      // members tell the user only to administrators
	LeaseEnded bool      // the revision has deleted the keys of a lease that ended
}

// versionsPage is the body of a page with the versions of a key, newest first.
type versionsPage struct {
	Rows []*versionRow
	// Older is the address of the next page. Deleted is the address of the page that searches the
	// history for a deletion, because the key did not exist before the last row. At most one of
	// them is set.
	Older, Deleted string
	IsCompacted    bool // older versions have been removed
	IsIncomplete   bool // the search for deletions has reached its bound
	HasTimes       bool
	HasUsers       bool
	IsFirstPage    bool   // the page begins with the present state
	Now, Changed   string // the addresses of the key, and of its changes since a time
	Reveal         string // the address of the button that shows secret values, empty unless some are hidden
	// the address of the form that undoes the first row, empty unless the user has just written it
	Undo   string
	Undone int64 // the revision that the user has just undone, 0 if there is none
}

// versionRow is a version of a key, or its deletion.
type versionRow struct {
	Origin
	Revision, Lease int64
	IsDeleted       bool
	Value           storedValue
	IsHidden        bool            // this version or the one before it is a hidden secret
	Changes         diff.Difference // to the version before
	Address         string
	Since           string // the address of the changes since this version, empty on a stale page
	// the address of the page that writes this value again, empty for the newest version and if the
	// user cannot write it here
	Restore string

	readAt int64 // a revision at which the version was current
}

const (
	// A page has up to pageVersions versions, and stops reading after versionBytes of values. If it
	// has minVersions, it also stops after listTime.
	pageVersions, minVersions, versionBytes = 20, 5, 2 << 20
	// deletionsTimeout and maxDeletions bound the watch that searches the history for deletions of
	// a key.
	deletionsTimeout, maxDeletions = 6 * time.Second, 100_000
)

// readVersions returns the page with the versions of a key, newest first. It begins at the revision
// in the parameter "at", or at the current one if that is 0. With an error, it returns the page
// without its body, so that the error can be shown on it.
//
// Each version takes one read, whose cost does not depend on the length of the history. But reads
// cannot find the revision of a deletion. That takes a watch, for which a member may read its whole
// history. So the page searches for deletions only if the user asks for it.
func (r *reader) readVersions(ctx context.Context) (page, error) {
	key, at := r.query.Get("key"), r.number("at")
	p := r.newKeyPage(key, r.cluster.Command("history --diff", key))
	body := &versionsPage{IsFirstPage: at == 0, Now: r.address("key", "key", key)}
	body.Changed = r.address("changed", "key", key, "since", "24h")
	var deletions []int64
	if r.query.Has("deleted") { // the user has asked for the search for deletions
		var err error
		if deletions, err = r.findDeletions(ctx, body, key, at); err != nil {
			return p, err
		}
	}
	if err := r.walkVersions(ctx, body, key, at, deletions); err != nil {
		return p, err
	}
	r.describeVersions(ctx, body, key)
	if body.Reveal != "" { // the page hides secret values, so its command omits --diff
		p.Command = r.cluster.Command("history", key)
	}
	r.offerChanges(ctx, body, key)

	// The redirect after an undo sets the parameter "undone" to the revision that was taken back.
	// Any link can set it too, so the page reports the undo only if it is plausible: the key has a
	// newer version, or no rows because the undo has deleted it. Only the first page can tell,
	// because it begins with the key's present state.
	undone := r.number("undone")
	hasChangedSince := len(body.Rows) == 0 || body.Rows[0].Revision > undone
	if body.IsFirstPage && hasChangedSince {
		body.Undone = undone
	}
	p.Body = body
	return p, nil
}

// findDeletions returns the revisions at which a key was deleted, in ascending order. It watches
// the history from its beginning up to the revision last (0 for the current one), and keeps as many
// of the newest deletions as one page needs.
//
// If a part of the history is compacted, findDeletions sets body.IsCompacted. If the search stops
// early, after deletionsTimeout or maxDeletions, it sets body.IsIncomplete and returns no error,
// although newer deletions may be missing. After an error, the revisions and both flags must be
// ignored.
func (r *reader) findDeletions(
	ctx context.Context, body *versionsPage, key string, last int64,
) (revisions []int64, err error) {
	// This Get returns the current revision. It also makes the client renew an expired token, which
	// the client would not do for the watch stream of ListDeletions.
	current, err := r.cluster.API().Get(ctx, key, clientv3.WithCountOnly())
	if err != nil {
		return nil, err
	}
	if last == 0 || last > current.Header.Revision { // the watch would wait for a future revision
		last = current.Header.Revision
	}

	searchCtx, cancel := context.WithTimeout(ctx, deletionsTimeout)
	defer cancel()
	found := 0
	compactedAt, err := r.cluster.ListDeletions(searchCtx, key, last, func(revision int64) error {
		// Keep only the newest deletions: those that fill a page, and one that begins the next.
		revisions = append(revisions, revision)
		if len(revisions) > pageVersions+1 {
			revisions = revisions[1:]
		}
		if found++; found == maxDeletions {
			cancel()
		}
		return searchCtx.Err()
	})
	body.IsCompacted = compactedAt > 0

	// If searchCtx has ended but ctx has not, the search has reached deletionsTimeout or
	// maxDeletions. It is incomplete only if that has interrupted ListDeletions, which err shows.
	hasReachedBound := searchCtx.Err() != nil && ctx.Err() == nil
	body.IsIncomplete = err != nil && hasReachedBound
	if body.IsIncomplete {
		return revisions, nil
	}
	return revisions, err
}

// walkVersions adds rows to a page, from newer versions to older ones. It begins with the version
// that the key had at the revision at, where 0 means the current revision. It takes one read for
// each row. A read does not show when a missing key was deleted, so knownDeletions supplies these
// revisions, in ascending order.
//
// The walk ends at a compaction, or at a revision at which the key did not exist and no earlier
// deletion is known. It also ends at the page's limit of rows, bytes or time, and then sets
// body.Older to the address of the next page.
func (r *reader) walkVersions(
	ctx context.Context, body *versionsPage, key string, at int64, knownDeletions []int64,
) error {
	valueBytes, deadline := 0, time.Now().Add(listTime)
	for {
		res, err := r.keys().Get(ctx, key, clientv3.WithRev(at))
		if errors.Is(rpctypes.Error(err), rpctypes.ErrCompacted) {
			body.IsCompacted = true
			r.compareLast(body, &versionRow{}) // the last row has no older version to compare with
			return nil
		}
		if err != nil {
			return err
		}
		at = cmp.Or(at, res.Header.Revision) // replaces 0 by the current revision

		row := &versionRow{IsDeleted: len(res.Kvs) == 0, readAt: at}
		if !row.IsDeleted {
			kv := res.Kvs[0]
			row.Revision, row.Lease, row.Value = kv.ModRevision, kv.Lease, r.inspect(key, kv.Value)
		}
		// Each row shows its difference to the next older version. So compare the page's last row
		// with this version now, even if this version no longer fits on the page.
		r.compareLast(body, row)

		// If the key did not exist at this revision, the row stands for the preceding deletion.
		if row.IsDeleted {
			deletedAt, isKnown := findLastDeletion(knownDeletions, at)
			if !isKnown {
				r.offerDeletionSearch(body, key, at)
				return nil
			}
			row.Revision = deletedAt
		}

		valueBytes += row.Value.Size()
		isFull := len(body.Rows) == pageVersions
		isLarge := len(body.Rows) > 0 && valueBytes > versionBytes
		isLate := len(body.Rows) >= minVersions && time.Now().After(deadline)
		if isFull || isLarge || isLate { // the next page begins with this row
			body.Older = r.address("versions", "key", key, "at", formatNumber(at), "deleted", r.query.Get("deleted"))
			body.IsCompacted = false // findDeletions may have set it, but older versions still follow
			return nil
		}
		body.Rows = append(body.Rows, row)
		at = row.Revision - 1 // the next read finds the state before this row's change
	}
}

// findLastDeletion returns the last of the ascending revisions in deletions that is not after at.
func findLastDeletion(deletions []int64, at int64) (revision int64, found bool) {
	for i := len(deletions) - 1; i >= 0; i-- {
		if deletions[i] <= at {
			return deletions[i], true
		}
	}
	return 0, false
}

// offerDeletionSearch adds the address of the page that searches for deletions of a key, which did
// not exist at the revision at. It adds nothing if this page has searched already, or if the
// history begins at that revision.
func (r *reader) offerDeletionSearch(body *versionsPage, key string, at int64) {
	if r.query.Has("deleted") || at <= 1 {
		return
	}
	if isMissingNow := body.IsFirstPage && len(body.Rows) == 0; isMissingNow {
		at = 0 // the page with the search is a first page too, so it begins at the current revision
	}
	body.Deleted = r.address("versions", "key", key, "at", formatNumber(at), "deleted", "yes")
}

// compareLast completes the last row of a page with its difference to older, the preceding version
// of the key. older is empty if that version is compacted. compareLast also sets whether the row is
// hidden, and the revision at which its links read it.
func (r *reader) compareLast(body *versionsPage, older *versionRow) {
	if len(body.Rows) == 0 {
		return
	}
	row := body.Rows[len(body.Rows)-1]
	if older.readAt != 0 { // otherwise the row's own revision may be compacted
		row.readAt = row.Revision
	}
	row.IsHidden = r.isHidden(row.Value) || r.isHidden(older.Value)
	if row.IsHidden || row.Value.Encryption != "" {
		return
	}
	row.Changes = compareValues(older.Value.bytes, row.Value.bytes)
}

// describeVersions gives each row of a page a link to its version and, if known, the time and the
// user of its change. A row also links to the later changes in the key's folder, or to those of the
// key if the user may not read the folder. If a row hides a secret value, describeVersions sets
// body.Reveal to the address of this same page, for the button that reveals the values.
func (r *reader) describeVersions(ctx context.Context, body *versionsPage, key string) {
	var revisions []int64
	for _, row := range body.Rows {
		revisions = append(revisions, row.Revision)
	}
	var origins map[int64]Origin
	compared := selection{key, true}
	if !r.isStale && len(body.Rows) > 0 { // on a stale page, these would wait for the missing majority
		origins = r.cluster.FindOrigins(ctx, revisions)
		folder := r.folderOf(key[:min(len(key), maxWholeKey)])
		if t, _, err := r.findWatchable(ctx, folder); err == nil && !t.isLimited {
			compared = selection{Name: folder}
		}
	}
	for _, row := range body.Rows {
		row.Origin = origins[row.Revision]
		body.HasTimes, body.HasUsers = body.HasTimes || !row.Time.IsZero(), body.HasUsers || row.User != ""
		row.Address = r.address("key", "key", key, "revision", formatNumber(row.readAt))
		if !r.isStale {
			row.Since = r.addressOf(compared, "changed", "since", formatNumber(row.Revision))
		}
		if row.IsHidden {
			body.Reveal = r.address("versions", "key", key, "at", r.query.Get("at"), "deleted", r.query.Get("deleted"),
				"written", r.query.Get("written"))
		}
	}
}

// offerChanges adds restore and undo links to a page of versions, if the user may write the key.
// Each earlier value gets a link that restores it, in the editor if possible. The page gets a link
// that undoes the newest version, but only if the user has just written that version.
func (r *reader) offerChanges(ctx context.Context, body *versionsPage, key string) {
	// These checks may ask the cluster, so each runs at most once, and only if a row needs it.
	mayWrite := sync.OnceValue(func() bool { return r.mayWrite(ctx, key) })
	isCreatable := sync.OnceValue(func() bool { return r.checkCreatable(ctx, key) == nil })
	isCurrentEditable := sync.OnceValue(func() bool {
		_, err := r.readEditable(ctx, key, latestRevision)
		return err == nil
	})

	for i, row := range body.Rows {
		isNewest := i == 0 && body.IsFirstPage
		isEarlierValue := !isNewest && !row.IsDeleted
		isJustWritten := isNewest && row.Revision == r.number("written") // set by the redirect after an edit
		switch {
		case isJustWritten && mayWrite():
			// The undo button posts to the editor's address, and adds the revision as field "undo".
			body.Undo = r.address("edit", "key", key)
		case isEarlierValue && row.Value.checkEditable() == nil && mayWrite() && isCreatable() && isCurrentEditable():
			row.Restore = r.address("edit", "key", key, "revision", formatNumber(row.readAt))
		case isEarlierValue && mayWrite():
			// The editor refuses this value or the current one, or may not create the key. So the
			// link leads to the page "What changed?" instead, which restores the stored bytes.
			row.Restore = r.address("changed", "key", key, "since", formatNumber(row.readAt))
		}
	}
}
