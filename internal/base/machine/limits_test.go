package machine

import (
	"reflect"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestMaxConnections: the limit of connections leaves descriptors for the log and the engine.
func TestMaxConnections(t *testing.T) {
	for descriptors, want := range map[int]int{0: 0, 100: 0, 256: 106, 1024: 768, 10240: 9590, 1 << 20: 1<<20 - 650} {
		require.Equal(t, want, MaxConnections(descriptors), descriptors)
	}
}

func TestDivideMemory(t *testing.T) {
	const mib, gib = 1 << 20, 1 << 30
	type sizes [5]int64
	for _, test := range []struct {
		name   string
		budget int64
		has    Memory
		want   sizes
	}{
		{"a group", 0, Memory{Total: 64 * gib, Limit: 4 * gib}, sizes{2 * gib, 16 * mib, 24 * mib, gib, 256 * mib}},
		{"a machine", 0, Memory{Total: 16 * gib}, sizes{4 * gib, 16 * mib, 24 * mib, 2 * gib, 512 * mib}},
		{"nobody knows", 0, Memory{}, sizes{512 * mib, 16 * mib, 24 * mib, 256 * mib, 64 * mib}},
		{"a small group", 0, Memory{Limit: 64 * mib}, sizes{64 * mib, 8 * mib, 12 * mib, 32 * mib, 8 * mib}},
		{"given", 256 * mib, Memory{Limit: 4 * gib}, sizes{256 * mib, 16 * mib, 16 * mib, 128 * mib, 32 * mib}},
		{
			"a small GOMEMLIMIT", 0, Memory{Total: 16 * gib, GoLimit: 64 * mib},
			sizes{4 * gib, 4 * mib, 12 * mib, 16 * mib, 512 * mib},
		},
		{"a tiny GOMEMLIMIT", 0, Memory{GoLimit: 1}, sizes{512 * mib, 4 * mib, 12 * mib, 16 * mib, 64 * mib}},
		{"a large GOMEMLIMIT", 0, Memory{GoLimit: 8 * gib}, sizes{512 * mib, 16 * mib, 24 * mib, 256 * mib, 64 * mib}},
		{
			"given with GOMEMLIMIT", gib, Memory{GoLimit: 64 * mib},
			sizes{gib, 16 * mib, 24 * mib, 512 * mib, 128 * mib},
		},
		{"the least", MinBudget, Memory{}, sizes{64 * mib, 8 * mib, 12 * mib, 32 * mib, 8 * mib}},
	} {
		t.Run(test.name, func(t *testing.T) {
			m := DivideMemory(test.budget, test.has)
			require.Equal(t, test.want, sizes{m.Total, m.BlockCache, m.MemTables, m.Values, m.Responses})
			require.LessOrEqual(t, m.BlockCache+m.MemTables+m.Values+m.Responses, m.Total)
		})
	}
}

// TestParts: logs and metrics show each part of the budget.
func TestParts(t *testing.T) {
	b := DivideMemory(0, Memory{Limit: 512 << 20})
	require.Len(t, b.Parts(), reflect.TypeOf(b).NumField()-1, "all fields but Total")

	mib := map[string]int64{}
	for _, p := range b.Parts() {
		mib[p.Name] = p.Bytes >> 20
	}
	require.Equal(t, map[string]int64{
		"block-cache": 16, "memtables": 16, "values": 128, "responses": 32, "requests": 48, "request-buffers": 128,
		"writes": 144, "queued-writes": 64, "backlog": 64,
	}, mib)
}
