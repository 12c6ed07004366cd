package operator

import (
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"sync"
)

// ledger has the writes that members have acknowledged.
type ledger struct {
	// writing is held for reading during each write of the load. Holding it for writing pauses the
	// load.
	writing sync.RWMutex

	mu struct {
		sync.Mutex
		// due has the keys that the cluster must have, with their revisions.
		due map[string]int64
		// handedOut has the key for each revision that no later write may get.
		handedOut map[int64]string
		repeated  error // describes the first revision that two writes got
	}
}

func newLedger() *ledger {
	l := &ledger{}
	l.mu.due = map[string]int64{}
	l.mu.handedOut = map[int64]string{}
	return l
}

func (l *ledger) acknowledge(key string, revision int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if other, found := l.mu.handedOut[revision]; found && l.mu.repeated == nil {
		l.mu.repeated = fmt.Errorf("both %s and %s got revision %d", other, key, revision)
	}
	l.mu.handedOut[revision] = key
	l.mu.due[key] = revision
}

// dueKeys returns the keys that the cluster must have now, with their revisions.
func (l *ledger) dueKeys() map[string]int64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return maps.Clone(l.mu.due)
}

// newest returns the highest revision that the cluster must have.
func (l *ledger) newest() (revision int64) {
	for _, r := range l.dueKeys() {
		revision = max(revision, r)
	}
	return revision
}

// excuseLoss accepts that the writes after a revision are lost, because a command has said so.
func (l *ledger) excuseLoss(after int64) { l.excuseLossBetween(after, math.MaxInt64) }

// excuseLossBetween is excuseLoss for the writes between two revisions. It returns their keys.
func (l *ledger) excuseLossBetween(after, before int64) (keys []string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for key, revision := range l.mu.due {
		if after < revision && revision < before {
			keys = append(keys, key)
			delete(l.mu.due, key)
		}
	}
	return keys
}

// checkRevisions returns an error if a revision was handed out twice.
func (l *ledger) checkRevisions() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.mu.repeated
}

// compareKeys returns an error unless found has each key of due with the same revision.
func compareKeys(due, found map[string]int64) error {
	var missing []int64
	for key, revision := range due {
		if found[key] != revision {
			missing = append(missing, revision)
		}
	}
	if len(missing) == 0 {
		return nil
	}
	return fmt.Errorf("%w: %d of %d, from revision %d to %d",
		errMissing, len(missing), len(due), slices.Min(missing), slices.Max(missing))
}

var errMissing = errors.New("acknowledged writes are missing")
