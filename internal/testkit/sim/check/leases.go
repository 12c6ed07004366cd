package check

import (
	"fmt"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/lease"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/testkit/clientcheck"
)

const leasePrefix = "lease/"

// LeaseKey returns the key that clients put on a lease.
func LeaseKey(id int64) string { return fmt.Sprintf("%s%d", leasePrefix, id) }

// Leases checks that no lease, and no key attached to one, is removed before the time that its
// client was promised. It also checks that a leader does not revoke a lease after it has refused a
// renewal that was in time, and that no lease expires whose client renews it in time while nothing
// is wrong.
type Leases struct {
	report   Report
	promises *clientcheck.Leases
	leases   map[int64]*leaseFacts
	newest   uint64 // index up to which the log was checked
}

// leaseFacts is the additional state of a lease, besides the promise to its client.
type leaseFacts struct {
	revoked  bool // by an entry of the log
	released bool // its client has asked to revoke it
	renewed  bool // its client renews it in time, and nothing is wrong
	// refusedBy is the leader that has refused to renew it in time, since the last renewal.
	refusedBy string
}

// NewLeases returns a checker that knows no leases.
func NewLeases(report Report) *Leases {
	return &Leases{report: report, promises: clientcheck.NewLeases(), leases: map[int64]*leaseFacts{}}
}

func (ls *Leases) get(id int64) *leaseFacts {
	if ls.leases[id] == nil {
		ls.leases[id] = &leaseFacts{}
	}
	return ls.leases[id]
}

func (ls *Leases) reportIfAny(v *clientcheck.Violation) {
	if v != nil {
		ls.report(v.Rule, "%s", v.Text)
	}
}

// RecordPromise records that a client was promised its lease until a time.
func (ls *Leases) RecordPromise(id int64, until time.Duration) {
	ls.get(id).refusedBy = ""
	ls.reportIfAny(ls.promises.RecordPromise(LeaseKey(id), until))
}

// CheckMissing checks a client's news that its lease does not exist.
func (ls *Leases) CheckMissing(id int64, now time.Duration) {
	ls.reportIfAny(ls.promises.CheckMissing(LeaseKey(id), now))
}

// RecordRevoke records that a client is about to revoke its lease.
func (ls *Leases) RecordRevoke(id int64, now time.Duration) {
	ls.get(id).released = true
	ls.promises.RecordRevoke(LeaseKey(id), now)
}

// RecordRenewed records that a client renews its lease in time, and that nothing is wrong until the
// client releases it.
func (ls *Leases) RecordRenewed(id int64) { ls.get(id).renewed = true }

// RecordRefusal records that a leader has refused to renew a lease.
func (ls *Leases) RecordRefusal(m *membership.Member, id int64, now time.Duration) {
	if ls.promises.MustLive(LeaseKey(id), now) {
		ls.get(id).refusedBy = m.Name
	}
}

// ReportDeposedRenewal reports a member that has renewed leases although another member had taken
// over before the request began. The other member does not know the promised times.
func (ls *Leases) ReportDeposedRenewal(m, successor *membership.Member) {
	ls.report(clientcheck.RuleLeases, "%s renews leases, although %s leads in a later term", m.Name, successor.Name)
}

// CheckExpiry checks a leader that has found that a lease has expired.
func (ls *Leases) CheckExpiry(m *membership.Member, id int64) {
	if l := ls.get(id); l.refusedBy == m.Name && !l.released {
		ls.report(clientcheck.RuleLeases, "%s revokes lease %d, which it has refused to renew in time", m.Name, id)
	}
}

// CheckApplied checks a turn, if no member has applied as much before. It returns how many leases
// have expired in it.
func (ls *Leases) CheckApplied(turn *state.ApplyResult, now time.Duration) (expired int) {
	if turn.View.Applied.Index <= ls.newest {
		return 0
	}
	ls.newest = turn.View.Applied.Index
	for _, change := range turn.LeaseChanges {
		l := ls.get(change.Lease.ID)
		if change.Kind != lease.Revoked || l.revoked {
			continue
		}
		l.revoked = true
		if !l.released {
			expired++
			if l.renewed {
				ls.report(clientcheck.RuleLeases,
					"lease %d has expired, although its client renews it in time and nothing is wrong", change.Lease.ID)
			}
		}
		ls.reportIfAny(ls.promises.RecordEnd(LeaseKey(change.Lease.ID), now))
	}
	for _, e := range turn.Events {
		if key := string(e.Key); e.Delete && strings.HasPrefix(key, leasePrefix) {
			ls.reportIfAny(ls.promises.RecordEnd(key, now))
		}
	}
	return expired
}
