// Package undelete brings deleted objects of Kubernetes back, while Kubernetes runs. Package
// kubernetes decides what to write. This one reads the history, waits, writes, and checks the
// result. It uses only etcd's API.
package undelete

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/backup/replay"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/kubernetes"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/past"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
)

// SelectedKeys returns the keys of the selected objects.
func SelectedKeys(s kubernetes.Selection) revert.Keys { return filterKeys(s.Prefix(), s) }

// NeededKeys returns the keys that Prepare reads.
func NeededKeys(s kubernetes.Selection) revert.Keys { return revert.WithPrefix(s.Registry()) }

func filterKeys(prefix string, f revert.Filter) revert.Keys {
	k := revert.WithPrefix(prefix)
	k.Filter = f
	return k
}

type filterFunc func(key []byte) bool

func (f filterFunc) Matches(key []byte) bool { return f(key) }

// errNoDeletion means that the history does not show the deletion of a selection.
var errNoDeletion = errors.New("the history has no deletion")

// NotFoundError says that the history lacks what the user has asked for, and tells what it has.
type NotFoundError struct {
	// Cause is not wrapped, because the other fields replace the usual advice for it.
	Cause error
	// IsAmbiguous is true if the history may have the objects, but the request does not say where.
	IsAmbiguous bool

	Similar []string // the objects that a misspelt name may mean
	Exists  bool     // the selected namespace or object itself exists
	// Recent has the deletions in the history, the likeliest first.
	Recent []kubernetes.Advice

	// Oldest is the revision of the cluster's compaction, 0 if its history is complete.
	Oldest past.RevisionTime
	// Backup is the target of the continuous backup, or LacksBackup is true, or neither is known.
	Backup      string
	LacksBackup bool
	// BackupBegins is the time of its oldest state, zero if that is unknown.
	BackupBegins   time.Time
	HasReadArchive bool
}

func (e *NotFoundError) Error() string { return e.Cause.Error() }

// explainDeadEnd returns a NotFoundError for a cause that another name or time may mend. It returns
// other errors unchanged. j has what was read of an archive.
func explainDeadEnd(
	ctx context.Context, c *past.Client, s kubernetes.Selection, j *kubernetes.Journal, cause error,
) error {
	const maxRecent, maxNames = 10, 20_000
	e := &NotFoundError{Cause: cause, HasReadArchive: c.Archive != nil}
	e.IsAmbiguous = errors.Is(cause, kubernetes.ErrNeedsTime) || errors.Is(cause, kubernetes.ErrNotThere)
	if !e.IsAmbiguous && !errors.Is(cause, errNoDeletion) && !past.IsMissing(cause) {
		return cause
	}

	// The rest is advice, so a failure only shortens it.
	var err error
	if e.Oldest.Revision, err = readJournal(ctx, c, s, j); err != nil {
		return e
	}
	dateJournal(ctx, c, j)
	e.Recent, _ = j.ListRecent(s, maxRecent, func(keys []string) ([]*mvccpb.KeyValue, error) {
		return readKeys(ctx, c.Client, 0, keys)
	})

	all, err := c.Send(ctx, clientv3.OpGet(s.Registry(), clientv3.WithPrefix(), clientv3.WithCountOnly()))
	if err == nil && all.Get().Count == 0 && len(e.Recent) == 0 {
		e.Cause = fmt.Errorf("the cluster has no keys below %q; give kube-apiserver's --etcd-prefix", s.Registry())
	}

	var keys [][]byte
	names := clientv3.OpGet(s.NamePrefix(),
		clientv3.WithPrefix(), clientv3.WithKeysOnly(), clientv3.WithLimit(maxNames))
	if res, err := c.Send(ctx, names); err == nil {
		for _, kv := range res.Get().Kvs {
			keys = append(keys, kv.Key)
		}
	}
	if e.Similar, e.Exists = j.FindSimilar(s, keys); e.Exists {
		e.Similar = nil
	}

	if oldest := e.Oldest.Revision; oldest > 0 {
		e.Oldest.Time = c.Members.FindTimes(ctx, []int64{oldest})[oldest]
	}
	backup := c.BackupStatus(ctx)
	e.Backup, e.LacksBackup = backup.Target, backup.Target == "" && c.LacksBackup(ctx)
	if backup.Oldest != nil {
		e.BackupBegins = backup.Oldest.Time
	}
	return e
}

// FindDeletion returns the last deletion of a selection. It searches the cluster's history, and
// then the client's archive from its end backwards. The error may be a NotFoundError.
func FindDeletion(ctx context.Context, c *past.Client, s kubernetes.Selection) (found kubernetes.Deletion, err error) {
	j := kubernetes.NewJournal(s)
	search, err := kubernetes.NewDeletionSearch(s)
	if err == nil {
		found, err = searchHistory(ctx, c, s, search, j)
	}
	if err == nil {
		return found, nil
	}

	err = explainDeadEnd(ctx, c, s, j, err)
	if e, ok := errors.AsType[*NotFoundError](err); ok && search != nil {
		e.Recent = append(search.AdviseOnChange(), e.Recent...)
	}
	return found, err
}

// searchHistory runs a search. It adds what it reads of an archive to a journal, so that a failed
// search need not read it again.
func searchHistory(
	ctx context.Context, c *past.Client, s kubernetes.Selection, search *kubernetes.DeletionSearch,
	j *kubernetes.Journal,
) (found kubernetes.Deletion, err error) {
	add := func(e *mvccpb.Event) error { search.Add(e); return nil }

	var until int64 // the end of the next part of the history; 0 means the part in the cluster
	hasWaited := false
	for {
		prefix := search.Prefix()
		if until == 0 {
			until, err = c.ListVersions(ctx, filterKeys(prefix, search), revert.VersionOptions{}, add)
		} else {
			until, err = searchArchive(ctx, c, s, until, func(v replay.Version) {
				search.Add(v.Event)
				j.Add(v.Event, v.Written)
			})
		}
		if err != nil {
			return found, err
		}
		if search.Prefix() != prefix {
			until = 0
			continue
		}

		if !hasWaited && search.MayHaveJustBegun() {
			if !deadline.Sleep(ctx, kubernetes.MarkDelay) {
				return found, ctx.Err()
			}
			until, hasWaited = 0, true
			continue
		}

		if found, err = search.Find(); !errors.Is(err, kubernetes.ErrNoDeletion) {
			return found, err
		}
		if until == 0 || c.Archive == nil {
			return found, fmt.Errorf("%w of %v", errNoDeletion, s)
		}
	}
}

// searchArchive calls fn for the archived versions up to a revision, from the last full snapshot
// before it. It returns the revision up to which another call finds older versions, or 0.
func searchArchive(
	ctx context.Context, c *past.Client, s kubernetes.Selection, until int64, fn func(replay.Version),
) (int64, error) {
	wanted := past.Versions{Keys: NeededKeys(s), Until: until, Previous: true}
	read, err := c.ReadArchivedVersions(ctx, wanted, func(v replay.Version) error { fn(v); return nil })
	if _, beginsLater := past.BeginsLater(err, until); beginsLater {
		return 0, nil
	}
	if err != nil || !read.HasOlder {
		return 0, err
	}
	return min(read.Begin.Revision, until) - 1, nil
}
