package machine

import (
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
	for _, test := range []struct {
		name   string
		budget int64
		has    Memory
		want   Budget
	}{
		{"a group", 0, Memory{Total: 64 * gib, Limit: 4 * gib}, Budget{2 * gib, 16 * mib, 24 * mib, gib, 256 * mib}},
		{"a machine", 0, Memory{Total: 16 * gib}, Budget{4 * gib, 16 * mib, 24 * mib, 2 * gib, 512 * mib}},
		{"nobody knows", 0, Memory{}, Budget{512 * mib, 16 * mib, 24 * mib, 256 * mib, 64 * mib}},
		{"a small group", 0, Memory{Limit: 64 * mib}, Budget{64 * mib, 8 * mib, 12 * mib, 32 * mib, 8 * mib}},
		{"given", 256 * mib, Memory{Limit: 4 * gib}, Budget{256 * mib, 16 * mib, 16 * mib, 128 * mib, 32 * mib}},
		{
			"a small GOMEMLIMIT", 0, Memory{Total: 16 * gib, GoLimit: 64 * mib},
			Budget{4 * gib, 4 * mib, 12 * mib, 16 * mib, 512 * mib},
		},
		{"a tiny GOMEMLIMIT", 0, Memory{GoLimit: 1}, Budget{512 * mib, 4 * mib, 12 * mib, 16 * mib, 64 * mib}},
		{"a large GOMEMLIMIT", 0, Memory{GoLimit: 8 * gib}, Budget{512 * mib, 16 * mib, 24 * mib, 256 * mib, 64 * mib}},
		{
			"given with GOMEMLIMIT", gib, Memory{GoLimit: 64 * mib},
			Budget{gib, 16 * mib, 24 * mib, 512 * mib, 128 * mib},
		},
		{"the least", MinBudget, Memory{}, Budget{64 * mib, 8 * mib, 12 * mib, 32 * mib, 8 * mib}},
	} {
		t.Run(test.name, func(t *testing.T) {
			m := DivideMemory(test.budget, test.has)
			require.Equal(t, test.want, m)
			require.LessOrEqual(t, m.BlockCache+m.MemTables+m.Values+m.Responses, m.Total)
		})
	}
}
