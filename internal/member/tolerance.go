package member

import (
	"slices"
	"strconv"

	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
)

// Standing says whether a cluster can rely on a member when another one fails. It travels in the
// member's Progress.
type Standing struct {
	// IsSound says that the member follows a leader and can store new data.
	IsSound bool `json:"sound"`

	// Connected has the other voters to which the member is connected.
	Connected []uint64 `json:"connected,omitempty"`
}

// standing returns the standing of this member.
func (f *Forwarder) standing(st *consensus.Status) *Standing {
	hasExpired := f.cfg.HasExpiredCertificate != nil && f.cfg.HasExpiredCertificate()
	s := &Standing{
		IsSound: st.Lead != 0 && !f.isTroubled(f.view.Load()) && !f.cfg.Disks.Usage().Low && !hasExpired &&
			!IsClosed(f.cfg.Stopping),
	}
	for _, id := range st.Voters {
		if id != st.ID && !f.cfg.Peers.ActiveSince(id).IsZero() {
			s.Connected = append(s.Connected, id)
		}
	}
	return s
}

// Voters returns the voters as the last round of Run has found them. isKnown is false before the
// first round, and if a voter runs etcd or an older version.
func (f *Forwarder) Voters() (voters diagnosis.Voters, isKnown bool) {
	st, answers := f.cfg.Consensus.Status(), f.answers.Load()
	if answers == nil {
		return diagnosis.Voters{Count: len(st.Voters)}, false
	}
	return judgeVoters(st.Voters, f.Progress(), *answers)
}

// judgeVoters is Forwarder.Voters for the progress of this member and the answers of the others. A
// voter without an answer is not sound.
func judgeVoters(ids []uint64, own Progress, answers map[uint64]Progress) (v diagnosis.Voters, isKnown bool) {
	name := func(id uint64) string { return strconv.FormatUint(id, 16) }
	connected := map[string][]string{}
	v.Count, isKnown = len(ids), true
	for _, id := range ids {
		p, hasAnswered := answers[id]
		if id == own.Member {
			p, hasAnswered = own, true
		}

		switch {
		case !hasAnswered:
		case p.Standing == nil:
			isKnown = false
		case p.Standing.IsSound && p.Member == id: // another member may answer at the same URL
			v.Sound = append(v.Sound, name(id))
			for _, other := range p.Standing.Connected {
				connected[name(id)] = append(connected[name(id)], name(other))
			}
		}
	}
	v.AreLinked = func(a, b string) bool { return slices.Contains(connected[a], b) && slices.Contains(connected[b], a) }
	return v, isKnown
}
