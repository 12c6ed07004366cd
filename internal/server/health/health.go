// Package health decides whether clients should use a member, and whether it needs a restart. It
// sets the status of gRPC's health service, and has the checks of /livez, /readyz and /health.
package health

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
	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/alarm"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/site"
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

// Config gives a Monitor access to a member.
type Config struct {
	Logger         *zap.Logger
	Status         func() consensus.Status
	RequestTimeout time.Duration

	// InstallingSnapshot reports whether a snapshot is replacing the state. This may take any time,
	// so the applier does not count as hung then.
	InstallingSnapshot func() bool

	// PartFaults returns the faults that the other parts of the member know of.
	PartFaults func() membership.Faults

	// SetServing sets the status that gRPC's health service reports.
	SetServing func(bool)
}

// Monitor detects faults of this member that the other members probably do not have. gRPC's health
// service then tells clients to use the others.
type Monitor struct {
	Config

	// maxLateChecks is the number of checks after which a committed entry that is still not applied
	// is a fault, because requests time out.
	maxLateChecks int

	// mu guards the results of the checks. The goroutine of Run writes them, and the handlers of
	// the health pages read applier.
	mu struct {
		sync.Mutex
		applier applierProgress
		serving servingStatus
	}
}

// NewMonitor returns a monitor for which the member is healthy.
func NewMonitor(c Config) *Monitor {
	return &Monitor{Config: c, maxLateChecks: int(c.RequestTimeout / checkInterval)}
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

// Run calls CheckOnce once a second until ctx ends.
func (m *Monitor) Run(ctx context.Context) error {
	deadline.Every(ctx, checkInterval, func(time.Time) { m.CheckOnce() })
	return nil
}

// Faults returns all faults of this member, as it states them to other members and to tools.
func (m *Monitor) Faults() membership.Faults {
	return m.PartFaults() | membership.AppliesLate.If(m.checkApplyLag() != nil)
}

// CheckOnce checks whether the member is healthy. If enough checks in a row have contradicted the
// status that gRPC's health service reports, it changes that status and logs the change.
func (m *Monitor) CheckOnce() {
	st := m.Status()
	m.updateProgress(&st)
	fault := m.Faults().Obstacle(membership.ServesClients)

	m.mu.Lock()
	defer m.mu.Unlock()
	// In a cluster with one voter, each member counts as healthy. Clients have no other voter to
	// use, so it is better that their requests wait.
	faulty := fault != "" && len(st.Voters) > 1
	if changed := m.mu.serving.recordCheck(faulty); !changed {
		return
	}

	m.SetServing(!m.mu.serving.unhealthy)
	if m.mu.serving.unhealthy {
		m.Logger.Warn("this member is unhealthy; gRPC's health service directs clients to the others",
			zap.String("error", thisMember+" "+fault))
		return
	}
	m.Logger.Info("this member is healthy again, and gRPC's health service reports it")
}

// updateProgress records the progress of the applier, which checkApplyLag and checkApplyHang then
// judge.
func (m *Monitor) updateProgress(st *consensus.Status) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.mu.applier.update(st.Commit, st.Applied)
	if m.InstallingSnapshot() {
		m.mu.applier.stalledChecks = 0
	}
}

// checkDiskStall returns an error while a write to the raft log is stalled.
func (m *Monitor) checkDiskStall() error {
	if m.Status().DiskStalled {
		return errors.New(diagnosis.Describe(diagnosis.DiskStalled, thisMember))
	}
	return nil
}

// checkRenewals returns an error while clients would lose their leases at this member.
func (m *Monitor) checkRenewals() error {
	if m.PartFaults()&membership.CannotRenew != 0 {
		return errors.New(diagnosis.Describe(diagnosis.NoRenewals, thisMember))
	}
	return nil
}

// checkApplyLag returns an error while entries are applied so late that the requests in them time
// out.
func (m *Monitor) checkApplyLag() error {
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
func (m *Monitor) checkApplyHang() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	// If the disk of the raft log is stalled, a restart does not help: the member may still vote
	// now, and may not start again.
	if p := &m.mu.applier; p.stalledChecks >= hungAfter && !m.Status().DiskStalled {
		return fmt.Errorf("%s: nothing was applied after entry %d for %v, although there is more",
			diagnosis.Describe(diagnosis.ApplyHang, thisMember), p.applied,
			time.Duration(p.stalledChecks)*checkInterval)
	}
	return nil
}

// ReadProbe makes the reads of /livez, /readyz and /health.
type ReadProbe struct {
	ReadView        func(ctx context.Context, linearizable bool) (*state.View, error)
	AwaitsFirstCopy func() bool
	Ready           <-chan struct{} // closed when the member serves clients

	// IsCutOff reports whether this member is a read replica that knows no leader.
	IsCutOff func() bool
}

// errCutOff is the result of a linearizable probe at a read replica without a leader.
var errCutOff = errors.New("this read replica has no leader")

// Read checks whether a read would succeed now. serializable has the same meaning as in a Range
// request.
//
// A starting member can read seconds before it serves clients, for example if the proposal of its
// attributes gets lost. The linearizable read fails until then, so that rollouts and load balancers
// wait. The serializable one does not, because liveness probes use it.
func (p ReadProbe) Read(ctx context.Context, serializable bool) error {
	// The read would wait for a leader until the request timeout, but a load balancer must learn
	// within seconds that a replica's data is getting stale.
	if !serializable && p.IsCutOff() {
		return errCutOff
	}

	v, err := p.ReadView(ctx, !serializable)
	if err != nil {
		return errors.New(etcdapi.ErrorText(err))
	}
	v.Release()

	// The wait for the first copy has a check of its own, which a probe may exclude.
	if serializable || chans.IsClosed(p.Ready) || p.AwaitsFirstCopy() {
		return nil
	}
	return errors.New("this member is starting, and serves no clients yet")
}

// Sources has the parts of a member that only the HTTP checks read.
type Sources struct {
	State *state.State

	KnowsLeader, AuditBlocks, AwaitsFirstCopy func() bool

	// CheckDisk and CheckAllDisks are Check and CheckAll of diskspace.Monitor.
	CheckDisk, CheckAllDisks func() error
}

// Checks returns the checks of /livez, /readyz and /health that etcd does not have:
//
//   - Live has checks for faults that a restart of the member repairs.
//   - Ready has checks for faults because of which clients should use another member.
//   - Health has checks that make /health fail, unless the request has serializable=true.
//   - Named has checks that are served only at /readyz/NAME. Some of their faults can affect
//     all members at once. If /readyz failed then, clients would lose all members, although these
//     still serve reads and deletes.
func (m *Monitor) Checks(s Sources) httpapi.Checks {
	check := func(name string, run func() error) httpapi.Check {
		return httpapi.Check{Name: name, Run: func(context.Context) error { return run() }}
	}
	auditLog := check("audit_log", func() error { return checkAudit(s.AuditBlocks()) })
	firstCopy := check("first_copy", func() error { return checkFirstCopy(s.AwaitsFirstCopy()) })
	primary := check("primary", func() error { return checkPrimary(s.State.Site()) })
	primary.IsRole = true
	return httpapi.Checks{
		Live: []httpapi.Check{check("apply_hang", m.checkApplyHang)},
		Ready: []httpapi.Check{
			check("disk_stall", m.checkDiskStall), check("apply_lag", m.checkApplyLag),
			check("disk_space", s.CheckDisk), auditLog, firstCopy, check("renewals", m.checkRenewals),
		},
		Health: []httpapi.Check{auditLog, firstCopy},
		Named: []httpapi.Check{
			check("leader", func() error { return checkLeader(s.KnowsLeader()) }),
			check("alarms", func() error { return checkAlarms(s.State.Alarms().Alarms) }),
			check("disks", s.CheckAllDisks),
			primary,
		},
	}
}

// checkAudit returns an error while requests wait for the audit log, or are refused because of it.
func checkAudit(isBlocking bool) error {
	if isBlocking {
		return errors.New(diagnosis.Describe(diagnosis.AuditBlocks, thisMember))
	}
	return nil
}

// checkFirstCopy returns an error while a new standby has a quorum, but serves no clients.
func checkFirstCopy(awaitsFirstCopy bool) error {
	if awaitsFirstCopy {
		return errors.New(diagnosis.Describe(diagnosis.FirstCopy, thisMember))
	}
	return nil
}

func checkLeader(knowsLeader bool) error {
	if !knowsLeader {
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

// checkPrimary is the health check by which a load balancer finds the site for clients.
func checkPrimary(r *site.Record) error {
	if r.Exists() && r.Role != site.Primary {
		return fmt.Errorf("the role of this site is %s", r.Role)
	}
	return nil
}
