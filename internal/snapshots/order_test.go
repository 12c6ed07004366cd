package snapshots

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

func TestChooseReceiver(t *testing.T) {
	marked := func(n uint64) uint64 { return membership.Member{ID: n << 32}.AsReplica().ID }
	const voter, learner = 1, 2
	a, b, c, promoted := marked(1), marked(2), marked(3), marked(4)
	for name, test := range map[string]struct {
		waiting, sending []uint64 // waiting is in the order of the requests
		want             uint64
	}{
		"a voter comes first":              {waiting: []uint64{a, b, voter}, want: voter},
		"so does a voter's successor":      {waiting: []uint64{a, b, learner}, want: learner},
		"a marked voter is a voter":        {waiting: []uint64{c, promoted}, sending: []uint64{a, b}, want: promoted},
		"replicas take turns":              {waiting: []uint64{c, a, b}, want: c},
		"a second replica":                 {waiting: []uint64{a, c}, sending: []uint64{a, voter}, want: c},
		"no third replica":                 {waiting: []uint64{c}, sending: []uint64{a, b}},
		"one transfer at a time to a peer": {waiting: []uint64{voter}, sending: []uint64{voter}},
	} {
		t.Run(name, func(t *testing.T) {
			waiting, sending, asked := map[uint64]*raftpb.Message{}, map[uint64]bool{}, map[uint64]time.Time{}
			for i, id := range test.waiting {
				waiting[id], asked[id] = nil, time.Unix(int64(i), 0)
			}
			for _, id := range test.sending {
				sending[id] = true
			}

			got, found := chooseReceiver(waiting, sending, asked, []uint64{voter, promoted})
			require.Equal(t, test.want, got)
			require.Equal(t, test.want != 0, found)
		})
	}
}
