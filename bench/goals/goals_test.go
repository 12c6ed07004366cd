package goals

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/bench/measure"
)

func TestRender(t *testing.T) {
	for name, test := range map[string]struct {
		group, figure       string
		ours, other, late   float64
		runs                int
		seconds, ofRequests float64
		want                string
	}{
		"limit": {PutsOnTmpfs, P99, 7, 1, 0, 5, 15, 1000, "| 7.00 ms | dolmen-nogc: 1.00 ms | 7.00 ms | 7 ms | 3 ms | met |"},
		"aim":   {Gets, P99, 2, 1, 2, 5, 15, 1000, "| aim met |"},

		"fast hour":      {PutsOnTmpfs, P99, 8, 4, 0, 5, 15, 1000, "| 7 ms | 3 ms | **not met** |"},
		"slow hour":      {PutsOnTmpfs, P99, 8, 6, 0, 5, 15, 1000, "| 9 ms | 3 ms | met |"},
		"void hour":      {PutsOnTmpfs, P99, 6, 9, 0, 5, 15, 1000, "| **void**: the control is too slow |"},
		"collection":     {LargeHeap, CollectionCPU, 15, 100, 0, 3, 0, 0, "| 0.2 times | 0.1 times | met |"},
		"late generator": {Gets, P99, 6, 1, 4, 5, 15, 1000, "| met; void: the control has 4.00 ms |"},
		"near null":      {PutsOnDisk, P99, 14, 10, 0, 5, 15, 1000, "| 1.40 times | 1.5 times | 1.2 times | met |"},
		"far from null":  {PutsOnDisk, P99, 16, 10, 0, 5, 15, 1000, "| **not met** |"},
		"worse":          {OrdinaryLatency, UpdateP99, 5, 4, 0, 5, 15, 1000, "| **not met** |"},
		"few runs":       {OrdinaryLatency, UpdateP99, 4, 5, 0, 4, 15, 1000, "| met; too few or too short runs |"},
		"short runs":     {OrdinaryLatency, UpdateP99, 4, 5, 0, 5, 14, 1000, "| met; too few or too short runs |"},
		"few requests":   {OrdinaryLatency, UpdateP99, 4, 5, 0, 5, 15, 999, "| met; too few or too short runs |"},
		"cost":           {Idle, ClusterCPU, 10, 40, 0, 1, 0, 0, "| 1.5 times better | 3 times better | aim met |"},
		"alone":          {Idle, ClusterCPU, 10, 0, 0, 1, 0, 0, "| no reference |"},

		"as before":      {Kubernetes500, UpdateP50, 4, 4, 0, 3, 15, 1000, "| 1.00 times | no worse | better | met |"},
		"slower":         {Kubernetes500, EventP50, 5, 4, 0, 3, 15, 1000, "| **not met** |"},
		"longer tail":    {Kubernetes500, EventP99, 6, 4, 0, 3, 15, 1000, "| 1.5 times | better | met |"},
		"shorter tail":   {Kubernetes500, UpdateP99, 3, 4, 0, 3, 15, 1000, "| aim met |"},
		"two turns":      {Kubernetes500, EventP99, 3, 4, 0, 2, 15, 1000, "| aim met; too few or too short runs |"},
		"own limit":      {Aging, Replay, 2, 0, 0, 1, 0, 0, "| 2.00 ms | - | 2.00 ms | 3 ms | 1 ms | met |"},
		"limited memory": {Resident, AfterPuts, 146, 111, 0, 3, 0, 0, "| etcd: 111 ms | 146 ms | 145 ms | 110 ms | **not met** |"},
	} {
		t.Run(name, func(t *testing.T) {
			r := measure.NewReport("", time.Now(), test.runs)
			add := func(subject, name string, value float64) {
				r.Add(test.group, subject, measure.Figure{Name: name, Unit: "ms", Value: value})
			}
			for range test.runs {
				add(Dolmen, test.figure, test.ours)
				add(Dolmen, Lateness, test.late)
				add(Dolmen, Duration, test.seconds)
				add(Dolmen, Requests, test.ofRequests)
				if test.other > 0 {
					add(Uncollected, test.figure, test.other)
					add(Null, test.figure, test.other)
					add(measure.Reference, test.figure, test.other)
					add(measure.Before, test.figure, test.other)
				}
			}
			table := Render(r.FindRow)
			require.Equal(t, 3, strings.Count(table, "\n"), table)
			require.Contains(t, table, test.want+"\n")
		})
	}
}

// A comparison with the earlier build needs that build, and etcd does not replace it.
func TestRenderWithoutBefore(t *testing.T) {
	r := measure.NewReport("", time.Now(), 1)
	r.Add(Kubernetes500, Dolmen, measure.Figure{Name: UpdateP50, Unit: "ms", Value: 3})
	r.Add(Kubernetes500, measure.Reference, measure.Figure{Name: UpdateP50, Value: 24})
	require.NotContains(t, Render(r.FindRow), UpdateP50)

	r.Add(Kubernetes500, measure.Before, measure.Figure{Name: UpdateP50, Value: 6})
	require.Contains(t, Render(r.FindRow), UpdateP50+" | 3.00 ms | before: 6.00 ms | 0.5 times |")
}
