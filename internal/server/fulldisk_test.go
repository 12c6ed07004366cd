package server

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/member/diskspace"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// sizedDisk is a directory on a volume that has as much free space as a test says.
type sizedDisk struct {
	directory
	left *atomic.Int64
}

func (d sizedDisk) Space() (files.Space, error) {
	return files.Space{Free: d.left.Load(), Reserve: reserve}, nil
}

// sizedFleet is a fleet whose members have disks of their own, and a client for each member.
type sizedFleet struct {
	*fleet
	left    []*atomic.Int64
	clients []pb.KVClient
	conns   []*grpc.ClientConn
}

func newSizedFleet(t *testing.T, n int, changes ...func(*config.Config)) *sizedFleet {
	t.Helper()
	f := &sizedFleet{fleet: newEmptyFleet(t)}
	for range n {
		f.configure(config.EngineMemory)
	}
	for i := range n {
		for _, change := range changes {
			change(f.cfgs[i])
		}
	}
	for i := range n {
		f.cfgs[i].InitialCluster = f.cluster()
		left := &atomic.Int64{}
		left.Store(reserve)
		f.left = append(f.left, left)
		f.open(i)
	}
	f.clients, f.conns = make([]pb.KVClient, n), make([]*grpc.ClientConn, n)
	for i := range n {
		f.awaitReady(i)
	}
	return f
}

// open starts member i on its disk.
func (f *sizedFleet) open(i int) {
	f.t.Helper()
	core, lines := observer.New(zapcore.InfoLevel)
	m, err := openConnected(f.t, f.cfgs[i], zap.New(core), sizedDisk{directoryOf(f.t, f.cfgs[i]), f.left[i]})
	require.NoError(f.t, err)
	f.members[i], f.lines[i] = m, lines
}

// awaitReady waits until member i serves clients, and connects to it.
func (f *sizedFleet) awaitReady(i int) {
	f.t.Helper()
	f.fleet.awaitReady(i)
	conn, err := grpc.NewClient(clientAddress(f.members[i]), grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(f.t, err)
	f.t.Cleanup(func() { require.NoError(f.t, conn.Close()) })
	f.clients[i], f.conns[i] = pb.NewKVClient(conn), conn
}

// fill fills the disk of member i, and waits until the member has found one to forward requests to.
func (f *sizedFleet) fill(i int) {
	f.t.Helper()
	f.left[i].Store(0)
	require.Eventually(f.t, func() bool {
		return f.members[i].disks.IsHalted() && f.members[i].serving.forwarder.IsForwarding()
	}, fleetPatience, time.Millisecond)
}

// write writes through member i as a client does: if the member is unavailable, through the next
// one. It returns the member that has taken the write.
func (f *sizedFleet) write(i int, key string) int {
	f.t.Helper()
	for range 1000 {
		ctx, cancel := context.WithTimeout(f.t.Context(), fleetPatience)
		_, err := f.clients[i].Put(ctx, &pb.PutRequest{Key: []byte(key)})
		cancel()
		if err == nil {
			return i
		}
		require.Equal(f.t, codes.Unavailable, status.Code(err), "%v", err)
		i = (i + 1) % len(f.clients)
	}
	require.FailNow(f.t, "no member takes the write")
	return 0
}

// tryWrite makes one attempt to write through member i, and returns how long it took.
func (f *sizedFleet) tryWrite(i int) (time.Duration, error) {
	begun := time.Now()
	_, err := f.clients[i].Put(f.t.Context(), &pb.PutRequest{Key: []byte("refused")})
	return time.Since(begun), err
}

// diskMetric returns dolmen_member_disk_level of a member as member i has it.
func (f *sizedFleet) diskMetric(i int, name string) float64 {
	families, err := f.members[i].Registry().Gather()
	require.NoError(f.t, err)
	for _, family := range families {
		for _, m := range family.GetMetric() {
			if family.GetName() == "dolmen_member_disk_level" && m.GetLabel()[0].GetValue() == name {
				return m.GetGauge().GetValue()
			}
		}
	}
	require.FailNow(f.t, "no such metric")
	return 0
}

// TestOneDiskFills fills the disk of the leader while clients write through each member. No write
// is lost, and none is refused for good.
func TestOneDiskFills(t *testing.T) {
	slowtest.Skip(t)
	f := newSizedFleet(t, 3)
	full := f.leader()
	for i := range 3 {
		require.Equal(t, i, f.write(i, fmt.Sprint("before-", i)))
	}

	f.left[full].Store(reserve - 1)
	require.Eventually(t, func() bool { return f.members[full].disks.Usage().Low }, testPatience, time.Millisecond)
	for n := range 10 {
		for i := range 3 {
			f.write(i, fmt.Sprint("low-", i, "-", n))
		}
	}
	require.Eventually(t, func() bool { return f.leader() != full }, fleetPatience, 10*time.Millisecond,
		"another member has more room")
	require.Equal(t, full, f.write(full, "forwarded"))
	require.Empty(t, alarms(f.members[full]))
	require.NoError(t, f.members[full].disks.Check(), "clients may use it")

	// The disk is full: the member takes no more entries, and forwards the requests of its clients.
	f.fill(full)
	other := (full + 1) % 3
	for n := range 200 { // more than the leader keeps for members that lag
		f.write(n%3, fmt.Sprint("full-", n))
	}
	require.Less(t, f.members[full].storage.state.AppliedIndex()+100, f.members[other].storage.state.AppliedIndex())
	require.ErrorContains(t, f.members[full].disks.Check(), "the disk of this member is full, so it takes no writes")
	name := fmt.Sprintf("the disk of member m%d is full", full)
	require.Eventually(t, func() bool { return slices.Equal([]string{name}, f.members[other].Status().DiskProblems) },
		fleetPatience, time.Millisecond)
	require.Equal(t, []string{name}, f.members[full].Status().DiskProblems)
	require.Equal(t, float64(diskspace.DiskFull), f.diskMetric(other, f.cfgs[full].Name))
	for i := range f.members {
		require.Zero(t, f.lines[i].FilterMessageSnippet("sending a snapshot").Len(), "member %d sends one in vain", i)
	}

	// A restart changes nothing: the member serves what it has.
	f.crash(full)
	f.open(full)
	f.awaitReady(full)
	require.True(t, f.members[full].disks.IsHalted())
	require.Less(t, f.lines[full].FilterMessageSnippet("failed to").Len(), 5,
		"it does not fill the disk with log lines")

	f.left[full].Store(reserve * 2)
	f.requireEqual()
	require.Equal(t, full, f.write(full, "again"))
	require.Eventually(t, func() bool { return len(f.members[other].Status().DiskProblems) == 0 }, fleetPatience,
		time.Millisecond)
}

// TestTwoDisksFill: without room on a majority, all members refuse writes at once with etcd's
// error, and go on when there is room.
func TestTwoDisksFill(t *testing.T) {
	slowtest.Skip(t)
	f := newSizedFleet(t, 3)
	f.left[0].Store(reserve - 1)
	f.left[1].Store(reserve - 1)
	for i := range 3 {
		require.Eventually(t, func() bool {
			took, err := f.tryWrite(i)
			return status.Convert(err).Message() == rpctypes.ErrorDesc(rpctypes.ErrGRPCNoSpace) && took < time.Second
		}, fleetPatience, 10*time.Millisecond, "member %d", i)
	}
	require.Empty(t, alarms(f.members[0]))
	f.left[0].Store(reserve)
	for i := range 3 {
		require.Eventually(t, func() bool {
			_, err := f.tryWrite(i)
			return err == nil
		}, fleetPatience, 10*time.Millisecond, "member %d", i)
	}
}

// TestDiskFillsDuringAStart fills the disk of a member that has restarted and waits for a leader to
// publish itself. The cluster knows it already, so it serves its clients. So does a member with
// room whose publication waits for the disks of the others.
func TestDiskFillsDuringAStart(t *testing.T) {
	slowtest.Skip(t)
	f := newSizedFleet(t, 3)
	for i := range 3 {
		f.crash(i)
	}
	f.open(0)
	f.awaitLine(0, "waiting for a quorum")
	f.left[0].Store(0)
	require.Eventually(t, f.members[0].disks.IsHalted, fleetPatience, time.Millisecond)
	f.open(1)
	f.open(2)
	for i := range 3 {
		f.awaitReady(i)
	}
	if !slowtest.IsSweep() {
		return // the member waits for as long as a request may take
	}
	f.left[1].Store(0)
	require.Eventually(t, f.members[2].disks.RefusesAll, fleetPatience, time.Millisecond)
	f.crash(2)
	f.open(2)
	f.awaitReady(2)
}

// TestRestartsBesideAFullDisk restarts each of the two other members, and reads go on. They wait
// only for a leader that was killed: the next one serves them when a majority has all its entries,
// and the full disk lacks some.
func TestRestartsBesideAFullDisk(t *testing.T) {
	slowtest.Skip(t)
	f := newSizedFleet(t, 3)
	full := (f.leader() + 1) % 3
	f.left[full].Store(0)
	require.Eventually(t, f.members[full].disks.IsHalted, fleetPatience, time.Millisecond)
	f.write(f.leader(), "the full disk lacks this")
	read := func(i int) {
		t.Helper()
		require.Eventually(t, func() bool {
			_, err := f.clients[i].Range(t.Context(), &pb.RangeRequest{Key: []byte("k")})
			return err == nil
		}, fleetPatience, time.Millisecond)
	}
	for _, tt := range []struct {
		leads, killed bool
	}{{false, true}, {true, false}, {true, true}} {
		gone := f.leader()
		if !tt.leads {
			gone = 3 - full - gone
		}
		other := 3 - full - gone
		if tt.killed {
			f.crash(gone)
		} else {
			f.stopClean(gone)
		}
		if !tt.leads || !tt.killed {
			read(other)
		}
		f.open(gone)
		read(other)
		f.awaitReady(gone)
		read(gone)
	}
}

// TestRestartWithTwoFullDisks: the member with room has the longest log and wins the election, but
// the full disks cannot take its entries. One of them has refused a snapshot, and still counts.
func TestRestartWithTwoFullDisks(t *testing.T) {
	slowtest.Skip(t)
	f := newSizedFleet(t, 3, func(cfg *config.Config) { cfg.StorageEngine = config.EnginePebble })
	a := f.leader()
	b, c := (a+1)%3, (a+2)%3
	f.fill(c)
	f.write(a, "c lacks this")
	for n := range 200 { // more than the leader keeps for members that lag
		f.write(a, fmt.Sprint("and-", n))
	}
	f.fill(b)
	require.NoError(t, f.members[a].requests.proposer.TryPropose(request.Proposal{
		Request: &pb.InternalRaftRequest{
			Header: &pb.RequestHeader{},
			Put:    &pb.PutRequest{Key: []byte("only a has this")},
		},
		Receiver: ignoredResult{},
	}))
	require.Eventually(t, func() bool {
		matches, err := f.members[a].serving.operator.Matches(t.Context())
		return err == nil && matches[f.members[a].id.Member] > matches[f.members[b].id.Member]
	}, fleetPatience, time.Millisecond)

	// If a crashed first, the others could elect a leader, whose log would then be the newest.
	for _, i := range []int{c, b, a} {
		f.crash(i)
	}
	f.open(a)
	f.open(b)
	require.Eventually(t, f.members[a].requests.role.IsLeader, fleetPatience, time.Millisecond)
	f.sendRefusedSnapshot(a, b)
	f.open(c)
	for _, i := range []int{a, b} {
		require.Eventually(t, func() bool { return f.members[i].requests.reader.ReadIndex(t.Context()) == nil },
			fleetPatience,
			time.Millisecond)
		require.EqualValues(t, 1, versionOf(t, f.members[i], "c lacks this"))
	}
}

type ignoredResult struct{}

func (ignoredResult) Done(request.Result, error, *request.ResponseBatch) {}

func (ignoredResult) IsCanceled() bool { return false }
