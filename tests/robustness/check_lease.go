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
func (c *leaseChecker) recordExtension(key string, asked time.Duration, ttl int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if _, granted := c.mu.revoked[key]; !granted {
		c.mu.revoked[key] = false
	}
	c.mu.wrong.addViolation(c.mu.leases.RecordPromise(key, asked+time.Duration(ttl)*time.Second))
}

// recordRevocation records that the holder of a lease is about to revoke it.
func (c *leaseChecker) recordRevocation(key string, at time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.mu.revoked[key] = true
	c.mu.leases.RecordRevoke(key, at)
}

// recordMissing records that a member has responded, at a time, that a lease does not exist.
func (c *leaseChecker) recordMissing(key string, at time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.mu.wrong.addViolation(c.mu.leases.CheckMissing(key, at))
}

// checkEarlyEnds returns an error message for each lease that ended before its TTL was over.
func (c *leaseChecker) checkEarlyEnds(h *storeHistory) []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	for key := range c.mu.revoked {
		for _, revision := range h.Deletions(key) {
			c.mu.wrong.addViolation(c.mu.leases.RecordEnd(key, h.revisions[revision].at))
		}
	}
	return slices.Clone(c.mu.wrong)
}

// checkEnded returns an error message for each lease that still exists at the end of a history.
func (c *leaseChecker) checkEnded(h *storeHistory) (wrong problems) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for key := range c.mu.revoked {
		if _, mod := h.ValueAt(key, h.last); mod != 0 {
			wrong.addf("%s is still there: its lease has not ended", key)
		}
	}
	return wrong
}

// isOverdue reports whether a lease was free to end at a time.
func (c *leaseChecker) isOverdue(key string, at time.Duration) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return !c.mu.leases.MustLive(key, at)
}

// String returns the number of leases, for the report.
func (c *leaseChecker) String() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	revoked := 0
	for _, asked := range c.mu.revoked {
		if asked {
			revoked++
		}
	}
	return fmt.Sprintf("%d leases, %d of them revoked", len(c.mu.revoked), revoked)
}

// maxLeaseDelay is the longest time for which a lease may outlive its TTL in a cluster that has a
// quorum. It allows for a silent connection, a change of the leader, which restarts the TTL, and
// appliers that lag by some seconds.
const maxLeaseDelay = 30 * time.Second

// awaitLeaseEnd repeats f until it reports with nil that leases have ended. It fails the test if
// that takes longer than their TTL, in seconds, and maxLeaseDelay.
func (t *testCluster) awaitLeaseEnd(what string, ttl int64, f func(context.Context) error) {
	t.tb.Helper()
	began := time.Now()
	t.eventually(what, f)
	if took := time.Since(began); took > time.Duration(ttl)*time.Second+maxLeaseDelay {
		t.tb.Errorf("leases: %s took %v, with a TTL of %d s", what, took, ttl)
	}
}

// checkLeaseEnds grants a lease through member i, abandons it, and checks that it ends in time.
func (t *testCluster) checkLeaseEnds(i int) {
	t.tb.Helper()
	var granted *clientv3.LeaseGrantResponse
	t.eventually("the grant of a lease", func(ctx context.Context) (err error) {
		granted, err = t.etcds[i].Grant(ctx, 1)
		return err
	})

	// The member lists its leases without asking the leader, whose applier may lag.
	t.awaitLeaseEnd("the end of an abandoned lease", granted.TTL, func(ctx context.Context) error {
		resp, err := t.etcds[i].Leases(ctx)
		if err == nil && slices.Contains(resp.Leases, clientv3.LeaseStatus{ID: granted.ID}) {
			err = errors.New("it still exists")
		}
		return err
	})
}
