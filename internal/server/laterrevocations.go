package server

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/auth"
)

// laterRevocations are the revocations of certificates that a restore has found after its state,
// and has left beside the data. The member enforces them until it has added them through the log.
type laterRevocations struct {
	fsys  files.System
	path  string
	state *state.State

	list    []auth.Revocation // one for each name; it never changes
	inState atomic.Bool       // the state has had the whole list
}

func readLaterRevocations(fsys files.System, dataDir string, s *state.State) (*laterRevocations, error) {
	path := filepath.Join(datadir.BackupDir(dataDir), archive.RevocationsFile)
	list, err := files.ReadJSON[[]auth.Revocation](fsys, path)
	if err != nil {
		return nil, fmt.Errorf("read the revocations that the restore has left: %w", err)
	}
	return &laterRevocations{fsys: fsys, path: path, state: s, list: list}, nil
}

// revokedAt implements certs.RevokedAt, for the state together with the list.
func (l *laterRevocations) revokedAt(name string) (time.Time, bool) {
	isPending := !l.inState.Load() // before the state is read, which may get the list meanwhile
	at, found := l.state.Users().RevokedAt(name)
	for _, r := range l.list {
		if isPending && r.Name == name && r.Time.After(at) {
			return r.Time, true
		}
	}
	return at, found
}

// commit adds the revocations that the state lacks, and then removes the file.
func (l *laterRevocations) commit(ctx context.Context, proposer *member.Proposer) error {
	if len(l.list) == 0 || l.inState.Load() {
		return nil
	}
	for _, r := range l.list {
		if at, _ := l.state.Users().RevokedAt(r.Name); at.Before(r.Time) {
			add := &pb.InternalRaftRequest{AuthRoleAdd: &pb.AuthRoleAddRequest{Name: r.Role()}}
			if err := proposer.ChangeUsers(ctx, add); err != nil {
				return err
			}
		}
	}

	// The file must not come back after a power cut, or it would repeat a lifted revocation.
	if err := l.fsys.Remove(l.path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err := files.SyncParent(l.fsys, l.path); err != nil {
		return err
	}
	l.inState.Store(true)
	return nil
}
