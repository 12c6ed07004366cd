package robustness

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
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
	// tolerates, if set, reports whether clients may get a further error.
	tolerates func(text string) bool

	// inFlight is held for reading from the start of an operation until it is in the journal.
	inFlight sync.RWMutex

	mu struct {
		sync.Mutex
		operations   []*clientcheck.Operation
		acknowledged int              // writes
		failed       map[string]int   // how often, by the text of the error
		refused      map[string]error // by value, the errors that say that a write was not applied
		forbidden    []string         // errors that a client should not get, the first few
	}
}

func newJournal() *journal {
	j := &journal{began: time.Now()}
	j.mu.failed = map[string]int{}
	j.mu.refused = map[string]error{}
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
		j.countError(err, fmt.Sprintf("%v of client %d", op.Kind, op.Client))
	}
	if !op.Answered && !op.Writes() {
		return
	}
	if err != nil && rpcerr.IsRefused(err) {
		j.mu.refused[op.Value] = err
	}
	if op.Answered && op.Writes() {
		j.mu.acknowledged++
	}
	j.mu.operations = append(j.mu.operations, op)
}

// recordError records the error of a request that is not in the journal. request names it.
func (j *journal) recordError(err error, request string) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.countError(err, request)
}

// countError counts an error. The caller holds the lock.
func (j *journal) countError(err error, request string) {
	text, retryable := classifyError(err)
	j.mu.failed[text]++
	retryable = retryable || j.mayBeFull.Load() && errors.Is(err, rpctypes.ErrNoSpace) ||
		j.mayFailReads.Load() && strings.Contains(text, syscall.EIO.Error()) ||
		j.losesTokens.Load() && strings.HasSuffix(text, rpctypes.ErrorDesc(rpctypes.ErrGRPCInvalidAuthToken))
	retryable = retryable || (j.tolerates != nil && j.tolerates(text))
	if !retryable && len(j.mu.forbidden) < 10 {
		j.mu.forbidden = append(j.mu.forbidden,
			fmt.Sprintf("%s (%s, at %s)", text, request, time.Now().Format(time.StampMilli)))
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

// listOperations returns the operations so far.
func (j *journal) listOperations() []*clientcheck.Operation {
	j.mu.Lock()
	defer j.mu.Unlock()
	return slices.Clone(j.mu.operations)
}

// takeForbidden returns the errors that clients should not have got, and forgets them.
func (j *journal) takeForbidden() (texts []string) {
	j.mu.Lock()
	defer j.mu.Unlock()
	texts, j.mu.forbidden = j.mu.forbidden, nil
	return texts
}

// checkRefusals returns a problem for each write that was applied although its error ruled that
// out.
func (j *journal) checkRefusals(h *storeHistory) (wrong problems) {
	j.mu.Lock()
	defer j.mu.Unlock()
	for _, revision := range h.order {
		for _, e := range h.revisions[revision].events {
			if err := j.mu.refused[e.value]; err != nil {
				wrong.addf("%v was refused with %q, but happened at revision %d", e, err, revision)
			}
		}
	}
	return wrong
}
