// Package undelete brings deleted objects of Kubernetes back, while Kubernetes runs. Package
// kubernetes decides what to write. This one reads the history, waits, writes, and checks the
// result. It uses only etcd's API.
package undelete

import (
	"context"
	"errors"
	"fmt"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/backup/replay"
	"github.com/dolmen-io/dolmen/internal/keyspace/past"
	"github.com/dolmen-io/dolmen/internal/keyspace/revert"
	"github.com/dolmen-io/dolmen/internal/kubernetes"
)

// SelectedKeys returns the keys of the selected objects.
func SelectedKeys(s kubernetes.Selection) revert.Keys { return filterKeys(s.Prefix(), s) }

// NeededKeys returns the keys that the state for Prepare must have.
func NeededKeys(s kubernetes.Selection) revert.Keys { return revert.WithPrefix(s.Registry()) }

func filterKeys(prefix string, f revert.Filter) revert.Keys {
	k := revert.WithPrefix(prefix)
	k.Filter = f
	return k
}

// NotFoundError says that the history does not show the deletion of a selection.
type NotFoundError struct {
	Selection kubernetes.Selection
	// Compacted is the revision before which the history was not searched, or 0. An archive may
	// have that part.
	Compacted int64

	isRegistryEmpty bool
}

func (e *NotFoundError) Error() string {
	if e.isRegistryEmpty {
		return fmt.Sprintf("the cluster has no keys below %q; give kube-apiserver's --etcd-prefix", e.Selection.Registry())
	}
	if e.Compacted > 0 {
		return fmt.Sprintf("no deletion of %v has begun since revision %d, and the history before it is compacted",
			e.Selection, e.Compacted)
	}
	return fmt.Sprintf("the history has no deletion of %v; check the name. If only a part was deleted, %v",
		e.Selection, kubernetes.ErrNeedsTime)
}

// Is reports whether the text ends with the advice target.
func (e *NotFoundError) Is(target error) bool {
	return target == kubernetes.ErrNeedsTime && e.Compacted == 0 && !e.isRegistryEmpty
}

// FindDeletion returns the last deletion of a selection. It searches the cluster's history, and
// then the client's archive from its end backwards. The error may be a NotFoundError.
func FindDeletion(ctx context.Context, c *past.Client, s kubernetes.Selection) (found kubernetes.Deletion, err error) {
	search, err := kubernetes.NewDeletionSearch(s)
	if err != nil {
		return found, err
	}
	add := func(e *mvccpb.Event) error { search.Add(e); return nil }

	var until int64 // the end of the next part of the history; 0 means the part in the cluster
	hasWaited := false
	for {
		prefix := search.Prefix()
		if until == 0 {
			until, err = c.ListVersions(ctx, filterKeys(prefix, search), revert.VersionOptions{}, add)
		} else {
			until, err = searchArchive(ctx, c, search, until)
		}
		if err != nil {
			return found, err
		}
		if search.Prefix() != prefix {
			until = 0
			continue
		}

		if !hasWaited && search.MayHaveJustBegun() {
			if err := Sleep(ctx, kubernetes.MarkDelay); err != nil {
				return found, err
			}
			until, hasWaited = 0, true
			continue
		}

		if found, err = search.Find(); !errors.Is(err, kubernetes.ErrNoDeletion) {
			return found, err
		}
		if until == 0 || c.Archive == nil {
			res, err := c.Send(ctx, clientv3.OpGet(s.Registry(), clientv3.WithPrefix(), clientv3.WithCountOnly()))
			return found, &NotFoundError{s, until, err == nil && res.Get().Count == 0}
		}
	}
}

// searchArchive adds the archived versions up to a revision, from the last full snapshot before it.
// It returns the revision up to which another call finds older versions, or 0.
func searchArchive(ctx context.Context, c *past.Client, search *kubernetes.DeletionSearch, until int64) (int64, error) {
	wanted := past.Versions{Keys: filterKeys(search.Prefix(), search), Until: until}
	read, err := c.ReadArchivedVersions(ctx, wanted, func(v replay.Version) error { search.Add(v.Event); return nil })
	if _, beginsLater := past.BeginsLater(err, until); beginsLater {
		return 0, nil
	}
	if err != nil || !read.HasOlder {
		return 0, err
	}
	return min(read.Begin.Revision, until) - 1, nil
}
