package etcdapi

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/membershippb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/snapshots"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

func TestStatusAndAlarms(t *testing.T) {
	f := newFixture(t)
	f.put("a", "1")
	f.member.status = request.MemberStatus{
		Version: "3.7.3", StorageVersion: "3.7.0", DiskBytes: 1000, LiveBytes: 900, QuotaBytes: 5000, Leader: 22,
		RaftIndex: 8, RaftApplied: 7, IsLearner: true, DowngradeEnabled: true, DowngradeTarget: "3.6.0",
	}
	m := pb.NewMaintenanceClient(f.conn)
	want := &pb.StatusResponse{
		Header:         f.header(2),
		Version:        "3.7.3",
		StorageVersion: "3.7.0",
		DbSize:         1000,
		DbSizeInUse:    900,
		DbSizeQuota:    5000,
		Leader:         22,
		RaftIndex:      8, RaftAppliedIndex: 7, RaftTerm: 33, IsLearner: true,
		DowngradeInfo: &pb.DowngradeInfo{Enabled: true, TargetVersion: "3.6.0"},
	}
	got, err := m.Status(f.ctx, &pb.StatusRequest{})
	require.NoError(t, err)
	requireEqual(t, want, got)

	raise := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 5, Alarm: pb.AlarmType_NOSPACE}
	alarms := []*pb.AlarmMember{{MemberID: 5, Alarm: pb.AlarmType_NOSPACE}}
	for _, r := range []*pb.AlarmRequest{raise, {Action: pb.AlarmRequest_GET}} {
		res, err := m.Alarm(f.ctx, r)
		require.NoError(t, err)
		requireEqual(t, &pb.AlarmResponse{Header: f.header(2), Alarms: alarms}, res)
	}
	f.member.status.Leader, want.Leader = 0, 0
	want.Errors = []string{"etcdserver: no leader", alarms[0].String()}
	got, err = m.Status(f.ctx, &pb.StatusRequest{})
	require.NoError(t, err)
	requireEqual(t, want, got)
	_, err = f.kv.Put(f.ctx, &pb.PutRequest{Key: []byte("a")})
	require.Equal(t, rpctypes.ErrGRPCNoSpace.Error(), fmt.Sprint(err))

	proposed := f.member.proposed
	_, err = m.Alarm(f.ctx, &pb.AlarmRequest{Action: 3})
	require.ErrorContains(t, err, "code = InvalidArgument desc = etcdserver: unknown alarm action")
	require.Equal(t, proposed, f.member.proposed, "a request that no member understands went into the log")
}

// copies is a Backup that returns given bytes.
type copies struct {
	data         []byte
	claim        int // the size that is told, if not the data's
	err, readErr error
	closed       chan struct{} // gets a value for each snapshot that was closed
}

func (c *copies) Snapshot(context.Context) (*snapshots.DatabaseFile, error) {
	if c.err != nil {
		return nil, c.err
	}
	return &snapshots.DatabaseFile{
		ReadCloser: &copied{Reader: bytes.NewReader(c.data), err: c.readErr, closed: c.closed},
		Size:       int64(max(len(c.data), c.claim)), Version: "3.7.0",
	}, nil
}

func (c *copies) Hash(context.Context) (sum uint32, revision int64, err error) { return 77, 5, c.err }

type copied struct {
	io.Reader
	err    error
	closed chan struct{}
}

func (c *copied) Close() error {
	c.closed <- struct{}{}
	return c.err
}

func receive(t *testing.T, f *fixture) (all []*pb.SnapshotResponse, err error) {
	t.Helper()
	s, err := pb.NewMaintenanceClient(f.conn).Snapshot(f.ctx, &pb.SnapshotRequest{})
	require.NoError(t, err)
	for {
		r, err := s.Recv()
		if errors.Is(err, io.EOF) {
			return all, nil
		}
		if err != nil {
			return all, err
		}
		all = append(all, r)
	}
}

func TestSnapshot(t *testing.T) {
	f := newFixture(t)
	for _, size := range []int{1, 4096, defaultSnapshotChunk, defaultSnapshotChunk + 1, 5*defaultSnapshotChunk + 512} {
		data := bytes.Repeat([]byte("0123456789abcde"), size/15+1)[:size]
		f.copies.data, f.copies.closed = data, make(chan struct{}, 1)
		got, err := receive(t, f)
		require.NoError(t, err)
		<-f.copies.closed
		sum := sha256.Sum256(data)
		last := got[len(got)-1]
		requireEqual(t, &pb.SnapshotResponse{Blob: sum[:], Version: "3.7.0"}, last)
		var all []byte
		for _, r := range got[:len(got)-1] {
			require.Nil(t, r.GetHeader())
			require.LessOrEqual(t, len(r.GetBlob()), defaultSnapshotChunk)
			require.Equal(t, "3.7.0", r.GetVersion())
			all = append(all, r.GetBlob()...)
			require.Equal(t, uint64(size-len(all)), r.GetRemainingBytes())
		}
		require.Equal(t, data, all)
	}
	f.services.options.SnapshotChunk = 1000
	f.copies.data, f.copies.closed = make([]byte, 2500), make(chan struct{}, 1)
	got, err := receive(t, f)
	require.NoError(t, err)
	require.Len(t, got, 4)
	require.Len(t, got[0].GetBlob(), 1000)
}

func TestSnapshotFails(t *testing.T) {
	f := newFixture(t)
	f.copies.data, f.copies.closed = []byte("abc"), make(chan struct{}, 1)
	f.copies.claim = 4
	_, err := receive(t, f)
	require.ErrorContains(t, err, "read the snapshot")
	<-f.copies.closed

	f.copies.claim, f.copies.readErr = 0, errors.New("cannot remove")
	_, err = receive(t, f)
	require.ErrorContains(t, err, "cannot remove")
	<-f.copies.closed

	f.copies.err = consensus.ErrStopped
	_, err = receive(t, f)
	require.Equal(t, rpctypes.ErrGRPCStopped.Error(), fmt.Sprint(err))
}

// TestSnapshotClientLeaves: the snapshot is closed when its client disconnects.
func TestSnapshotClientLeaves(t *testing.T) {
	f := newFixture(t)
	f.copies.data, f.copies.closed = make([]byte, 64<<20), make(chan struct{}, 1)
	ctx, cancel := context.WithCancel(f.ctx)
	s, err := pb.NewMaintenanceClient(f.conn).Snapshot(ctx, &pb.SnapshotRequest{})
	require.NoError(t, err)
	_, err = s.Recv()
	require.NoError(t, err)
	cancel()
	<-f.copies.closed
}

func TestHash(t *testing.T) {
	f := newFixture(t)
	got, err := pb.NewMaintenanceClient(f.conn).Hash(f.ctx, &pb.HashRequest{})
	require.NoError(t, err)
	requireEqual(t, &pb.HashResponse{Header: f.header(5), Hash: 77}, got)
	f.copies.err = consensus.ErrStopped
	_, err = pb.NewMaintenanceClient(f.conn).Hash(f.ctx, &pb.HashRequest{})
	require.Equal(t, rpctypes.ErrGRPCStopped.Error(), fmt.Sprint(err))
}

func TestMoveLeaderAndDefragment(t *testing.T) {
	f := newFixture(t)
	f.bootstrap("self")
	m := pb.NewMaintenanceClient(f.conn)
	move := func(id uint64) error { return errorOf(m.MoveLeader(f.ctx, &pb.MoveLeaderRequest{TargetID: id})) }
	requireStatus(t, rpctypes.ErrGRPCNotLeader, move(22))
	f.member.status.Leader = 22
	requireStatus(t, rpctypes.ErrGRPCBadLeaderTransferee, move(9))
	require.NoError(t, move(22))
	require.Equal(t, uint64(22), f.operator.moved)
	f.operator.fail = request.ErrTransferTimeout
	require.ErrorContains(t, move(22),
		"code = Unknown desc = etcdserver: request timed out, leader transfer took too long")

	res, err := m.Defragment(f.ctx, &pb.DefragmentRequest{})
	require.NoError(t, err)
	requireEqual(t, &pb.DefragmentResponse{}, res)
	require.Equal(t, 1, f.operator.defrags)
}

func TestDowngrade(t *testing.T) {
	f := newFixture(t)
	m := pb.NewMaintenanceClient(f.conn)
	ask := func(action pb.DowngradeRequest_DowngradeAction, version string) (*pb.DowngradeResponse, error) {
		return m.Downgrade(f.ctx, &pb.DowngradeRequest{Action: action, Version: version})
	}
	_, err := ask(pb.DowngradeRequest_VALIDATE, "3.6")
	requireStatus(t, rpctypes.ErrGRPCClusterVersionUnavailable, err)
	_, err = f.member.Propose(f.ctx,
		&pb.InternalRaftRequest{ClusterVersionSet: &membershippb.ClusterVersionSetRequest{Ver: "3.7.0"}})
	require.NoError(t, err)
	for _, tc := range []struct {
		version string
		want    error
	}{
		{"", rpctypes.ErrGRPCWrongDowngradeVersionFormat}, {"3", rpctypes.ErrGRPCWrongDowngradeVersionFormat},
		{"3.7", rpctypes.ErrGRPCInvalidDowngradeTargetVersion}, {"3.5", rpctypes.ErrGRPCInvalidDowngradeTargetVersion},
		{"2.6.0", rpctypes.ErrGRPCInvalidDowngradeTargetVersion},
	} {
		for _, action := range []pb.DowngradeRequest_DowngradeAction{
			pb.DowngradeRequest_VALIDATE, pb.DowngradeRequest_ENABLE,
		} {
			_, err := ask(action, tc.version)
			requireStatus(t, tc.want, err)
		}
	}
	_, err = ask(3, "3.6")
	require.ErrorContains(t, err, "code = Unknown desc = etcdserver: unknown method")

	want := &pb.DowngradeResponse{Header: f.header(1), Version: "3.7"}
	for _, action := range []pb.DowngradeRequest_DowngradeAction{
		pb.DowngradeRequest_CANCEL, pb.DowngradeRequest_VALIDATE, pb.DowngradeRequest_ENABLE,
	} {
		got, err := ask(action, "3.6")
		require.NoError(t, err)
		requireEqual(t, want, got)
	}
	v := f.member.state.AcquireView()
	require.Equal(t, membership.Downgrade{TargetVersion: "3.6.0", Enabled: true}, v.Members.Downgrade())
	v.Release()
	_, err = ask(pb.DowngradeRequest_VALIDATE, "3.6")
	requireStatus(t, rpctypes.ErrGRPCDowngradeInProcess, err)
	_, err = ask(pb.DowngradeRequest_CANCEL, "")
	require.NoError(t, err)
	v = f.member.state.AcquireView()
	defer v.Release()
	require.False(t, v.Members.Downgrade().Enabled)
}

// TestSeal: a sealed cluster does not promote etcd members.
func TestSeal(t *testing.T) {
	f := newFixture(t)
	f.bootstrap("self")
	_, err := f.member.Propose(f.ctx, &pb.InternalRaftRequest{
		DowngradeInfoSet: &membershippb.DowngradeInfoSetRequest{Ver: membership.SealMark},
	})
	require.NoError(t, err)
	f.operator.foreign = errors.New("member b is a member of etcd")

	c := pb.NewClusterClient(f.conn)
	added, err := c.MemberAdd(f.ctx, &pb.MemberAddRequest{PeerURLs: []string{"http://b:1"}, IsLearner: true})
	require.NoError(t, err)
	id := added.GetMember().GetID()
	f.operator.matches = map[uint64]uint64{22: 10, id: 10}
	_, err = c.MemberPromote(f.ctx, &pb.MemberPromoteRequest{ID: id})
	requireStatus(t, status.Error(codes.FailedPrecondition, "the cluster is sealed: member b is a member of etcd"), err)
	f.operator.foreign = nil
	_, err = c.MemberPromote(f.ctx, &pb.MemberPromoteRequest{ID: id})
	require.NoError(t, err)
}

// TestHashKVOfCompaction: HashKV returns the stored checksum of a compaction, even if its revision
// is out of range.
func TestHashKVOfCompaction(t *testing.T) {
	f := newFixture(t)
	f.member.state.AddCompactionHash(mvcc.Hash{Sum: 55, Compacted: -1, Revision: 9})
	_, err := f.kv.Put(f.ctx, &pb.PutRequest{Key: []byte("a")})
	require.NoError(t, err)
	res, err := pb.NewMaintenanceClient(f.conn).HashKV(f.ctx, &pb.HashKVRequest{Revision: 9})
	require.NoError(t, err)
	requireEqual(t, &pb.HashKVResponse{Header: f.header(2), Hash: 55, CompactRevision: -1, HashRevision: 9}, res)
}
