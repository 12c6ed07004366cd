package robustness

import (
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/internal/testkit/clientcheck"
)

// maxOperations bounds the journal. When it is full, the clients stop.
const maxOperations = 1_000_000

// journal records the operations of all clients. Any goroutine may call its methods.
type journal struct {
	began  time.Time
	newest atomic.Int64 // revision that any client has seen
	// mayBeFull says that the test has filled disks, so writes may be refused.
	mayBeFull atomic.Bool
	// mayFailReads says that the test has made tables unreadable, so requests may fail with EIO.
	mayFailReads atomic.Bool
	// losesTokens says that members may lose tokens, because snapshots do not contain them. etcd's
	// client then logs in again. It fails if the next member does not know the new token yet.
	losesTokens atomic.Bool

	mu struct {
		sync.Mutex
		operations   []*clientcheck.Operation
		acknowledged int            // writes
		failed       map[string]int // how often, by the text of the error
		forbidden    []string       // errors that a client should not get, the first few
	}
}

func newJournal() *journal {
	j := &journal{began: time.Now()}
	j.mu.failed = map[string]int{}
	return j
}

// now returns the time since the beginning of the run.
func (j *journal) now() time.Duration { return time.Since(j.began) }

// recordRevision records that a client has seen a revision.
func (j *journal) recordRevision(revision int64) {
	for {
		newest := j.newest.Load()
		if revision <= newest || j.newest.CompareAndSwap(newest, revision) {
			return
		}
	}
}

// add records a completed operation and its error.
func (j *journal) add(op *clientcheck.Operation, err error) {
	if op.Answered = err == nil; op.Answered {
		j.recordRevision(op.Revision)
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	if err != nil {
		j.countError(err)
	}
	if !op.Answered && !op.Writes() {
		return
	}
	if op.Answered && op.Writes() {
		j.mu.acknowledged++
	}
	j.mu.operations = append(j.mu.operations, op)
}

// recordError records the error of a request that is not in the journal.
func (j *journal) recordError(err error) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.countError(err)
}

// countError counts an error. The caller holds the lock.
func (j *journal) countError(err error) {
	text, retryable := classifyError(err)
	j.mu.failed[text]++
	retryable = retryable || j.mayBeFull.Load() && errors.Is(err, rpctypes.ErrNoSpace) ||
		j.mayFailReads.Load() && strings.Contains(text, syscall.EIO.Error()) ||
		j.losesTokens.Load() && strings.HasSuffix(text, rpctypes.ErrorDesc(rpctypes.ErrGRPCInvalidAuthToken))
	if !retryable && len(j.mu.forbidden) < 10 {
		j.mu.forbidden = append(j.mu.forbidden, text)
	}
}

// full reports whether the journal has maxOperations.
func (j *journal) full() bool {
	j.mu.Lock()
	defer j.mu.Unlock()
	return len(j.mu.operations) >= maxOperations
}

// counts returns the number of operations and of acknowledged writes.
func (j *journal) counts() (all, acknowledged int) {
	j.mu.Lock()
	defer j.mu.Unlock()
	return len(j.mu.operations), j.mu.acknowledged
}
