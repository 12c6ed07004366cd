package machine

import (
	"math"
	"os"

	"golang.org/x/sys/unix"
)

// reservedFiles is the number of file descriptors that a member needs besides the connections of a
// listener. As in etcd, 150 are for segments of the log, other listeners and peers. Up to 500 are
// for files that the engine keeps open.
const reservedFiles = 150 + 500

// minReservedFiles is the reserve if the process may open only few files. It has room for a small
// engine, which has one file per 64 MiB.
const minReservedFiles = 150

// OpenFileLimit returns how many descriptors the process may open, 0 if that is not known.
func OpenFileLimit() int {
	var l unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &l); err != nil {
		return 0
	}
	return int(min(l.Cur, math.MaxInt32))
}

// CountOpenFiles returns how many descriptors the process has open, 0 if that is not known. Its
// cost grows with their number.
func CountOpenFiles() int {
	dir, err := os.Open("/proc/self/fd")
	if err != nil {
		return 0
	}

	defer func() { _ = dir.Close() }()

	names, _ := dir.Readdirnames(-1)
	return max(len(names)-1, 0) // without the descriptor of the directory itself
}

// MaxConnections returns how many connections a listener may have, if the process may open this
// number of descriptors. The result 0 means no limit.
func MaxConnections(descriptors int) int {
	reserved := min(max(descriptors/4, minReservedFiles), reservedFiles)
	return max(descriptors-reserved, 0)
}

// Budget is the memory budget of a member and its parts, in bytes. The parts add up to less than
// Total. The rest is for memory that is not accounted for, such as buffers of connections and
// entries of the log. The key index is not in the budget: its size depends on the keys alone.
type Budget struct {
	Total int64

	// BlockCache is for blocks of the engine's files, and MemTables for its unflushed data.
	BlockCache, MemTables int64

	// Values is for the newest values of keys.
	Values int64

	// Responses is for responses that are being built or sent.
	Responses int64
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

	// Values that clients read get half of the budget, because resident values make reads fast. The
	// block cache is less useful: the system already caches the same files in compressed form, and
	// a value that was read from a block is in memory twice. The checksum of each compaction fills
	// the cache with blocks that no client reads. It only needs room for the tables' indexes.
	valuesShare     = 2
	backlogShare    = 4
	responsesShare  = 8
	requestsShare   = 16
	blockCacheShare = 8
	maxBlockCache   = 16 << 20
	// An idle engine keeps two memtables, one of them for reuse. Memtables above 8 MiB made no load
	// faster (BenchmarkLoad of the pebble engine). In a memtable below 4 MiB, a single request of
	// 1.5 MiB would take a large part.
	memTablesShare = 16
	minMemTables   = 12 << 20
	maxMemTables   = 24 << 20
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
	return Budget{
		Total:      budget,
		BlockCache: min(forCaches/blockCacheShare, maxBlockCache),
		MemTables:  min(max(forCaches/memTablesShare, minMemTables), maxMemTables),
		Values:     forCaches / valuesShare,
		Responses:  budget / responsesShare,
	}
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

// Backlog returns the memory for log entries that wait while another member receives a snapshot.
// It is a quarter of the budget, which is about the rest beside the parts. A snapshot of many
// gigabytes takes minutes, and is useless if the entries of this time are dropped.
func (b Budget) Backlog() int64 { return b.Total / backlogShare }

// Requests returns the total length of the large requests that may be received or served at a time.
// Each is in memory about three times: as it has arrived, decoded, and as an entry of the log.
func (b Budget) Requests() int64 { return b.Total / requestsShare }

// QueuedWrites returns the bytes of writes that may wait for the raft log. etcd sets no such limit,
// and clients do not repeat a refused write, so a burst may use the rest of the budget too. More
// than a gigabyte would time out before it is written.
func (b Budget) QueuedWrites() int64 { return min(b.Total/backlogShare, 1<<30) }

// BudgetPart is a part of a Budget with its name in logs and metrics.
type BudgetPart struct {
	Name  string
	Bytes int64
}

// Parts returns the parts of the budget.
func (b Budget) Parts() []BudgetPart {
	return []BudgetPart{
		{"block-cache", b.BlockCache}, {"memtables", b.MemTables}, {"values", b.Values}, {"responses", b.Responses},
		{"requests", b.Requests()},
	}
}
