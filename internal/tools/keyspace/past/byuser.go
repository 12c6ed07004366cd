package past

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/dolmen-io/dolmen/internal/backup/replay"
	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
)

// NewUserUndo is NewUndo for the changes of one user after the revision of r.Target. It takes the
// changes and their writers from the cluster, and from the archive if the cluster lacks some of
// either. The preview is always the current revision. caller is the name of the client's own user,
// who must be an administrator to see writers.
func (c *Client) NewUserUndo(ctx context.Context, r UndoRequest, user, caller string) (Undo, error) {
	members, err := c.LogIn()
	if err != nil {
		return Undo{}, err
	}
	members.URLs = slices.Concat(members.URLs, c.listOtherURLs(ctx, members.URLs))
	writers := NewWriters(members)
	if writers.Find(ctx, []int64{c.Current}); !writers.HasAnswer() {
		return Undo{}, fmt.Errorf("--by: no member tells the writers of revisions: %w", writers.Err())
	}

	u, err := c.NewUndo(ctx, r)
	if err != nil {
		return u, err
	}
	end := u.Preview
	if u.End != nil {
		end = u.End.Revision
	}

	reader := &changeReader{Client: c, keys: r.Keys, writers: writers, after: r.Target.Revision}
	reader.changes = revert.NewUserChanges(user, caller, end, r.Dir)
	err = reader.readLive(ctx, reader.after)
	if isCompacted := IsMissing(err); c.Archive != nil && (isCompacted || err == nil && reader.changes.Unknown() > 0) {
		err = reader.changes.Close()
		reader.changes, reader.pending = revert.NewUserChanges(user, caller, end, r.Dir), nil
		err = errors.Join(err, reader.readWithArchive(ctx, isCompacted))
	}

	u.By, u.Window, u.Preview = reader.changes, nil, c.Current
	if err != nil {
		return Undo{}, errors.Join(err, u.Close())
	}
	return u, nil
}

// changeReader passes the changes of keys after a revision to changes, each with its writer.
type changeReader struct {
	*Client
	keys    revert.Keys
	writers *Writers
	after   int64 // the period begins after this revision
	changes *revert.UserChanges

	// pending has the versions whose writers are requested together.
	pending      []replay.Version
	pendingBytes int
}

// maxPendingVersions is below the number of revisions that a member looks up in one request.
const maxPendingVersions, maxPendingBytes = 500, 8 << 20

// readLive reads the changes after a revision from the cluster, up to r.Current.
func (r *changeReader) readLive(ctx context.Context, after int64) error {
	err := r.ListChanges(ctx, r.keys, after, r.Current, func(e *mvccpb.Event) error {
		return r.add(ctx, replay.Version{Event: e})
	})
	if err != nil {
		return err
	}
	return r.flush(ctx)
}

// readWithArchive reads all changes that the archive has, and the later ones from the cluster. It
// updates r.Current. isCompacted is true if the cluster lacks the beginning of the period.
func (r *changeReader) readWithArchive(ctx context.Context, isCompacted bool) error {
	wanted := Versions{Keys: r.keys, Since: when.When{Revision: r.after}, Until: r.Current, Previous: true}
	found, err := r.ReadArchivedVersions(ctx, wanted, func(v replay.Version) error {
		if v.Kv.ModRevision <= r.after {
			return nil
		}
		return r.add(ctx, v)
	})
	if err != nil {
		return err
	}
	// A later full snapshot has the whole period only if the cluster has it too.
	if isCompacted && found.Begin.Revision > r.after {
		return fmt.Errorf("the archive has all changes only from %v on; begin the period there", found.Begin)
	}

	// Reading the archive may have taken minutes, so the preview moves to the present.
	now, err := r.ReadHeader(ctx, r.keys, currentRevision)
	if err != nil {
		return err
	}
	r.Current = now.Revision
	if err := r.readLive(ctx, max(found.End.Revision, r.after)); err != nil {
		return fmt.Errorf("read the changes after the end of the archive: %w", err)
	}
	return nil
}

func (r *changeReader) add(ctx context.Context, v replay.Version) error {
	r.pending = append(r.pending, v)
	r.pendingBytes += len(v.Kv.Value) + len(v.PrevKv.GetValue())
	if len(r.pending) < maxPendingVersions && r.pendingBytes < maxPendingBytes {
		return nil
	}
	return r.flush(ctx)
}

// flush asks the members for the missing writers of the pending versions, and passes these on.
func (r *changeReader) flush(ctx context.Context) error {
	var missing []int64
	for _, v := range r.pending {
		if v.Writer == nil {
			missing = append(missing, v.Kv.ModRevision)
		}
	}
	found := r.writers.Find(ctx, slices.Compact(missing))

	for _, v := range r.pending {
		if v.Writer == nil {
			v.Writer = found[v.Kv.ModRevision]
		}
		if err := r.changes.Add(v.Event, v.Writer); err != nil {
			return err
		}
	}
	r.pending, r.pendingBytes = nil, 0
	return nil
}
