package sim

import (
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/membershippb"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/server/start"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// startLoss plans the loss of all members but one, in the seeds that have it.
func (w *world) startLoss() {
	if w.scenario.forces {
		w.afterFunc(w.randomDuration(8*time.Second, 25*time.Second), w.planLoss)
	}
}

// planLoss has all members but one lost now, or after some seconds in which clients ask for little.
func (w *world) planLoss() {
	if w.chance(50) {
		w.loseMost()
		return
	}
	idle := w.randomDuration(time.Second, 6*time.Second)
	w.quietUntil = max(w.quietUntil, w.now+idle)
	w.afterFunc(idle, w.loseMost)
}

// loseMost has all members but one lost, unless that would lose a write.
func (w *world) loseMost() {
	if w.quiescing {
		return
	}
	able := w.recoverableMembers()
	if len(able) == 0 {
		w.afterFunc(time.Second, w.loseMost)
		return
	}
	w.loseOthers(pick(w, able))
}

// loseOthers ends all members but m for good. It starts with --force-new-cluster the next time, and
// the operator adds members to it again.
func (w *world) loseOthers(m *simMember) {
	w.tracef("all members are lost but %s", m.name)
	for _, other := range w.presentMembers() {
		if other == m {
			continue
		}
		if other.up {
			other.endLife()
		}
		other.gone = true
		w.freed = append(w.freed, other.who)
	}
	atOnce := m.id == w.leaving || w.chance(60)
	w.era++
	w.operating, w.leaving = false, 0
	w.operatorAfterFunc(w.randomDuration(3*time.Second, 10*time.Second), w.replaceMember)
	m.force = true
	m.who.IsLearner = false // a read replica becomes a voter too
	switch away := w.randomDuration(50*time.Millisecond, 3*time.Second); {
	case !m.up: // it starts anyway
	case atOnce:
		m.crash = &plannedCrash{power: w.chance(70), downtime: away}
		m.crashNow()
	case w.chance(50):
		m.stop(away)
	default:
		m.crashSoon(away)
	}
}

// forceLast makes the last of two members the only one if it has crashed before it applied the
// removal of the other one, which gives no vote to a shorter log than its own. etcd has the same
// case.
func (w *world) forceLast(removed *simMember) {
	if w.leaving != removed.id {
		return
	}
	able := w.recoverableMembers()
	if removed.up && removed.membershipHas(func(v *membership.View) bool { return v.Removed(removed.id) }) &&
		len(able) == 1 {
		w.loseOthers(able[0])
		return
	}
	w.operatorAfterFunc(10*time.Second, func() { w.forceLast(removed) })
}

// recoverableMembers returns the members that may be made the only one without any loss: their logs
// have every entry that any member has applied, so every write that was acknowledged. A member that
// was removed cannot come back.
func (w *world) recoverableMembers() (able []*simMember) {
	last, term := w.log.LastApplied()
	if last == 0 {
		return nil
	}
	for _, m := range w.presentMembers() {
		switch {
		case !w.memberLogs.HasEntry(m.id, last, term):
		case w.log.IsRemoved(m.id):
		case m.id == w.leaving && (!m.up || m.node.Status().Commit > last): // its removal may be committed
		default:
			able = append(able, m)
		}
	}
	return able
}

// followForce makes the member the only one if it is told to and has not done so before, as
// internal/server does.
func (m *simMember) followForce(c consensus.Config) (consensus.Config, error) {
	w, dir := m.world, datadir.MemberDir(dataDir)
	record, err := datadir.ReadForceRecord(m.volume, dir)
	if err != nil {
		return c, err
	}
	if record == datadir.ForceFollowed && w.chance(50) {
		m.force = false
	}
	switch {
	case !m.force && record.Interrupted():
		return c, fmt.Errorf("%s is to run without force, which was interrupted", m.name)
	case !m.force && record != "":
		return c, datadir.RemoveForceRecord(m.volume, dir)
	case !m.force || record == datadir.ForceFollowed:
		return c, nil
	}
	if record == datadir.ForceBegun {
		w.result.Interrupted++
	}
	if w.options.bugs.forceKnown {
		c.Entries = knownCommitted(c)
	}
	c, err = start.MakeSoleMember(start.Options{
		Logger:      zap.NewNop(),
		ClusterID:   clusterID,
		MemberID:    m.id,
		PeerURLs:    m.who.PeerURLs,
		Engine:      m.eng,
		MaxLearners: maxLearners,
		BeforeWrite: func() error { return datadir.ForceBegun.Write(m.volume, dir) },
	}, c)
	if err != nil {
		return c, err
	}
	if err := datadir.ForceFollowed.Write(m.volume, dir); err != nil {
		return c, err
	}
	w.result.Forced++
	w.tracef("%s is the only member, in term %d with a log up to %d", m.name, c.HardState.GetTerm(),
		consensus.LastIndex(c.Entries))
	w.log.RecordForced(c.HardState.GetTerm())
	return c, nil
}

// knownCommitted returns the entries of a log that its member knows to be committed.
func knownCommitted(c consensus.Config) []*raftpb.Entry {
	commit, n := max(c.HardState.GetCommit(), c.Applied), 0
	for n < len(c.Entries) && c.Entries[n].GetIndex() <= commit {
		n++
	}
	return c.Entries[:n:n]
}

// askInterval is how often a member without data asks the others, and publishInterval how often a
// member tries to publish its URLs.
const askInterval, publishInterval = 100 * time.Millisecond, 500 * time.Millisecond

// settledAfter is how many entries after a change of the membership all members know durably that
// it was committed. After a crash, one that does not may wait for the vote of a removed member. If
// another one has lost its data by then, no leader can be elected.
const settledAfter = 50

// loseData isolates a minority of the members for a while. Then all members crash, and one that was
// not isolated loses its data. It starts under its old ID, perhaps before those that have the last
// writes, and the operator removes or replaces it.
func (w *world) loseData() {
	all := w.presentPartners()
	switch {
	case w.quiescing:
		w.operating = false
		return
	case slices.ContainsFunc(all, func(m *simMember) bool {
		return !m.up || !m.hasPublished() || m.state.Applied().Index < w.changedAt+settledAfter
	}):
		w.operatorAfterFunc(time.Second, w.loseData)
		return
	}
	w.rng.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	victim, behind, lag := all[0], all[1:(len(all)+1)/2], w.randomDuration(500*time.Millisecond, 3*time.Second)
	for _, m := range behind {
		w.tracef("%s is alone until %v", m.name, w.now+lag)
		w.isolateMember(m, lag)
	}
	w.operatorAfterFunc(lag, func() {
		w.crashAll()
		w.tracef("%s loses its data", victim.name)
		w.result.Wiped++
		victim.wiped = true
		victim.volume = w.newVolume()
		w.log.ForgetMember(victim.id)
		w.memberLogs.ForgetMember(victim.id)
		end := func() { w.endChange(time.Second, 5*time.Second) }
		if w.chance(50) {
			w.repair.begin(victim)
			w.replaceLost(victim, w.newIdentity(true), end)
			return
		}
		w.dismissMember(victim, end)
	})
}

// firstRun is the first run of a member that has begun without data, as bootstrap.FirstRun has it.
type firstRun struct {
	member    *simMember
	said      membership.Confirmations
	confirmed *consensus.ConfirmedPeers
}

// recordFirstRun records that the member begins without data.
func (m *simMember) recordFirstRun() error {
	w := m.world
	if !w.scenario.loses || w.options.bugs.trustSilence && !slices.ContainsFunc(w.members, (*simMember).knowsMembers) {
		return nil
	}
	return datadir.FirstRun{Members: []membership.Member{m.who}}.Write(m.volume, datadir.MemberDir(dataDir))
}

// resumeFirstRun begins the first run, also again after a restart. The member exchanges no messages
// with others until they have said that it never ran.
func (m *simMember) resumeFirstRun(cfg *consensus.Config) error {
	if !m.world.scenario.loses {
		return nil
	}
	committed := max(cfg.HardState.GetCommit(), cfg.Applied)
	if cfg.HardState == nil {
		committed = uint64(len(cfg.Bootstrap))
	}
	m.logged = state.ReadLoggedMembers(committed, cfg.Entries)
	m.afterFunc(publishInterval, m.publish)
	record, err := datadir.ReadFirstRun(m.volume, datadir.MemberDir(dataDir))
	if err != nil || len(record.Members) == 0 {
		return err
	}
	m.firstRun = &firstRun{member: m, confirmed: &consensus.ConfirmedPeers{}}
	cfg.ConfirmedPeers = m.firstRun.confirmed
	m.afterFunc(0, m.firstRun.askOthers)
	return nil
}

// askOthers asks the other members whether this one has run before, again and again until the end
// of the first run.
func (f *firstRun) askOthers() {
	m, w := f.member, f.member.world
	if m.firstRun != f {
		return
	}
	m.afterFunc(askInterval, f.askOthers)
	for _, other := range w.presentMembers() {
		if other == m || w.net.isLost(m.id, other.id) {
			continue
		}
		w.afterFunc(w.net.messageDelay(), func() {
			other.afterFunc(0, func() {
				if members, known := other.listMembers(); known && !w.net.isLost(other.id, m.id) {
					m.afterFunc(w.net.messageDelay(), func() { f.recordAnswer(other.id, members) })
				}
			})
		})
	}
}

// listMembers returns the members as this one tells them to others. known is false while it has not
// applied its log.
func (m *simMember) listMembers() (members []membership.Member, known bool) {
	v := m.state.AcquireView()
	defer v.Release()
	members, known = m.logged.Members(v)
	if m.firstRun != nil {
		members = membership.CompleteRuns(members, m.firstRun.said.Ran())
	}
	return members, known
}

func (m *simMember) knowsMembers() bool {
	if !m.up {
		return false
	}
	_, known := m.listMembers()
	return known
}

// recordAnswer records what another member says. A member that does not know this one yet is asked
// again.
func (f *firstRun) recordAnswer(from uint64, members []membership.Member) {
	at := slices.IndexFunc(members, func(o membership.Member) bool { return o.ID == f.member.id })
	switch {
	case f.member.firstRun != f || at < 0:
	case members[at].HasRun():
		f.member.refuseStart()
	default:
		for _, id := range f.said.Add(from, members) {
			f.confirmed.Add(id)
		}
	}
}

// refuseStart ends a member for good that has run before and has no data.
func (m *simMember) refuseStart() {
	if !m.wiped {
		m.world.reportViolation("start", "%s is told that it has lost its data, and it has not", m.name)
		return
	}
	m.world.tracef("%s stops, because it has run before", m.name)
	m.endLife()
	m.gone = true
}

// publish ends the first run once the member can read from the cluster, and then publishes the
// member's URLs, which show that it has run.
func (m *simMember) publish() {
	if m.firstRun == nil && m.hasPublished() {
		return
	}
	m.afterFunc(publishInterval, m.publish)
	if !m.membershipHas(func(v *membership.View) bool { _, known := v.Member(m.id); return known }) {
		return
	}
	m.awaitReadIndex(true, func(err error) {
		if err == nil {
			m.afterFunc(0, m.endFirstRun)
		}
	})
}

func (m *simMember) endFirstRun() {
	if f := m.firstRun; f != nil {
		if m.hasPublished() {
			m.refuseStart()
			return
		}
		if err := datadir.RemoveFirstRun(m.volume, datadir.MemberDir(dataDir)); err != nil {
			m.reportFailure("end its first run", err)
			return
		}
		f.confirmed.AddEveryone()
		m.firstRun = nil
	}
	m.propose(&pb.InternalRaftRequest{ClusterMemberAttrSet: &membershippb.ClusterMemberAttrSetRequest{
		Member_ID: m.id, MemberAttributes: &membershippb.Attributes{Name: m.name, ClientUrls: m.who.PeerURLs},
	}}, func(request.Result, error) {})
}

// hasPublished reports whether this member knows that it has published its URLs.
func (m *simMember) hasPublished() bool {
	return m.membershipHas(func(v *membership.View) bool {
		self, _ := v.Member(m.id)
		return self.HasRun()
	})
}
