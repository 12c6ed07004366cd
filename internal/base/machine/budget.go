package machine

import "math"

// Budget is the memory budget of a member and its parts, in bytes. The table in Budget.shares
// explains the parts. The key index is not in the budget: its size depends on the keys alone.
type Budget struct {
	Total int64

	BlockCache, MemTables, Values                                      int64
	Responses, Requests, RequestBuffers, Writes, QueuedWrites, Backlog int64
}

// share is the rule for one part of a Budget.
type share struct {
	name                    string // in logs and metrics
	part                    *int64
	sixteenths, least, most int64
	isCache                 bool // its size decides about no request
}

// shares returns the table of all parts. Each is a ceiling, and together they are about two
// budgets, which is all of a control group's limit. They are not all full at once: a write that
// waits for the log counts in two parts, and near the limit the member evicts values.
func (b *Budget) shares() []share {
	const mib, unlimited = 1 << 20, math.MaxInt64
	return []share{
		// Blocks of the engine's files. The system already caches the same files in compressed
		// form, and a value that was read from a block is in memory twice. So the cache only needs
		// room for the tables' indexes.
		{"block-cache", &b.BlockCache, 2, 0, 16 * mib, true},

		// The engine's unflushed data. An idle engine keeps two memtables, one of them for reuse.
		// Memtables above 8 MiB made no load faster (BenchmarkLoad of the pebble engine). In one
		// below 4 MiB, a single request of 1.5 MiB would take a large part.
		{"memtables", &b.MemTables, 1, 12 * mib, 24 * mib, true},

		// The values that were read or written recently. They make reads fast.
		{"values", &b.Values, 8, 0, unlimited, true},

		// Responses that are being built or sent.
		{"responses", &b.Responses, 2, 0, unlimited, false},

		// All copies of the large requests that are being received or served.
		{"requests", &b.Requests, 3, 0, unlimited, false},

		// The beginnings of the large requests that wait for their turn, and slow uploads.
		{"request-buffers", &b.RequestBuffers, 8, 0, unlimited, false},

		// Small writes, and the operations of transactions, until they are answered. The least size
		// lets one client have a thousand writes in flight. With a budget of 256 MiB, so many
		// transactions of 128 puts fit.
		{"writes", &b.Writes, 9, 32 * mib, unlimited, false},

		// The writes of all members that wait for the raft log. More than a gigabyte would time out
		// before it is written.
		{"queued-writes", &b.QueuedWrites, 4, 64 * mib, 1024 * mib, false},

		// Log entries that wait while another member receives a snapshot. A snapshot of many
		// gigabytes takes minutes, and is useless if the entries of this time are dropped.
		{"backlog", &b.Backlog, 4, 0, unlimited, false},
	}
}

// MinBudget is the smallest memory budget, in bytes. It gives the engine memtables that hold a
// request of the largest usual size beside others, and a small block cache.
const MinBudget = 64 << 20

const (
	// limitShare: the budget is half of the control group's limit, which is for this process alone.
	// The other half is for the key index and garbage. With a limit of 4 GiB, the budget is 2 GiB,
	// and an index of 10 million keys takes 1.2 GiB of the rest.
	limitShare = 2
	// machineShare: without a limit, the budget is a quarter of the machine's memory, which other
	// processes and cached files need too.
	machineShare = 4
	// unknownMemory is the budget if the size of the memory is unknown, in bytes.
	unknownMemory = 512 << 20
	// minCacheBudget is the lowest budget from which the caches get their shares under GOMEMLIMIT.
	// It leaves room for the values of the newest writes.
	minCacheBudget = 32 << 20
)

// DivideMemory divides a memory budget, in bytes, into its parts. If budget is 0, DivideMemory
// chooses it according to the memory that the process has.
//
// GOMEMLIMIT lowers only the caches of such a default budget. The other parts decide which requests
// are refused, and etcd refuses none because of that variable.
func DivideMemory(budget int64, has Memory) Budget {
	forCaches := budget
	if budget == 0 {
		budget = defaultBudget(has)
		forCaches = budget
		if has.GoLimit > 0 {
			forCaches = min(budget, max(has.GoLimit/limitShare, minCacheBudget))
		}
	}

	b := Budget{Total: budget}
	for _, s := range b.shares() {
		whole := budget
		if s.isCache {
			whole = forCaches
		}
		*s.part = min(max(whole/16*s.sixteenths, s.least), s.most)
	}
	return b
}

// defaultBudget returns the budget of a member for which the operator has set none.
func defaultBudget(has Memory) int64 {
	switch {
	case has.Limit > 0:
		return max(has.Limit/limitShare, MinBudget)
	case has.Total > 0:
		return max(has.Total/machineShare, MinBudget)
	default:
		return unknownMemory
	}
}

// BudgetPart is a part of a Budget with its name in logs and metrics.
type BudgetPart struct {
	Name  string
	Bytes int64
}

// Parts returns the parts of the budget.
func (b Budget) Parts() (parts []BudgetPart) {
	for _, s := range b.shares() {
		parts = append(parts, BudgetPart{s.name, *s.part})
	}
	return parts
}
