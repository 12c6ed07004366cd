package forwarding

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

func TestLagDetector(t *testing.T) {
	for name, tc := range map[string]struct {
		own, best    []uint64
		lags, stands bool
	}{
		"idle":                 {[]uint64{5, 5, 5, 5}, []uint64{5, 5, 5, 5}, false, false},
		"a round behind":       {[]uint64{0, 10, 20, 30}, []uint64{10, 20, 30, 40}, false, false},
		"a write after a rest": {[]uint64{5, 5, 5, 5}, []uint64{5, 9, 9, 9}, false, false},
		"no other can serve":   {[]uint64{5, 5, 5, 5}, []uint64{0, 0, 0, 0}, false, false},
		"applies nothing":      {[]uint64{5, 5, 5, 5}, []uint64{6, 6, 6, 6}, true, true},
		"catches up slowly":    {[]uint64{1, 2, 3, 4}, []uint64{90, 91, 92, 93}, true, false},
		"has caught up":        {[]uint64{1, 1, 1, 1, 92}, []uint64{90, 91, 92, 93, 94}, false, false},
	} {
		var d lagDetector
		var lags, stands bool
		for i := range tc.own {
			lags, stands = d.record(tc.own[i], tc.best[i])
		}
		require.Equal(t, []bool{tc.lags, tc.stands}, []bool{lags, stands}, name)
	}
}

func TestRankTargets(t *testing.T) {
	of := func(id uint64, p Progress, age int) target {
		return target{member: membership.Member{ID: id}, progress: p, age: age}
	}
	var ids []uint64
	for _, ranked := range rankTargets([]target{
		of(1, Progress{}, 0), // a member of etcd
		of(2, Progress{Member: 2, Applied: 9, CanServe: true}, 0),
		of(3, Progress{Member: 3, Applied: 9, CanServe: true, KnowsLeader: true}, 1),
		of(4, Progress{Member: 4, Applied: 7, CanServe: true, KnowsLeader: true}, 0),
		of(5, Progress{Member: 5, Applied: 8, CanServe: true, KnowsLeader: true}, 0),
		of(6, Progress{Member: 6, Applied: 9, KnowsLeader: true}, 0),
		of(7, Progress{Member: 1, Applied: 9, CanServe: true, KnowsLeader: true}, 0),
		of(8, Progress{Member: 8, Applied: 9, CanServe: true, KnowsLeader: true}, lagRounds),
	}) {
		ids = append(ids, ranked.member.ID)
	}
	require.Equal(t, []uint64{5, 4, 3, 2}, ids)
}

func TestCutFromTheLeader(t *testing.T) {
	hearing := target{progress: Progress{KnowsLeader: true}}
	for name, tc := range map[string]struct {
		hears []bool
		other target
		isCut bool
	}{
		"cut":                    {[]bool{false, false, false, false}, hearing, true},
		"briefly":                {[]bool{true, false, false, false}, hearing, false},
		"twice briefly":          {[]bool{false, false, true, false, false}, hearing, false},
		"connected again":        {[]bool{false, false, false, false, true}, hearing, false},
		"no member has a leader": {[]bool{false, false, false, false}, target{}, false},
		"the other is silent":    {[]bool{false, false, false, false}, target{progress: hearing.progress, age: 1}, false},
	} {
		var d lagDetector
		var isCut bool
		for _, hears := range tc.hears {
			isCut = d.recordContact(hears, []target{tc.other})
		}
		require.Equal(t, tc.isCut, isCut, name)
	}
}
