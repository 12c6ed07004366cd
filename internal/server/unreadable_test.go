package server

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"io"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/server/selfrepair"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// awaitsRestart keeps a damaged member from restarting itself.
func awaitsRestart(c *config.Config) { c.IsEmbedded = true }

// rotten is a key whose value is damaged at one member.
type rotten struct {
	key, value string
	revision   int64
}

// addRottenValue writes a key, and damages its value in a table of one member. That member restarts,
// so it has the value neither in memory nor in a cache. It does not know of the damage.
func (f *fleet) addRottenValue(i int) rotten {
	f.t.Helper()
	value := make([]byte, 50_000) // it has a block of its own, which does not compress
	_, _ = rand.Read(value)       // it never fails
	f.put(i, "cold/", string(value))
	r := rotten{key: "cold/", value: string(value), revision: read(f.t, f.members[i], "cold/").ModRevision}
	f.put(i, "later", "v")
	f.requireEqual()
	f.stop(i)

	tables, err := filepath.Glob(filepath.Join(f.layout(i).Engine, "*.sst"))
	require.NoError(f.t, err)
	for _, table := range tables {
		content, err := os.ReadFile(table)
		require.NoError(f.t, err)
		if at := bytes.Index(content, value[25_000:25_100]); at >= 0 {
			content[at] ^= 1
			require.NoError(f.t, os.WriteFile(table, content, 0o600))
		}
	}
	f.open(i)
	f.awaitReady(i)
	return r
}

func requireDataLoss(t *testing.T, err, want error) {
	t.Helper()
	require.Equal(t, status.Error(codes.DataLoss, want.Error()).Error(), status.Convert(err).Err().Error())
}

// watchOnce returns the first events of a watch with previous values, or the error of its stream.
func watchOnce(ctx context.Context, c *clientv3.Client, key string, from int64) (*pb.WatchResponse, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := pb.NewWatchClient(c.ActiveConnection()).Watch(ctx)
	if err == nil {
		create := &pb.WatchCreateRequest{Key: []byte(key), StartRevision: from, PrevKv: true}
		err = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}})
	}
	var res *pb.WatchResponse
	for err == nil && len(res.GetEvents()) == 0 {
		res, err = stream.Recv()
	}
	return res, err
}

func saveSnapshot(ctx context.Context, c *clientv3.Client) error {
	res, err := c.SnapshotWithVersion(ctx)
	if err != nil {
		return err
	}
	_, err = io.Copy(io.Discard, res.Snapshot)
	return errors.Join(err, res.Snapshot.Close())
}

func TestSoleMemberWithADamagedValue(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newRepairFleet(t, 1, asConfigured)
	r := f.addRottenValue(0)
	ctx, client := t.Context(), f.connect(0)
	awaitLost := func(want protocol.LostValues) {
		t.Helper()
		require.EventuallyWithT(t, func(c *assert.CollectT) {
			page := f.members[0].repairer.Page(true)
			require.NotNil(c, page)
			require.Equal(c, &want, page.Lost)
		}, fleetPatience, 10*time.Millisecond)
	}

	t.Log("writes that depend on the value are refused, even if they are the first to meet the damage")
	isEmpty := clientv3.Compare(clientv3.Value(r.key), "=", "")
	_, err := client.Txn(ctx).If(isEmpty).Then(clientv3.OpDelete(r.key)).Commit()
	requireDataLoss(t, err, request.ErrUnreadable)
	_, err = client.Txn(ctx).Then(clientv3.OpPut(r.key, "", clientv3.WithIgnoreValue())).Commit()
	requireDataLoss(t, err, request.ErrUnreadable)
	_, err = client.Put(ctx, "cold000", "", clientv3.WithIgnoreValue())
	require.NoError(t, err)

	t.Log("reads fail only if they need the value")
	_, err = client.Get(ctx, "cold", clientv3.WithPrefix())
	requireDataLoss(t, err, request.ErrUnreadable)
	_, err = client.HashKV(ctx, client.Endpoints()[0], 0)
	requireDataLoss(t, err, request.ErrUnreadable)
	_, err = watchOnce(ctx, client, r.key, r.revision)
	requireDataLoss(t, err, request.ErrUnreadable)
	others, err := client.Get(ctx, "cold0", clientv3.WithPrefix())
	require.NoError(t, err)
	require.Len(t, others.Kvs, 100)
	require.ErrorContains(t, saveSnapshot(ctx, client), r.key)
	awaitLost(protocol.LostValues{Keys: 1, Names: []string{r.key}})

	_, err = client.MemberAdd(ctx, []string{"http://127.0.0.1:1"})
	require.ErrorContains(t, err, "can give no snapshot")

	t.Log("other writes lose only their response")
	watching, stopWatching := context.WithCancel(ctx)
	defer stopWatching()
	events := f.connect(0).Watch(watching, r.key, clientv3.WithPrevKV(), clientv3.WithCreatedNotify())
	<-events
	isUnchanged := clientv3.Compare(clientv3.ModRevision(r.key), "=", 1)
	_, err = client.Txn(ctx).If(isUnchanged).Else(clientv3.OpGet(r.key), clientv3.OpPut("else", "v")).Commit()
	requireDataLoss(t, err, state.ErrResponseLost)
	_, err = client.Put(ctx, r.key, "new", clientv3.WithPrevKV(), clientv3.WithIgnoreLease())
	requireDataLoss(t, err, state.ErrResponseLost)
	failed := <-events
	require.ErrorContains(t, failed.Err(), request.ErrUnreadable.Error())
	awaitLost(protocol.LostValues{OldVersions: 1})

	t.Log("the compaction has no checksum, and the member starts after it")
	revision := read(t, f.members[0], r.key).ModRevision
	_, err = client.Compact(ctx, revision, clientv3.WithCompactPhysical())
	require.NoError(t, err)
	require.Empty(t, f.lines[0].FilterMessage("storing new hash").All())
	require.NoError(t, f.members[0].storage.eng.Flush())
	f.crash(0)
	f.open(0)
	f.awaitReady(0)

	f.require("else", "v")
	f.require(r.key, "new")
	awaitLost(protocol.LostValues{})
	require.NoError(t, saveSnapshot(ctx, f.connect(0)))
}

func TestDamagedVoterOfThree(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newRepairFleet(t, 3, awaitsRestart)
	const at = 1
	r := f.addRottenValue(at)
	ctx, client := t.Context(), f.connect(at)
	f.eventually(func() bool {
		f.members[f.leader()].cons.TransferLeader(f.members[at].id.Member)
		return f.leader() == at
	}, "the damaged member leads")

	t.Log("another member answers the reads")
	for _, options := range [][]clientv3.OpOption{nil, {clientv3.WithSerializable()}, {clientv3.WithPrefix()}} {
		res, err := client.Get(ctx, r.key, options...)
		require.NoError(t, err)
		require.Equal(t, r.value, string(res.Kvs[0].Value))
	}
	res, err := client.Txn(ctx).Then(clientv3.OpGet(r.key)).Commit()
	require.NoError(t, err)
	require.Equal(t, r.value, string(res.Responses[0].GetResponseRange().Kvs[0].Value))
	f.eventually(func() bool { return f.leader() != at }, "it hands over")

	t.Log("a watch is sent to another member")
	_, err = watchOnce(ctx, client, r.key, r.revision)
	require.Equal(t, codes.Unavailable, status.Code(err))

	t.Log("a write has the same effect everywhere")
	f.put(at, "after the handover", "v")
	_, err = client.Delete(ctx, r.key, clientv3.WithPrevKV())
	requireDataLoss(t, err, state.ErrResponseLost)
	f.awaitRepairState(at, protocol.RepairNeedsRestart)
	require.False(t, f.members[at].serving.forwarder.Faults().Allow(membership.GivesSnapshot))
	f.stop(at)
	f.open(at)
	f.requireRepaired(at, 1)
}

// TestComparisonOfADamagedValue: the member cannot know the result, so it stops and is repaired.
func TestComparisonOfADamagedValue(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newRepairFleet(t, 3, awaitsRestart)
	r := f.addRottenValue(1)

	holds := clientv3.Compare(clientv3.Value(r.key), "=", r.value)
	_, err := f.connect(0).Txn(t.Context()).If(holds).Then(clientv3.OpPut("then", "v")).Commit()
	require.NoError(t, err)
	<-f.members[1].Done()
	require.ErrorIs(t, f.members[1].Err(), selfrepair.ErrDue)
	require.NotContains(t, f.members[1].Err().Error(), "replace")

	f.crash(1)
	f.open(1)
	f.requireRepaired(1, 1)
	f.require("then", "v")
}

func TestFirstCheckFindsDamage(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newRepairFleet(t, 3, func(c *config.Config) {
		require.NoError(t, c.FeatureGates.Set("InitialCorruptCheck=true"))
	})
	f.addRottenValue(1)
	f.reopen(1)
	f.requireRepaired(1, 1)
}

// TestCleanScrubClearsAFailedStart: all voters have recorded a failure, whose cause has gone.
func TestCleanScrubClearsAFailedStart(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newRepairFleet(t, 2, asConfigured)
	require.ErrorIs(t, f.members[0].recordFailure(engine.ErrCorrupt), selfrepair.ErrDue)
	require.ErrorIs(t, f.members[1].recordFailure(engine.ErrCorrupt), selfrepair.ErrDue)
	require.True(t, f.members[0].isDamaged())

	f.scrub(0)
	require.False(t, f.members[0].isDamaged())
}

// TestEmptyMemberGivesNoFiles: its engine would fit any log that begins at the first entry.
func TestEmptyMemberGivesNoFiles(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newRepairFleet(t, 3, asConfigured)
	for i := range 3 {
		f.stop(i)
	}
	deleteFile(t, f.cfgs[1].DataDir)
	f.open(1)

	source := f.members[1].network.source
	f.eventually(func() bool { return len(source.Roster.All()) == 3 }, "the empty member knows the others")
	_, err := source.GiveOffer(t.Context(), selfrepair.OfferRequest{
		Cluster: source.Cluster, Member: source.Roster.Others()[0].ID, Format: source.Offers.Format(),
	})
	require.ErrorContains(t, err, "has begun without data")
}
