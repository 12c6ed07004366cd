package forwarding

import (
	"context"
	"slices"
	"strconv"
	"sync"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/member/datacheck"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/alarm"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// Standing says whether a cluster can rely on a member when another one fails. It travels in the
// member's Progress.
type Standing struct {
	// Connected has the other voters to which the member is connected, and could connect again.
	Connected []uint64 `json:"connected,omitempty"`

	// TLSEpoch is CertificateState.Epoch.
	TLSEpoch string `json:"tls_epoch,omitempty"`
}

// CertificateState says whether new connections with a member can be made.
type CertificateState struct {
	// HasExpired says that its certificate for clients or for members has expired.
	HasExpired bool
	// Epoch changes whenever the others must try a new handshake with the member.
	Epoch string
	// Refusals has the members to which TLS refuses a new connection, by ID.
	Refusals map[uint64]protocol.HandshakeFailure
}

// TLSEpochOf returns the TLSEpoch of another member in the last round of Run, "" if it has none.
func (f *Forwarder) TLSEpochOf(id uint64) string {
	if s := (*f.answers.Load())[id].Standing; s != nil {
		return s.TLSEpoch
	}
	return ""
}

// HasAnswered reports whether another member has answered in the last round of Run.
func (f *Forwarder) HasAnswered(id uint64) bool {
	_, found := (*f.answers.Load())[id]
	return found
}

// Faults returns the faults of this member that the parts in this package know of.
func (f *Forwarder) Faults() membership.Faults {
	st, disks := f.cfg.Consensus.Status(), f.cfg.Disks
	return f.replicatedFaults(st.ID) |
		membership.CertificateExpired.If(f.cfg.Certificates().HasExpired) |
		membership.FilesGone.If(disks.AreFilesGone()) |
		membership.Unwritable.If(disks.Obstacle() != nil) |
		membership.DiskFull.If(disks.IsHalted()) |
		membership.DiskLow.If(disks.Usage().Low) |
		membership.DiskStalled.If(st.DiskStalled) |
		membership.OtherData.If(f.cfg.IsOutvoted()) |
		f.cfg.Damage() |
		membership.Stopping.If(chans.IsClosed(f.cfg.Stopping) || chans.IsClosed(f.cfg.Halted)) |
		membership.NoLeader.If(st.Lead == 0) |
		membership.Lags.If(f.view.Load().lags) |
		membership.NoVote.If(st.IsLearner) |
		membership.OverQuota.If(st.IsLearner && st.Role().Can(membership.MayVote) && f.wouldRaiseAlarm()) |
		membership.LocalLogins.If(disks.AreWritesStoppedByLostFiles()) |
		membership.LeftBehind.If(disks.IsLeftBehind())
}

// wouldRaiseAlarm reports whether this member's quota would stop writes that the voters accept.
// While the alarm is raised they accept none, and a lost voter must still be replaceable.
func (f *Forwarder) wouldRaiseAlarm() bool {
	const smallestWrite = 1
	isFull := state.ExceedsQuota(f.cfg.State.ChargedBytes(), smallestWrite, f.cfg.Live.Load().QuotaBytes)
	return isFull && !f.cfg.State.Alarms().NoSpace
}

// replicatedFaults returns the faults of a member that the state shows.
func (f *Forwarder) replicatedFaults(id uint64) membership.Faults {
	v := f.cfg.State.AcquireView()
	defer v.Release()
	m, _ := v.Members.Member(id)
	return membership.OtherData.If(v.Alarms.IsRaised(id, alarm.Corrupt)) |
		membership.DisputedData.If(v.Alarms.IsRaised(datacheck.UnknownMember, alarm.Corrupt)) |
		membership.BeingReplaced.If(m.IsBeingReplaced())
}

// FaultsOf returns the faults of any member, as of the last round of Run. etcd states none,
// so it adds those that this member can derive.
func (f *Forwarder) FaultsOf(id uint64) membership.Faults {
	if id == f.cfg.MemberID {
		return f.Faults()
	}
	return f.faultsIn(id, (*f.answers.Load())[id])
}

// faultsIn returns the faults of another member, given its answer. p is zero if there is none.
func (f *Forwarder) faultsIn(id uint64, p Progress) membership.Faults {
	faults := f.replicatedFaults(id) | membership.DiskFull.If(f.cfg.Disks.IsFull(id))
	if p.Standing == nil || p.Member != id { // another member may answer at the same URL
		return faults | membership.Unchecked
	}
	return faults | p.Faults
}

// standing returns the standing of this member.
func (f *Forwarder) standing(st *consensus.Status) *Standing {
	certificates := f.cfg.Certificates()
	s := &Standing{TLSEpoch: certificates.Epoch}
	for _, id := range st.Voters {
		_, isRefused := certificates.Refusals[id]
		if id != st.ID && !isRefused && !f.cfg.Peers.ActiveSince(id).IsZero() {
			s.Connected = append(s.Connected, id)
		}
	}
	return s
}

// Voters returns the voters as the last round of Run has found them. isKnown is false before the
// first round, and if a voter runs etcd or an older version.
func (f *Forwarder) Voters() (v membership.Voters, isKnown bool) {
	const noFaults = 0
	return f.judgeVoters(*f.answers.Load(), noFaults)
}

// OthersTakeWrites asks the other voters now, and reports whether writes would go on without this
// member. A voter with damaged files counts, because it still works.
func (f *Forwarder) OthersTakeWrites(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, progressInterval)
	defer cancel()

	answers := map[uint64]Progress{}
	var mu sync.Mutex
	chans.Each(f.cfg.Roster.OtherVoters(), func(_ int, m membership.Member) {
		if p, err := f.cfg.AskProgress(ctx, m); err == nil {
			mu.Lock()
			defer mu.Unlock()
			answers[m.ID] = p
		}
	})

	voters, _ := f.judgeVoters(answers, membership.Damaged|membership.DamagedLog)
	return voters.TakesWritesWithout(nameVoter(f.cfg.MemberID))
}

// nameVoter returns the name of a voter in membership.Voters.
func nameVoter(id uint64) string { return strconv.FormatUint(id, 16) }

// judgeVoters is Voters for given answers. A voter is sound in spite of the tolerated faults.
func (f *Forwarder) judgeVoters(
	answers map[uint64]Progress, tolerated membership.Faults,
) (v membership.Voters, isKnown bool) {
	ids, own := f.cfg.Consensus.Status().Voters, f.Progress(f.Faults())
	connected := map[string][]string{}
	v.Count, isKnown = len(ids), answers != nil
	for _, id := range ids {
		p, hasAnswered := answers[id]
		if id == own.Member {
			p, hasAnswered = own, true
		}

		switch {
		case !hasAnswered:
		case p.Standing == nil:
			isKnown = false
		case (f.faultsIn(id, p) &^ tolerated).Allow(membership.CountsForQuorum):
			v.Sound = append(v.Sound, nameVoter(id))
			for _, other := range p.Standing.Connected {
				connected[nameVoter(id)] = append(connected[nameVoter(id)], nameVoter(other))
			}
		}
	}
	v.AreLinked = func(a, b string) bool { return slices.Contains(connected[a], b) && slices.Contains(connected[b], a) }
	return v, isKnown
}

// RecheckStart is FaultsOf, but asks a member again if it was starting in the last round of Run. A
// rolling restart stops the leader as soon as the previous member is ready.
func (f *Forwarder) RecheckStart(ctx context.Context, id uint64) membership.Faults {
	if faults := f.FaultsOf(id); faults&membership.Starting == 0 {
		return faults
	}
	return f.AskFaults(ctx, id)
}

// AskFaults is FaultsOf, but asks another member again. If that fails, its last answer counts.
func (f *Forwarder) AskFaults(ctx context.Context, id uint64) membership.Faults {
	faults := f.FaultsOf(id)
	if m, found := membership.Find(f.cfg.Roster.Contacts(), id); found {
		if p, err := f.cfg.AskProgress(ctx, m); err == nil {
			return f.faultsIn(id, p)
		}
	}
	return faults
}

// Roster returns the members as the forwarder knows them.
func (f *Forwarder) Roster() membership.Roster { return f.cfg.Roster }
