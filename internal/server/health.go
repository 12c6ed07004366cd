package server

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/api/etcdapi"
	"github.com/dolmen-io/dolmen/internal/api/httpapi"
	"github.com/dolmen-io/dolmen/internal/audit"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/standby"
	"github.com/dolmen-io/dolmen/internal/state/alarm"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// thisMember is the subject of the sentences of health checks.
const thisMember = "this member"

// The limits of the health checks count checks, not time. If the machine was suspended or the
// process got no CPU time, much time passes between two checks although the applier does not hang.
const (
	checkInterval = time.Second

	// hungAfter is the number of checks without progress after which the applier is considered
	// hung, so that only a restart helps. A turn takes milliseconds, or seconds on a slow disk.
	hungAfter = 60

	// A member becomes unhealthy after failureThreshold checks with a fault, and healthy after
	// successThreshold checks without one. successThreshold is larger because clients reconnect at
	// each change, and because a fault often returns soon after it has gone.
	failureThreshold, successThreshold = 3, 10
)

// healthMonitor detects faults of this member that the other members probably do not have. gRPC's
// health service then tells clients to use the others.
type healthMonitor struct {
	lg     *zap.Logger
	status func() consensus.Status

	// installingSnapshot reports whether a snapshot is replacing the state. This may take any time,
	// so the applier does not count as hung then.
	installingSnapshot func() bool

	// partFaults returns the faults that the other parts of the member know of.
	partFaults func() membership.Faults

	// setServing sets the status that gRPC's health service reports.
	setServing func(bool)

	// maxLateChecks is the number of checks after which a committed entry that is still not applied
	// is a fault, because requests time out.
	maxLateChecks int

	// mu guards the results of the checks. The goroutine of run writes them, and the handlers of
	// the health pages read applier.
	mu struct {
		sync.Mutex
		applier applierProgress
		serving servingStatus
	}
}

func newHealthMonitor(
	c member.Config, applier *member.Applier, setServing func(bool), partFaults func() membership.Faults,
) *healthMonitor {
	return &healthMonitor{
		lg:                 c.Logger,
		status:             c.Consensus.Status,
		installingSnapshot: applier.InstallingSnapshot,
		partFaults:         partFaults,
		setServing:         setServing,
		maxLateChecks:      int(c.RequestTimeout / checkInterval),
	}
}

// applierProgress measures by the periodic checks whether the applier hangs, and how late it is.
type applierProgress struct {
	applied uint64 // the index of the last applied entry, at the last check

	// stalledChecks is the number of consecutive checks that found entries to apply, but no
	// progress.
	stalledChecks int

	target uint64 // the index of a committed entry, which the checks wait for

	// lateChecks is the number of checks since target was chosen.
	lateChecks int
}

// update records a check. committed and applied are the indexes of the last committed and of the
// last applied entry.
func (p *applierProgress) update(committed, applied uint64) {
	p.stalledChecks++
	if applied != p.applied || applied >= committed {
		p.applied, p.stalledChecks = applied, 0
	}

	p.lateChecks++
	if applied >= p.target { // target is applied, so the newest committed entry is the next target
		p.target, p.lateChecks = committed, 0
	}
}

// servingStatus says whether clients should use this member. It changes only after several checks
// with the same result.
type servingStatus struct {
	unhealthy bool
	streak    int // consecutive checks whose result contradicts unhealthy
}

// recordCheck records whether a health check has found a fault. It flips s.unhealthy once enough
// checks in a row have contradicted it, and reports whether it has done so.
func (s *servingStatus) recordCheck(faulty bool) (changed bool) {
	if faulty == s.unhealthy { // the check confirms the current status
		s.streak = 0
		return false
	}

	s.streak++
	threshold := failureThreshold
	if s.unhealthy {
		threshold = successThreshold
	}
	if s.streak < threshold {
		return false
	}

	s.unhealthy, s.streak = faulty, 0
	return true
}

// run calls checkOnce once a second until ctx ends.
func (m *healthMonitor) run(ctx context.Context) error {
	deadline.Every(ctx, checkInterval, func(time.Time) { m.checkOnce() })
	return nil
}

// faults returns all faults of this member, as it states them to other members and to tools.
func (m *healthMonitor) faults() membership.Faults {
	return m.partFaults() | membership.AppliesLate.If(m.checkApplyLag() != nil)
}

// checkOnce checks whether the member is healthy. If enough checks in a row have contradicted the
// status that gRPC's health service reports, it changes that status and logs the change.
func (m *healthMonitor) checkOnce() {
	st := m.status()
	m.updateProgress(&st)
	fault := m.faults().Obstacle(membership.ServesClients)

	m.mu.Lock()
	defer m.mu.Unlock()
	// In a cluster with one voter, each member counts as healthy. Clients have no other voter to
	// use, so it is better that their requests wait.
	faulty := fault != "" && len(st.Voters) > 1
	if changed := m.mu.serving.recordCheck(faulty); !changed {
		return
	}

	m.setServing(!m.mu.serving.unhealthy)
	if m.mu.serving.unhealthy {
		m.lg.Warn("this member is unhealthy; gRPC's health service directs clients to the others",
			zap.String("error", thisMember+" "+fault))
		return
	}
	m.lg.Info("this member is healthy again, and gRPC's health service reports it")
}

// updateProgress records the progress of the applier, which checkApplyLag and checkApplyHang then
// judge.
func (m *healthMonitor) updateProgress(st *consensus.Status) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.mu.applier.update(st.Commit, st.Applied)
	if m.installingSnapshot() {
		m.mu.applier.stalledChecks = 0
	}
}

// checkDiskStall returns an error while a write to the raft log is stalled.
func (m *healthMonitor) checkDiskStall() error {
	if m.status().DiskStalled {
		return errors.New(diagnosis.Describe(diagnosis.DiskStalled, thisMember))
	}
	return nil
}

// checkRenewals returns an error while clients would lose their leases at this member.
func (m *healthMonitor) checkRenewals() error {
	if m.partFaults()&membership.CannotRenew != 0 {
		return errors.New(diagnosis.Describe(diagnosis.NoRenewals, thisMember))
	}
	return nil
}

// checkApplyLag returns an error while entries are applied so late that the requests in them time
// out.
func (m *healthMonitor) checkApplyLag() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if p := &m.mu.applier; p.lateChecks >= m.maxLateChecks {
		return fmt.Errorf("%s: entry %d was committed %v ago, and the last that is applied is %d",
			diagnosis.Describe(diagnosis.ApplyLag, thisMember), p.target,
			time.Duration(p.lateChecks)*checkInterval, p.applied)
	}
	return nil
}

// checkApplyHang returns an error if the applier hangs. /livez then fails, and a supervisor such as
// Kubernetes restarts the member.
func (m *healthMonitor) checkApplyHang() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	// If the disk of the raft log is stalled, a restart does not help: the member may still vote
	// now, and may not start again.
	if p := &m.mu.applier; p.stalledChecks >= hungAfter && !m.status().DiskStalled {
		return fmt.Errorf("%s: nothing was applied after entry %d for %v, although there is more",
			diagnosis.Describe(diagnosis.ApplyHang, thisMember), p.applied,
			time.Duration(p.stalledChecks)*checkInterval)
	}
	return nil
}

// readProbe makes the reads of /livez, /readyz and /health.
type readProbe struct {
	requests *requests
	site     *standby.Site
	ready    <-chan struct{} // closed when the member serves clients
}

// read checks whether a read would succeed now. serializable has the same meaning as in a Range
// request.
//
// A starting member can read seconds before it serves clients, for example if the proposal of its
// attributes gets lost. The linearizable read fails until then, so that rollouts and load balancers
// wait. The serializable one does not, because liveness probes use it.
func (p readProbe) read(ctx context.Context, serializable bool) error {
	v, err := p.requests.reader.Read(ctx, !serializable)
	if err != nil {
		return errors.New(etcdapi.ErrorText(err))
	}
	v.Release()

	// The wait for the first copy has a check of its own, which a probe may exclude.
	if serializable || member.IsClosed(p.ready) || p.site.AwaitsFirstCopy() {
		return nil
	}
	return errors.New("this member is starting, and serves no clients yet")
}

// healthChecks returns the checks of /livez, /readyz and /health that etcd does not have:
//
//   - Live has checks for faults that a restart of the member repairs.
//   - Ready has checks for faults because of which clients should use another member.
//   - Health has checks that make /health fail, unless the request has serializable=true.
//   - Named has checks that are served only at /readyz/NAME. Some of their faults can affect
//     all members at once. If /readyz failed then, clients would lose all members, although these
//     still serve reads and deletes.
func healthChecks(health *healthMonitor, q *requests, log *audit.Log, site *standby.Site) httpapi.Checks {
	check := func(name string, run func() error) httpapi.Check {
		return httpapi.Check{Name: name, Run: func(context.Context) error { return run() }}
	}
	disks := q.config.Disks
	auditLog := check("audit_log", func() error { return checkAudit(log) })
	firstCopy := check("first_copy", func() error { return checkFirstCopy(site) })
	primary := check("primary", func() error { return checkPrimary(q.config.State.Site()) })
	primary.IsRole = true
	return httpapi.Checks{
		Live: []httpapi.Check{check("apply_hang", health.checkApplyHang)},
		Ready: []httpapi.Check{
			check("disk_stall", health.checkDiskStall), check("apply_lag", health.checkApplyLag),
			check("disk_space", disks.Check), auditLog, firstCopy, check("renewals", health.checkRenewals),
		},
		Health: []httpapi.Check{auditLog, firstCopy},
		Named: []httpapi.Check{
			check("leader", func() error { return checkLeader(q.role) }),
			check("alarms", func() error { return checkAlarms(q.config.State.Alarms().Alarms) }),
			check("disks", disks.CheckAll),
			primary,
		},
	}
}

// checkAudit returns an error while requests wait for the audit log, or are refused because of it.
func checkAudit(log *audit.Log) error {
	if log.IsBlocking() {
		return errors.New(diagnosis.Describe(diagnosis.AuditBlocks, thisMember))
	}
	return nil
}

// checkFirstCopy returns an error while a new standby has a quorum, but serves no clients.
func checkFirstCopy(site *standby.Site) error {
	if site.AwaitsFirstCopy() {
		return errors.New(diagnosis.Describe(diagnosis.FirstCopy, thisMember))
	}
	return nil
}

func checkLeader(role *member.Role) error {
	if !role.KnowsLeader() {
		return errors.New(diagnosis.Describe(diagnosis.NoLeader, thisMember))
	}
	return nil
}

// checkAlarms returns an error that lists the raised alarms, nil if there are none.
func checkAlarms(alarms []alarm.Alarm) error {
	var raised []string
	for _, a := range alarms {
		raised = append(raised, fmt.Sprintf("%v of member %v", a.Type, types.ID(a.Member)))
	}
	if len(raised) > 0 {
		return fmt.Errorf("%s: %s", diagnosis.Describe(diagnosis.AnyAlarm, thisMember), strings.Join(raised, ", "))
	}
	return nil
}
