package backend

import (
	"cmp"
	"context"
	"errors"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/tools/console"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/past"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/undelete"
)

// FindState implements console.Cluster. It returns the keys k as they were at a time or a revision.
// If the cluster no longer has that state, it reads the archive that the console's --backup names.
// If it needs an archive and none is named or it lacks the state, it returns
// a *console.MissingStateError.
func (c *session) FindState(ctx context.Context, k revert.Keys, at when.When) (*console.State, error) {
	client, err := c.openPast(ctx, k)
	if err != nil {
		return nil, err
	}
	if at.Revision > client.Current {
		return nil, rpctypes.ErrFutureRev
	}

	found, err := client.Find(ctx, past.At(at), k)
	if err != nil {
		// Without a login, members do not tell their archive and timeline, so that may be the cause.
		if _, failed := client.LogIn(); failed != nil {
			return nil, failed
		}
	}
	if past.IsMissing(err) {
		return nil, &console.MissingStateError{Archive: client.BackupStatus(ctx).Target}
	}
	if missing, ok := errors.AsType[*past.NotArchivedError](err); ok {
		return nil, &console.MissingStateError{IsArchiveRead: true, NextArchived: missing.Next}
	}
	if err != nil {
		return nil, cmp.Or(ctx.Err(), err)
	}
	state := &console.State{State: found.State, Time: found.Time}
	if found.Saved != nil {
		state.Flags = c.archiveFlags
	}
	return state, nil
}

// NewUndo implements console.Cluster.
func (c *session) NewUndo(ctx context.Context, r past.UndoRequest) (past.Undo, error) {
	client, err := c.openForUndo(ctx, r.Keys, r.End)
	if err == nil && r.Preview > 0 { // it may be compacted, or still to come
		_, err = client.ReadHeader(ctx, r.Keys, r.Preview)
	}
	if err != nil {
		return past.Undo{}, err
	}
	return client.NewUndo(ctx, r)
}

// PrepareUndelete implements console.Cluster.
func (c *session) PrepareUndelete(ctx context.Context, r undelete.Request) (*undelete.Undo, error) {
	client, err := c.openForUndo(ctx, undelete.NeededKeys(r.Selection), r.To)
	if err != nil {
		return nil, err
	}
	u, err := undelete.Prepare(ctx, client, r)
	if err != nil {
		if _, failed := client.LogIn(); failed != nil { // as in FindState
			return nil, failed
		}
		return nil, cmp.Or(ctx.Err(), err)
	}
	return u, nil
}

// ArchiveFlags implements console.Cluster.
func (c *session) ArchiveFlags() string { return c.archiveFlags }

// undoTimeout bounds each request of an undo. These requests may have many keys.
const undoTimeout = 10 * time.Second

// openForUndo is openPast for an undo that needs the state q, which may be nil.
func (c *session) openForUndo(ctx context.Context, k revert.Keys, q *past.Query) (*past.Client, error) {
	client, err := c.openPast(ctx, k)
	if err != nil {
		return nil, err
	}
	if q != nil && q.When.Revision > client.Current {
		return nil, rpctypes.ErrFutureRev
	}
	client.Client = &revert.Client{Client: c.API(), Timeout: undoTimeout}
	return client, nil
}

// openPast returns a client for one page, if the user may read the keys k.
func (c *session) openPast(ctx context.Context, k revert.Keys) (*past.Client, error) {
	logIn := func() (past.Members, error) {
		m, err := c.openMembers()
		if err != nil {
			return past.Members{}, err
		}
		return past.MembersOf(m), nil
	}
	return past.Open(ctx, past.Config{
		Client: c.Client, Members: c.anonymous(), LogIn: logIn, Archive: c.archive,
		RequiresOwnCluster: true,
	}, k)
}
