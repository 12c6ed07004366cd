package pod

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

func TestDecide(t *testing.T) {
	const self, old, restored = 1, 7, 8
	var (
		hasRun   = membership.Member{ID: self, Name: "a", ClientURLs: []string{"u"}}
		silent   = founder{url: "silent"}
		staged   = founder{hasStaged: true}
		starting = founder{url: "starting", cluster: restored}
		confirms = founder{cluster: restored, members: []membership.Member{{ID: self}}}
		knowsRun = founder{cluster: restored, members: []membership.Member{hasRun}}
		replaced = founder{cluster: restored, members: []membership.Member{{ID: 2}}}
	)
	for name, c := range map[string]struct {
		situation
		want verdict
	}{
		"begins": {
			situation{self: self, dataCluster: old, others: []founder{silent, silent}}, stage,
		},
		"a founder is silent": {
			situation{self: self, hasStaged: true, others: []founder{staged, silent}}, wait,
		},
		"all have staged": {
			situation{self: self, hasStaged: true, others: []founder{staged, staged}}, takeStaged,
		},
		"the only founder": {
			situation{self: self, hasStaged: true}, takeStaged,
		},
		"others were faster": {
			situation{self: self, hasStaged: true, wasUsed: true, others: []founder{confirms, staged}}, takeStaged,
		},
		"a member cannot tell": {
			situation{self: self, hasStaged: true, others: []founder{confirms, starting}}, wait,
		},
		"one witness is too few": {
			situation{self: self, hasStaged: true, others: []founder{confirms, silent}}, wait,
		},
		"it has run": {
			situation{self: self, hasStaged: true, others: []founder{confirms, knowsRun}}, startEmpty,
		},
		"it was replaced": {
			situation{self: self, hasStaged: true, others: []founder{silent, replaced}}, startEmpty,
		},
		"its volume is lost": {
			situation{self: self, others: []founder{confirms, confirms}}, startEmpty,
		},
		"all volumes are lost": {
			situation{self: self, wasUsed: true, others: []founder{silent, silent}}, skipPoint,
		},
		"a pod has an older restore": {
			situation{self: self, dataCluster: old, isCurrent: true, others: []founder{silent, knowsRun}}, keepData,
		},
		"the values are back": {
			situation{self: self, dataCluster: restored, others: []founder{knowsRun, knowsRun}}, keepData,
		},
		"no founder waits": {
			situation{hasStaged: true, dataCluster: old, others: []founder{staged, staged, staged}}, wait,
		},
		"no founder joins at end": {
			situation{hasStaged: true, dataCluster: old, others: []founder{starting, staged}}, startEmpty,
		},
	} {
		c.clusters = []uint64{restored}
		got, awaited := c.decide()
		require.Equal(t, c.want, got, name)
		require.Equal(t, got == wait, len(awaited) > 0, name)
	}
}
