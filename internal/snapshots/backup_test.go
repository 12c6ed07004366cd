package snapshots

import (
	"context"
	"crypto/sha256"
	"errors"
	"io"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/membershippb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/state"
)

func TestBackup(t *testing.T) {
	s, eng := openState(t)
	dir, stopping := t.TempDir(), make(chan struct{})
	_, err := s.Apply([]state.Entry{
		{
			Index:   1,
			Term:    1,
			Request: &pb.InternalRaftRequest{ClusterVersionSet: &membershippb.ClusterVersionSetRequest{Ver: "3.7.0"}},
		},
		{
			Index:   2,
			Term:    1,
			Request: &pb.InternalRaftRequest{Put: &pb.PutRequest{Key: []byte("a"), Value: []byte("1")}},
		},
	})
	require.NoError(t, err)
	b := NewBackup(Source{Logger: zap.NewNop(), State: s, Engine: eng, DataDir: dir}, stopping)

	var held []*DatabaseFile
	for range maxBackups {
		s, err := b.Snapshot(t.Context())
		require.NoError(t, err)
		held = append(held, s)
	}
	// No more at a time: the next one waits, here for a client that has no patience.
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	_, err = b.Snapshot(ctx)
	require.ErrorIs(t, err, context.Canceled)

	data, err := io.ReadAll(held[0])
	require.NoError(t, err)
	require.Len(t, data, int(held[0].Size))
	require.Equal(t, "3.7.0", held[0].Version)
	path := filepath.Join(t.TempDir(), "db")
	require.NoError(t, os.WriteFile(path, data, 0o600))
	f, err := etcdfile.Open(t.Context(), path)
	require.NoError(t, err)
	c, err := f.Scan(t.Context(), nil, nil)
	require.NoError(t, err)
	require.NoError(t, f.Close())
	require.Equal(t, 1, c.Keys)
	require.Equal(t, int64(2), c.Revision)

	sum, revision, err := b.Hash(t.Context())
	require.NoError(t, err)
	require.Equal(t, int64(2), revision)
	again, _, err := b.Hash(t.Context())
	require.NoError(t, err)
	require.Equal(t, sum, again)

	for _, s := range held {
		require.NoError(t, s.Close())
		require.NoError(t, s.Close(), "twice")
	}
	last, err := b.Snapshot(t.Context())
	require.NoError(t, err)
	require.NoError(t, last.Close())
	names, err := os.ReadDir(dir)
	require.NoError(t, err)
	require.Empty(t, names, "nothing goes through the disk")

	ctx, cancel = context.WithCancel(t.Context())
	cancel()
	for range maxBackups + 1 { // a failure gives its place back
		_, err = b.Snapshot(ctx)
		require.ErrorIs(t, err, context.Canceled)
	}
	close(stopping)
	for range maxBackups {
		b.slots <- struct{}{}
	}
	_, err = b.Snapshot(t.Context())
	require.ErrorIs(t, err, consensus.ErrStopped)
}

// TestStalledBackups: clients that do not read keep no other waiting for good, and one that reads
// keeps its place.
func TestStalledBackups(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, eng := openState(t)
		b := NewBackup(sourceOf(t, s, eng), nil)
		stalled, err := b.Snapshot(t.Context())
		require.NoError(t, err)
		slow, err := b.Snapshot(t.Context())
		require.NoError(t, err)
		reading, end := make(chan struct{}), make(chan struct{})
		go func() {
			defer close(reading)
			for range 4 {
				if _, err := slow.Read(make([]byte, 1)); err != nil {
					t.Error(err)
				}
				time.Sleep(contendedIdleTimeout / 2)
			}
			<-end
		}()
		next, err := b.Snapshot(t.Context())
		require.NoError(t, err)
		_, err = stalled.Read(make([]byte, 1))
		require.ErrorIs(t, err, errStalled)
		require.NoError(t, stalled.Close(), "once more")
		_, err = slow.Read(make([]byte, 1))
		require.NoError(t, err)
		close(end)
		<-reading
		require.NoError(t, slow.Close())
		require.NoError(t, next.Close())
		require.Empty(t, b.slots)
		require.Empty(t, b.transfers.list())
	})
}

// TestBackupsEnd: when the member stops, or no client reads, the engine's views are closed.
func TestBackupsEnd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, eng := openState(t)
		views := &countedViews{Engine: eng}
		b := NewBackup(sourceOf(t, s, engine.NewSwappable(views, engine.NopObserver{})), nil)
		ctx, cancel := context.WithCancel(t.Context())
		ended := make(chan error)
		go func() { ended <- b.Run(ctx) }()
		unread, err := b.Snapshot(t.Context())
		require.NoError(t, err)
		require.Equal(t, int64(1), views.open.Load())
		time.Sleep(idleTimeout + contendedIdleTimeout)
		require.Zero(t, views.open.Load())
		_, err = unread.Read(make([]byte, 1))
		require.ErrorIs(t, err, errStalled)

		cut, err := b.Snapshot(t.Context())
		require.NoError(t, err)
		cancel()
		require.NoError(t, <-ended)
		_, err = cut.Read(make([]byte, 1))
		require.ErrorIs(t, err, consensus.ErrStopped)
		require.NoError(t, cut.Close())
		_, err = b.Snapshot(t.Context())
		require.ErrorIs(t, err, consensus.ErrStopped)
		require.Zero(t, views.open.Load())
		require.Empty(t, b.slots)
	})
}

// TestBackupsOnAFullDisk: clients that read slowly do not keep what was removed until the disk is
// full. The oldest goes first.
func TestBackupsOnAFullDisk(t *testing.T) {
	s, eng := openState(t)
	source := sourceOf(t, s, eng)
	var full error
	source.CheckSpace = func() error { return full }
	b := NewBackup(source, nil)
	var sent []*DatabaseFile
	for range maxBackups {
		s, err := b.Snapshot(t.Context())
		require.NoError(t, err)
		sent = append(sent, s)
	}
	readable := func() (n int) {
		for _, s := range sent {
			if _, err := s.Read(make([]byte, 1)); err == nil {
				n++
			}
		}
		return n
	}
	began := b.transfers.list()[0].began
	b.makeRoom(began.Add(time.Hour))
	require.Equal(t, 2, readable(), "there is room")
	full = errors.New("the disk is nearly full")
	b.makeRoom(began.Add(fullDiskTimeout - 1))
	require.Equal(t, 2, readable(), "both are young")
	b.makeRoom(began.Add(fullDiskTimeout))
	_, err := sent[0].Read(make([]byte, 1))
	require.ErrorIs(t, err, full)
	b.makeRoom(began.Add(fullDiskTimeout + makeRoomPause - 1))
	require.Equal(t, 1, readable(), "the engine has not freed anything yet")
	b.makeRoom(began.Add(fullDiskTimeout + makeRoomPause))
	require.Zero(t, readable())
	b.makeRoom(began.Add(time.Hour))
	require.Empty(t, b.slots)
}

// TestBackupOfMemory: of an engine in memory a client reads a file. A view would keep in memory
// what was removed since.
func TestBackupOfMemory(t *testing.T) {
	s, eng := openState(t)
	views := &countedViews{Engine: eng}
	source := sourceOf(t, s, engine.NewSwappable(views, engine.NopObserver{}))
	read := func() []byte {
		b := NewBackup(source, nil)
		snapshot, err := b.Snapshot(t.Context())
		require.NoError(t, err)
		require.Equal(t, source.InMemory, views.open.Load() == 0)
		data, err := io.ReadAll(snapshot)
		require.NoError(t, err)
		require.Len(t, data, int(snapshot.Size))
		require.NoError(t, snapshot.Close())
		require.Zero(t, views.open.Load())
		require.Empty(t, b.slots)
		return data
	}
	want := read()
	source.InMemory = true
	require.Equal(t, want, read())
	requireNothingExported(t, source.DataDir)

	noRoom := errors.New("no room for the file")
	source.CheckRoom = func(int64) error { return noRoom }
	_, err := NewBackup(source, nil).Snapshot(t.Context())
	require.ErrorIs(t, err, noRoom)
	require.Zero(t, views.open.Load())
}

// TestReplacedEngine: an engine that was replaced is closed, although clients and members still
// read snapshots of it.
func TestReplacedEngine(t *testing.T) {
	eng := engine.NewSwappable(emptyEngine(t), engine.NopObserver{})
	s, _ := openState(t) // it holds its own engine
	source := sourceOf(t, s, eng)
	b, sender := NewBackup(source, nil), NewSender(SenderConfig{Source: source})
	toClient, err := b.Snapshot(t.Context())
	require.NoError(t, err)
	toMember, err := sender.OpenSnapshot(t.Context(), true)
	require.NoError(t, err)
	closed := make(chan error)
	eng.Replace(emptyEngine(t), func(err error) { closed <- err })
	next, err := b.Snapshot(t.Context())
	require.NoError(t, err)

	b.abortStale(&b.transfers, time.Now(), idleTimeout)
	sender.abortStale(&sender.transfers, time.Now(), idleTimeout)
	require.NoError(t, <-closed)
	for _, r := range []io.Reader{toClient, toMember} {
		_, err = r.Read(make([]byte, 1))
		require.ErrorIs(t, err, errReplaced)
	}
	_, err = next.Read(make([]byte, 1))
	require.NoError(t, err)
	require.NoError(t, next.Close())
	require.NoError(t, eng.Close())
}

// TestUnreadByAMember: what a member is sent does not take room for ever either.
func TestUnreadByAMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, eng := openState(t)
		sender := NewSender(SenderConfig{Source: sourceOf(t, s, eng)})
		ctx, cancel := context.WithCancel(t.Context())
		ended := make(chan error)
		go func() { ended <- sender.Run(ctx) }()
		unread, err := sender.OpenSnapshot(t.Context(), true)
		require.NoError(t, err)
		_, err = unread.Read(make([]byte, 1))
		require.NoError(t, err)
		time.Sleep(idleTimeout - time.Minute)
		require.Len(t, sender.transfers.list(), 1)
		time.Sleep(2 * time.Minute)
		requireNothingExported(t, sender.DataDir)
		_, err = unread.Read(make([]byte, 1))
		require.ErrorIs(t, err, errStalled)

		cut, err := sender.OpenSnapshot(t.Context(), true)
		require.NoError(t, err)
		cancel()
		require.NoError(t, <-ended)
		requireNothingExported(t, sender.DataDir)
		_, err = cut.Read(make([]byte, 1))
		require.ErrorIs(t, err, consensus.ErrStopped)
	})
}

// countedViews counts the views that are open.
type countedViews struct {
	engine.Engine
	open atomic.Int64
}

func (c *countedViews) Snapshot() (engine.Snapshot, error) {
	sn, err := c.Engine.Snapshot()
	c.open.Add(1)
	return &countedView{Snapshot: sn, open: &c.open}, err
}

type countedView struct {
	engine.Snapshot
	open *atomic.Int64
}

func (c *countedView) Close() error {
	c.open.Add(-1)
	return c.Snapshot.Close()
}

// TestPositionedSnapshot: while entries are applied, the position is that of the data, and the file
// ends with its checksum.
func TestPositionedSnapshot(t *testing.T) {
	s, eng := openState(t)
	b := NewBackup(sourceOf(t, s, eng), nil)
	stop, stopped := make(chan struct{}), make(chan error, 1)
	go func() {
		for index := uint64(1); ; index++ {
			select {
			case <-stop:
				stopped <- nil
				return
			default:
			}
			put := &pb.InternalRaftRequest{Put: &pb.PutRequest{Key: []byte("a"), Value: []byte("1")}}
			if _, err := s.Apply([]state.Entry{{Index: index, Term: 1, Request: put}}); err != nil {
				stopped <- err
				return
			}
		}
	}()
	for range 20 {
		snapshot, err := b.OpenPositioned(t.Context())
		require.NoError(t, err)
		require.EqualValues(t, snapshot.Applied.Index+1, snapshot.Revision)
		data, err := io.ReadAll(snapshot)
		require.NoError(t, err)
		end := len(data) - sha256.Size
		require.Equal(t, sha256.Sum256(data[:end]), [sha256.Size]byte(data[end:]))
		require.Zero(t, end%4096)
		require.NoError(t, snapshot.Close())
	}
	close(stop)
	require.NoError(t, <-stopped)
	require.Empty(t, b.transfers.list())
}
