package backend

import (
	"cmp"
	"context"
	"errors"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/internal/console"
	"github.com/dolmen-io/dolmen/internal/keyspace/past"
	"github.com/dolmen-io/dolmen/internal/keyspace/revert"
	"github.com/dolmen-io/dolmen/internal/keyspace/undelete"
	"github.com/dolmen-io/dolmen/internal/kubernetes"
	"github.com/dolmen-io/dolmen/internal/when"
)

// FindState implements console.Cluster. It returns the keys k as they were at a time or a revision.
// If the cluster no longer has that state, it reads the archive that the console's --backup names.
// If it needs an archive and none is named, it returns a *console.MissingStateError.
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
	if err != nil {
		return nil, cmp.Or(ctx.Err(), err)
	}
	state := &console.State{State: found.State, Time: found.Time}
	if found.Saved != nil {
		state.Flags = c.archiveFlags
	}
	return state, nil
}

// FindDeletion implements console.Cluster.
func (c *session) FindDeletion(ctx context.Context, s kubernetes.Selection) (kubernetes.Deletion, error) {
	client, err := c.openPast(ctx, undelete.NeededKeys(s))
	if err != nil {
		return kubernetes.Deletion{}, err
	}
	found, err := undelete.FindDeletion(ctx, client, s)
	if missing, ok := errors.AsType[*undelete.NotFoundError](err); ok && missing.Compacted > 0 {
		err = &console.MissingStateError{Archive: client.BackupStatus(ctx).Target}
	}
	return found, err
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
		Client: c.Client, Members: c.Members, LogIn: logIn, Archive: c.archive, RequiresOwnCluster: true,
	}, k)
}
