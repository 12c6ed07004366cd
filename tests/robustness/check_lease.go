package robustness

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/testkit/clientcheck"
)

// leasePrefix is the prefix of the keys with a lease. Each key is put once, with a lease of its
// own.
const leasePrefix = "lease/"

// allFromLeases reports whether all events of a revision are deletions of keys with a lease, as
// when a lease ends.
func allFromLeases(events []event) bool {
	for _, e := range events {
		if !e.deleted || !strings.HasPrefix(e.key, leasePrefix) {
			return false
		}
	}
	return len(events) > 0
}

// leaseChecker checks that members keep leases for their TTL. It identifies a lease by its key. Any
// goroutine may call its methods.
type leaseChecker struct {
	mu struct {
		sync.Mutex
		leases  *clientcheck.Leases
		revoked map[string]bool // by key of each lease that was granted
		wrong   problems
	}
}

func newLeaseChecker() *leaseChecker {
	p := &leaseChecker{}
	p.mu.leases, p.mu.revoked = clientcheck.NewLeases(), map[string]bool{}
	return p
}

// recordExtension records the successful response to a grant or a renewal. asked is the time of the
// request.
func (p *leaseChecker) recordExtension(key string, asked time.Duration, ttl int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if _, granted := p.mu.revoked[key]; !granted {
		p.mu.revoked[key] = false
	}
	p.mu.wrong.addViolation(p.mu.leases.RecordPromise(key, asked+time.Duration(ttl)*time.Second))
}

// recordRevocation records that the holder of a lease is about to revoke it.
func (p *leaseChecker) recordRevocation(key string, at time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.mu.revoked[key] = true
	p.mu.leases.RecordRevoke(key, at)
}

// recordMissing records that a member has responded, at a time, that a lease does not exist.
func (p *leaseChecker) recordMissing(key string, at time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.mu.wrong.addViolation(p.mu.leases.CheckMissing(key, at))
}

// check returns an error message for each lease that ended before its TTL was over, or that still
// exists at the end of the run.
func (p *leaseChecker) check(h *storeHistory) []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	for key := range p.mu.revoked {
		for _, revision := range h.Deletions(key) {
			p.mu.wrong.addViolation(p.mu.leases.RecordEnd(key, h.revisions[revision].at))
		}
		if _, mod := h.ValueAt(key, h.last); mod != 0 {
			p.mu.wrong.addf("%s is still there: its lease has not ended", key)
		}
	}
	return p.mu.wrong
}

// String returns the number of leases, for the report.
func (p *leaseChecker) String() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	revoked := 0
	for _, asked := range p.mu.revoked {
		if asked {
			revoked++
		}
	}
	return fmt.Sprintf("%d leases, %d of them revoked", len(p.mu.revoked), revoked)
}

// maxLeaseDelay is the longest time for which a lease may outlive its TTL in a cluster that has a
// quorum. It allows for a silent connection, a change of the leader, which restarts the TTL, and
// appliers that lag by some seconds.
const maxLeaseDelay = 30 * time.Second

// awaitLeaseEnd repeats f until it reports with nil that leases have ended. It fails the test if
// that takes longer than their TTL, in seconds, and maxLeaseDelay.
func (w *testCluster) awaitLeaseEnd(what string, ttl int64, f func(context.Context) error) {
	w.tb.Helper()
	began := time.Now()
	w.eventually(what, f)
	if took := time.Since(began); took > time.Duration(ttl)*time.Second+maxLeaseDelay {
		w.tb.Errorf("leases: %s took %v, with a TTL of %d s", what, took, ttl)
	}
}

// checkLeaseEnds grants a lease through member i, abandons it, and checks that it ends in time.
func (w *testCluster) checkLeaseEnds(i int) {
	w.tb.Helper()
	var granted *clientv3.LeaseGrantResponse
	w.eventually("the grant of a lease", func(ctx context.Context) (err error) {
		granted, err = w.etcds[i].Grant(ctx, 1)
		return err
	})

	// The member lists its leases without asking the leader, whose applier may lag.
	w.awaitLeaseEnd("the end of an abandoned lease", granted.TTL, func(ctx context.Context) error {
		resp, err := w.etcds[i].Leases(ctx)
		if err == nil && slices.Contains(resp.Leases, clientv3.LeaseStatus{ID: granted.ID}) {
			err = errors.New("it still exists")
		}
		return err
	})
}
