package parts

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/pprof/profile"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/bench/measure"
)

// stack returns samples with one stack, the deepest function first.
func stack(samples int64, functions ...string) *profile.Sample {
	s := &profile.Sample{Value: []int64{samples, samples * 10_000_000}}
	for _, name := range functions {
		s.Location = append(s.Location,
			&profile.Location{Line: []profile.Line{{Function: &profile.Function{Name: name}}}})
	}
	return s
}

func sample(t *testing.T) Scenario {
	serve := internal + "rpc/transport.(*conn).serve"
	inlined := stack(5, "", serve)
	inlined.Location[0].Line = []profile.Line{
		{Function: &profile.Function{Name: "sort.Find"}},
		{Function: &profile.Function{Name: internal + "state/mvcc.(*node).find"}},
		{Function: &profile.Function{Name: internal + "api/etcdapi.(*Services).read"}},
	}
	s, err := DivideTime("put", 50, &profile.Profile{Sample: []*profile.Sample{
		stack(20, "internal/runtime/syscall/linux.Syscall6", "syscall.write", "net.(*conn).Write", serve),
		stack(10, "runtime.memmove", serve),
		inlined,
		stack(5, "runtime.futex", "runtime.wakep", "runtime.ready", internal+"consensus.(*inbox).poke", serve),
	}}, &profile.Profile{Sample: []*profile.Sample{
		stack(15, "runtime.scanObject", "runtime.gcDrain", "runtime.gcBgMarkWorker"),
		stack(5, "runtime.(*sweepLocked).sweep", "runtime.mallocgc", internal+"watch.(*Stream).Next"),
		stack(10, "github.com/golang/snappy.encodeBlock", "github.com/cockroachdb/pebble/v2.(*DB).flush"),
		stack(10, "runtime.findRunnable", "runtime.schedule", "runtime.mcall"),
		stack(20, "go.etcd.io/raft/v3.(*raft).Step", internal+"consensus.(*Node).run", internal+"server.run"),
	}})
	require.NoError(t, err)
	return s
}

func TestDivide(t *testing.T) {
	s := sample(t)
	want := map[string]float64{
		"kernel: network, disk":   0.2,
		"transport":               0.1,
		"consensus":               0.2,
		"state and index":         0.05,
		"engine":                  0.1,
		"garbage collection":      0.2,
		"scheduling and the rest": 0.15,
	}
	sum := 0.
	for _, part := range s.Parts {
		require.InDelta(t, want[part.Name], part.Share, 1e-9, part.Name)
		require.InDelta(t, 50*want[part.Name], part.Microseconds, 1e-9, part.Name)
		sum += part.Share
	}
	require.InDelta(t, 1, sum, 1e-9)
	_, err := DivideTime("put", 50, &profile.Profile{})
	require.ErrorContains(t, err, `"put" have no samples`)
}

// TestPackagesExist: the time of a package that has moved would count for its callers.
func TestPackagesExist(t *testing.T) {
	for _, part := range parts {
		for _, word := range part.words {
			if dir, ok := strings.CutPrefix(word, internal); ok {
				require.DirExists(t, filepath.Join("../../internal", dir))
			}
		}
	}
}

func TestTable(t *testing.T) {
	other := sample(t)
	other.Name = "get"
	r := &Report{
		Date:      "2026-01-02",
		Machine:   measure.Machine{CPU: "a processor", Cores: 2},
		Scenarios: []Scenario{sample(t), other},
	}
	require.Equal(t, "2026-01-02, "+r.Machine.String()+`.

| us per request (share) | put | get |
|---|--:|--:|
| kernel: network, disk | 10.0 (20%) | 10.0 (20%) |
| transport | 5.00 (10%) | 5.00 (10%) |
| services | 0 | 0 |
| consensus | 10.0 (20%) | 10.0 (20%) |
| log | 0 | 0 |
| state and index | 2.50 (5%) | 2.50 (5%) |
| watch | 0 | 0 |
| engine | 5.00 (10%) | 5.00 (10%) |
| garbage collection | 10.0 (20%) | 10.0 (20%) |
| scheduling and the rest | 7.50 (15%) | 7.50 (15%) |
| all | 50.0 | 50.0 |
| samples | 100 | 100 |
`, r.Markdown())
}
