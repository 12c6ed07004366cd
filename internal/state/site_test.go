package state

import (
	"encoding/json"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/state/site"
)

func siteEntry(s *State, e site.Entry) Entry {
	return Entry{Index: s.Applied().Index + 1, Term: 1, Data: EncodeSiteEntry(&e, 1)}
}

// applySite returns the rejection of an entry.
func applySite(t *testing.T, s *State, e site.Entry) error {
	t.Helper()
	turn, err := s.Apply([]Entry{siteEntry(s, e)})
	require.NoError(t, err)
	return turn.Outcomes[0].Result.Err
}

func nextRecord(s *State, r site.Record) site.Entry {
	r.Version = s.Site().Version + 1
	body, _ := json.Marshal(r)
	return site.Entry{Kind: site.SetRecord, Guard: s.Site().Version, Body: body}
}

func copiedPut(revision, version, lease int64) site.Entry {
	body, _ := proto.Marshal(&pb.WatchResponse{Events: []*mvccpb.Event{{Kv: &mvccpb.KeyValue{
		Key: []byte("k"), CreateRevision: 2, ModRevision: revision, Version: version, Lease: lease,
	}}}})
	return site.Entry{Kind: site.Changes, Revision: revision, Body: body}
}

func TestStandbyRejectsLateEntries(t *testing.T) {
	s := open(t, openEngine(t))
	require.ErrorIs(t, applySite(t, s, copiedPut(2, 1, 0)), site.ErrOutdated, "it is no standby")
	first := nextRecord(s, site.Record{Role: site.Standby})
	require.NoError(t, applySite(t, s, first))
	require.ErrorIs(t, applySite(t, s, first), site.ErrOutdated)

	require.NoError(t, applySite(t, s, copiedPut(2, 1, 7)))
	require.ErrorIs(t, applySite(t, s, copiedPut(2, 1, 7)), site.ErrOutdated)
	require.ErrorIs(t, applySite(t, s, copiedPut(4, 2, 7)), site.ErrOutdated)
	require.ErrorIs(t, applySite(t, s, copiedPut(3, 5, 7)), site.ErrMismatch)

	// A lease ends only after its keys.
	end := site.Entry{Kind: site.Leases, Body: site.AppendLease(nil, 7, site.Ended)}
	require.NoError(t, applySite(t, s, end))
	require.Equal(t, []string{"k"}, s.Leases().AttachedKeys(7))
	require.NoError(t, applySite(t, s, copiedPut(3, 2, 0)))
	require.NoError(t, applySite(t, s, end))
	require.Zero(t, s.Leases().Len())

	// A client's write that was proposed before the switch.
	turn, err := s.Apply([]Entry{{Index: s.Applied().Index + 1, Request: &pb.InternalRaftRequest{
		ID: 1, Put: &pb.PutRequest{Key: []byte("k")},
	}}})
	require.NoError(t, err)
	require.ErrorContains(t, turn.Outcomes[0].Result.Err, "read-only standby")

	require.NoError(t, applySite(t, s, nextRecord(s, site.Record{Role: site.Standby, Tenure: 1})))
	require.ErrorIs(t, applySite(t, s, copiedPut(4, 3, 0)), site.ErrOutdated)
}

// A member that restarts after a jump must agree with one that has kept running.
func TestJumpSurvivesRestart(t *testing.T) {
	eng := openEngine(t)
	s := open(t, eng)
	require.NoError(t, applySite(t, s, nextRecord(s, site.Record{Role: site.Standby})))
	require.NoError(t, applySite(t, s, copiedPut(2, 1, 0)))

	summarize := func(s *State) []any {
		v := s.AcquireView()
		defer v.Release()
		h, err := v.HashKV(t.Context(), 0)
		require.NoError(t, err)
		return []any{h.Revision, h.Compacted, v.KV.KeyCount(), h.Sum, v.KV.RevisionCount(), v.QuotaBytes}
	}
	for _, to := range []int64{1000, 2000, 3000} {
		require.NoError(t, applySite(t, s, nextRecord(s, site.Record{Role: site.Primary, JumpedTo: to})))
		require.Equal(t, []any{to, to, int64(1)}, summarize(s)[:3])
		for s.RemovalDue() {
			require.Equal(t, summarize(s), summarize(open(t, eng)))
			_, err := s.RemoveCompacted(1, true)
			require.NoError(t, err)
		}
	}
}

func TestCopyIsInstalledOnlyWhole(t *testing.T) {
	eng := openEngine(t)
	s := open(t, eng)
	require.NoError(t, applySite(t, s, nextRecord(s, site.Record{Role: site.Standby})))
	require.NoError(t, applySite(t, s, copiedPut(2, 1, 0)))
	chunk := func(sequence uint64, revision string) site.Entry {
		const zeros = "\x00\x00\x00\x00\x00\x00\x00"
		key := []byte(zeros + revision + "_" + zeros + "\x00")
		return site.Entry{Kind: site.Chunk, Sequence: sequence, Body: site.AppendPair(nil, key, nil)}
	}

	size := s.QuotaBytes()
	require.NoError(t, applySite(t, s, chunk(0, "\x08")))
	require.NoError(t, applySite(t, s, chunk(1, "\x09")))
	require.Equal(t, s.QuotaBytes()+2*site.ChunkBytes, s.LiveBytes(), "chunks are no waste")
	require.NoError(t, applySite(t, s, chunk(0, "\x05")), "a new leader begins again")
	require.ErrorIs(t, applySite(t, s, chunk(2, "\x09")), site.ErrOutdated)
	require.Equal(t, size, s.QuotaBytes())

	s = open(t, eng)
	install := nextRecord(s, site.Record{Role: site.Standby, Lineage: 1})
	install.Kind, install.Sequence = site.Install, 2
	require.ErrorIs(t, applySite(t, s, install), site.ErrOutdated)

	install.Sequence = 1
	e, into := siteEntry(s, install), openEngine(t)
	_, err := s.Apply([]Entry{e})
	require.ErrorIs(t, err, ErrInstallsCopy)
	require.NoError(t, s.WriteCopy(into, &e))

	v := open(t, into).AcquireView()
	defer v.Release()
	require.Equal(t, []any{e.Index, int64(5), int64(0), uint64(1), true},
		[]any{v.Applied.Index, v.KV.CurrentRevision(), v.KV.KeyCount(), v.Site.Lineage, v.Members.Sealed()})
}
