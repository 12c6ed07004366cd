package past

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
)

// UndoRequest says which keys to bring back to which state. The fields without a comment are as in
// revert.Undo.
type UndoRequest struct {
	Keys   revert.Keys
	Target revert.State
	// End, if not nil, limits the undo to the changes up to that state.
	End *Query
	// Preview is the revision whose keys are replaced. 0 means the current one.
	Preview int64

	DeletedOnly, WithoutLease, Leased, Unreadable bool
	Dir                                           string
}

// Undo is an undo of keys, with the end of its window. The caller must close it.
type Undo struct {
	*revert.Undo
	End *State // nil without a window

	members Members
}

// NewUndo puts an undo of keys together, for commands and the console. If the cluster has compacted
// the end of the window, or the deletions since, they are read from the archive.
func (c *Client) NewUndo(ctx context.Context, r UndoRequest) (u Undo, err error) {
	if r.End != nil {
		if u.End, err = c.Find(ctx, *r.End, r.Keys); err != nil {
			return u, err
		}
	}

	u.members = c.Members
	atPreview := *c // Find has updated c.Current
	atPreview.Current = cmp.Or(r.Preview, c.Current)
	u.Undo = &revert.Undo{
		Client: c.Client, Keys: r.Keys, Preview: atPreview.Current, Target: r.Target,
		DeletedOnly: r.DeletedOnly, WithoutLease: r.WithoutLease, Leased: r.Leased,
		Unreadable: r.Unreadable, Dir: r.Dir,
	}
	if end := u.End; end != nil {
		u.Window = &revert.Window{End: end.State, ListDeleted: func(ctx context.Context, fn func(key []byte)) error {
			return atPreview.ListDeletedSince(ctx, r.Keys, end, fn)
		}}
	}
	return u, nil
}

// spaceTimeout bounds the requests of EndangersTarget. The page needs no quorum.
const spaceTimeout = 3 * time.Second

// EndangersTarget reports whether the writes that Steps has found would start a compaction by size,
// which may remove the target. It is false if no member tells its space, as with etcd.
func (u Undo) EndangersTarget(ctx context.Context) bool {
	growth := u.Growth()
	if u.Target.Saved != nil || growth.Added == 0 {
		return false
	}

	ctx, cancel := context.WithTimeout(ctx, spaceTimeout)
	defer cancel()
	for r := range askMembers[protocol.StatusPage](ctx, u.members, func() string { return protocol.StatusPath }) {
		if r.err == nil && r.page.Space != nil {
			return r.page.CompactsBySize && r.page.Space.WouldCompact(growth.Added, growth.Replaced)
		}
	}
	return false
}

// Close removes the temporary files of the undo and of its end, but not that of its target.
func (u Undo) Close() error {
	if u.End == nil {
		return u.Undo.Close()
	}
	return errors.Join(u.Undo.Close(), u.End.Close())
}
