package datacheck

import (
	"context"
	"errors"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// fakeCluster is member 1 of a cluster. The test sets the answers of all members.
type fakeCluster struct {
	own     []DataHash // one for each call of LocalHash; the last one is repeated
	ownErr  error
	settle  error
	hashes  []mvcc.Hash
	peers   func(ask int, revision int64) []PeerHash
	asked   []int64
	suspect []uint64
	refuse  error
}

func (f *fakeCluster) checker(lg *zap.Logger) *DataChecker {
	return NewDataChecker(DataCheckerConfig{
		Logger:           lg,
		MemberID:         1,
		PeerCount:        f.PeerCount,
		LocalHash:        f.LocalHash,
		CompactionHashes: f.CompactionHashes,
		FetchPeerHashes:  f.FetchPeerHashes,
		AwaitCommitted:   f.AwaitCommitted,
		RaiseAlarm:       f.RaiseAlarm,
	})
}

func (f *fakeCluster) PeerCount() int {
	if f.peers == nil {
		return 0
	}
	return len(f.peers(0, 0))
}

func (f *fakeCluster) LocalHash(context.Context, int64) (DataHash, error) {
	if f.ownErr != nil {
		return DataHash{}, f.ownErr
	}
	if len(f.own) == 0 {
		return DataHash{}, mvcc.ErrCorrupt
	}
	a := f.own[0]
	if len(f.own) > 1 {
		f.own = f.own[1:]
	}
	return a, nil
}

func (f *fakeCluster) CompactionHashes() []mvcc.Hash { return f.hashes }

func (f *fakeCluster) FetchPeerHashes(_ context.Context, revision int64) []PeerHash {
	f.asked = append(f.asked, revision)
	return f.peers(len(f.asked), revision)
}

func (f *fakeCluster) AwaitCommitted(context.Context) error { return f.settle }

func (f *fakeCluster) RaiseAlarm(_ context.Context, id uint64) error {
	f.suspect = append(f.suspect, id)
	return f.refuse
}

func answer(sum uint32, compacted, revision int64) DataHash {
	return DataHash{
		Hash:               mvcc.Hash{Sum: sum, Compacted: compacted, Revision: revision},
		CurrentRevision:    revision,
		CompactionFinished: true,
	}
}

// always returns the same answers to every request.
func always(peers ...PeerHash) func(int, int64) []PeerHash {
	return func(int, int64) []PeerHash { return peers }
}

func peer(id uint64, a DataHash) PeerHash { return PeerHash{ID: id, DataHash: a} }

func TestPeriodicCheck(t *testing.T) {
	own := answer(7, 3, 10)
	unfinished := own
	unfinished.CompactionFinished = false
	ahead := answer(7, 3, 10)
	ahead.CurrentRevision = 11
	once := func(first, later PeerHash) func(int, int64) []PeerHash {
		return func(ask int, _ int64) []PeerHash {
			if ask == 1 {
				return []PeerHash{first}
			}
			return []PeerHash{later}
		}
	}
	for name, tc := range map[string]struct {
		own     []DataHash
		peers   func(int, int64) []PeerHash
		suspect []uint64
		looks   int
	}{
		"equal": {own: []DataHash{own}, peers: always(peer(2, own)), looks: 1},
		"alone": {own: []DataHash{own}, peers: always(), looks: 1},
		"different": {
			own:     []DataHash{own},
			peers:   always(peer(2, own), peer(3, answer(8, 3, 10))),
			suspect: []uint64{3},
			looks:   2,
		},
		"different once": {
			own:   []DataHash{own},
			peers: once(peer(2, answer(8, 3, 10)), peer(2, own)),
			looks: 2,
		},
		"another member next": {
			own:   []DataHash{own},
			peers: once(peer(2, answer(8, 3, 10)), peer(3, answer(8, 3, 10))),
			looks: 2,
		},
		"two are different": {
			own:     []DataHash{own},
			peers:   always(peer(2, answer(8, 3, 10)), peer(3, answer(9, 3, 10))),
			suspect: []uint64{2},
			looks:   2,
		},
		"compacted less": {own: []DataHash{own}, peers: always(peer(2, answer(8, 2, 10))), looks: 1},
		"compacted more": {
			own:     []DataHash{own},
			peers:   always(peer(2, answer(8, 4, 10))),
			suspect: []uint64{2},
			looks:   2,
		},
		"ahead of the leader": {
			own:     []DataHash{own},
			peers:   always(peer(2, ahead)),
			suspect: []uint64{2},
			looks:   2,
		},
		"no answer": {
			own:   []DataHash{own},
			peers: always(PeerHash{ID: 2, Err: mvcc.ErrFuture}),
			looks: 1,
		},
		"own hash changes": {own: []DataHash{own, answer(8, 3, 10)}, peers: always(), looks: 2},
		"own hash changes always": {
			own:     []DataHash{own, answer(8, 3, 10), own, answer(8, 3, 10)},
			peers:   always(),
			suspect: []uint64{1},
			looks:   2,
		},
		"a compaction is under way": {own: []DataHash{unfinished}, peers: always(peer(2, answer(8, 3, 10))), looks: 1},
		"compacted between looks": {own: []DataHash{own, own, answer(9, 5, 10)},
			peers: once(peer(2, answer(8, 3, 10)), peer(2, answer(8, 5, 10))), looks: 2},
	} {
		t.Run(name, func(t *testing.T) {
			f := &fakeCluster{own: tc.own, peers: tc.peers}
			require.NoError(t, f.checker(zap.NewNop()).PeriodicCheck(t.Context()))
			require.Equal(t, tc.suspect, f.suspect)
			require.Len(t, f.asked, tc.looks)
		})
	}
	broken := errors.New("broken")
	for name, f := range map[string]*fakeCluster{
		"hash":   {ownErr: broken, peers: always()},
		"settle": {own: []DataHash{own}, peers: always(), settle: broken},
		"alarm":  {own: []DataHash{own}, peers: always(peer(2, answer(8, 3, 10))), refuse: broken},
	} {
		require.ErrorIs(t, f.checker(zap.NewNop()).PeriodicCheck(t.Context()), broken, name)
	}
}

func hash(sum uint32, compacted, revision int64) mvcc.Hash {
	return mvcc.Hash{Sum: sum, Compacted: compacted, Revision: revision}
}

// TestCompactionsNeedsTwoFindings: the right members are suspected, and only after the second
// check.
func TestCompactionsNeedsTwoFindings(t *testing.T) {
	at := func(sum uint32) DataHash { return answer(sum, 3, 10) }
	for name, tc := range map[string]struct {
		peers   []PeerHash
		suspect []uint64
	}{
		"equal":     {peers: []PeerHash{peer(2, at(7)), peer(3, at(7))}},
		"one other": {peers: []PeerHash{peer(2, at(7)), peer(3, at(8))}, suspect: []uint64{3}},
		"this one":  {peers: []PeerHash{peer(2, at(8)), peer(3, at(8))}, suspect: []uint64{1}},
		"two of five": {
			peers:   []PeerHash{peer(5, at(9)), peer(4, at(8)), peer(2, at(7)), peer(3, at(7))},
			suspect: []uint64{4, 5},
		},
		"no majority": {peers: []PeerHash{peer(2, at(8)), peer(3, at(9))}, suspect: []uint64{0}},
		"two members": {peers: []PeerHash{peer(2, at(8))}, suspect: []uint64{0}},
		"silent members are no votes": {
			peers:   []PeerHash{peer(2, at(8)), {ID: 3, Err: mvcc.ErrFuture}},
			suspect: []uint64{0},
		},
		"not compacted there": {peers: []PeerHash{peer(2, answer(8, 10, 10)), peer(3, at(7))}},
		"no answers":          {peers: []PeerHash{{ID: 2, Err: mvcc.ErrCompacted}}},
	} {
		t.Run(name, func(t *testing.T) {
			f := &fakeCluster{hashes: []mvcc.Hash{hash(7, 3, 10)}, peers: always(tc.peers...)}
			c := f.checker(zap.NewNop())
			require.NoError(t, c.CompactHashCheck(t.Context()))
			require.Empty(t, f.suspect, "one finding is not enough")
			require.NoError(t, c.CompactHashCheck(t.Context()))
			require.Equal(t, tc.suspect, f.suspect)

			// By default, a member that the majority contradicts has one more interval to leave.
			c, f.suspect = f.checker(zap.NewNop()), nil
			c.AwaitsLeaving = true
			require.NoError(t, errors.Join(c.CompactHashCheck(t.Context()), c.CompactHashCheck(t.Context())))
			if !slices.Contains(tc.suspect, UnknownMember) {
				require.Empty(t, f.suspect)
				require.NoError(t, c.CompactHashCheck(t.Context()))
			}
			require.Equal(t, tc.suspect, f.suspect)
		})
	}
	require.NoError(t, (&fakeCluster{hashes: []mvcc.Hash{hash(7, 3, 10)}}).checker(zap.NewNop()).
		CompactHashCheck(t.Context()), "alone")
}

// TestCompactionsReadData: stored checksums that differ raise no alarm if the data is equal.
func TestCompactionsReadData(t *testing.T) {
	data := answer(5, 10, 12)
	for name, test := range map[string]struct {
		data    PeerHash
		suspect []uint64
	}{
		"equal data": {data: peer(3, data)},
		"other data": {data: peer(3, answer(6, 10, 12)), suspect: []uint64{3}},
		"no answer":  {data: PeerHash{ID: 3, Err: context.DeadlineExceeded}, suspect: []uint64{3}},
	} {
		t.Run(name, func(t *testing.T) {
			f := &fakeCluster{own: []DataHash{data}, hashes: []mvcc.Hash{hash(7, 3, 10)}}
			f.peers = func(_ int, revision int64) []PeerHash {
				if revision == data.Revision {
					return []PeerHash{peer(2, data), test.data}
				}
				return []PeerHash{peer(2, answer(7, 3, 10)), peer(3, answer(8, 3, 10))}
			}
			c := f.checker(zap.NewNop())
			require.NoError(t, errors.Join(c.CompactHashCheck(t.Context()), c.CompactHashCheck(t.Context())))
			require.Equal(t, test.suspect, f.suspect)
		})
	}
}

// TestCompactionsChangingFinding: two findings that differ do not raise an alarm.
func TestCompactionsChangingFinding(t *testing.T) {
	sum := uint32(8)
	f := &fakeCluster{hashes: []mvcc.Hash{hash(7, 3, 10)}, peers: func(int, int64) []PeerHash {
		return []PeerHash{peer(2, answer(sum, 3, 10)), peer(3, answer(7, 3, 10))}
	}}
	c := f.checker(zap.NewNop())
	for range 4 {
		require.NoError(t, c.CompactHashCheck(t.Context()))
		sum++
	}
	require.Empty(t, f.suspect)
	sum--
	require.NoError(t, c.CompactHashCheck(t.Context()))
	require.Equal(t, []uint64{2}, f.suspect)
}

// TestCompactionsGoOn compacts between the checks. A finding is confirmed at its own compaction,
// and compactions at which all members were equal are not checked again.
func TestCompactionsGoOn(t *testing.T) {
	f := &fakeCluster{hashes: []mvcc.Hash{hash(1, -1, 10), hash(2, 10, 20)}}
	bad := map[int64]bool{20: true}
	f.peers = func(_ int, revision int64) []PeerHash {
		if revision == 0 {
			return make([]PeerHash, 1) // PeerCount needs only the number of peers
		}
		a := answer(uint32(revision/10), revision-10, revision)
		if revision == 10 {
			a.Compacted = -1
		}
		if bad[revision] {
			a.Sum = 99
		}
		return []PeerHash{peer(2, a)}
	}
	c := f.checker(zap.NewNop())
	check := func(asked ...int64) {
		t.Helper()
		f.asked = nil
		require.NoError(t, c.CompactHashCheck(t.Context()))
		require.Equal(t, asked, f.asked)
	}
	check(20, 10) // 20 looks bad; 10 is equal
	f.hashes = append(f.hashes, hash(3, 20, 30))
	bad[30] = true
	check(30, 20)
	require.Equal(t, []uint64{0}, f.suspect, "20 was found bad twice")

	f.hashes = []mvcc.Hash{hash(4, 30, 40)}
	check(40)
	require.Empty(t, c.mismatches, "findings at compactions that are forgotten are forgotten")
	check()
	require.Len(t, f.suspect, 1)
}

func TestCompactionsReportsFailure(t *testing.T) {
	broken := errors.New("no leader")
	f := &fakeCluster{hashes: []mvcc.Hash{hash(7, 3, 10)}, peers: always(peer(2, answer(8, 3, 10))), refuse: broken}
	c := f.checker(zap.NewNop())
	require.NoError(t, c.CompactHashCheck(t.Context()))
	require.ErrorIs(t, c.CompactHashCheck(t.Context()), broken)
}
