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

	// Connected has the other voters to which the member is connected, and could connect again.
	Connected []uint64 `json:"connected,omitempty"`

	// TLSEpoch is CertificateState.Epoch. Older versions send none.
	TLSEpoch string `json:"tls_epoch,omitempty"`
}

// CertificateState says whether new connections with a member can be made.
type CertificateState struct {
	// HasExpired says that its certificate for clients or for members has expired.
	HasExpired bool
	// Epoch changes whenever the others must try a new handshake with the member.
	Epoch string
	// Refusals has the members to which TLS refuses a new connection, by ID.
	Refusals map[uint64]diagnosis.HandshakeFailure
}

// TLSEpochOf returns the TLSEpoch of another member in the last round of Run, "" if it has none.
func (f *Forwarder) TLSEpochOf(id uint64) string {
	if answers := f.answers.Load(); answers != nil && (*answers)[id].Standing != nil {
		return (*answers)[id].Standing.TLSEpoch
	}
	return ""
}

// standing returns the standing of this member.
func (f *Forwarder) standing(st *consensus.Status) *Standing {
	var certificates CertificateState
	if f.cfg.Certificates != nil {
		certificates = f.cfg.Certificates()
	}
	s := &Standing{
		IsSound: st.Lead != 0 && !f.isTroubled(f.view.Load()) && !f.cfg.Disks.Usage().Low &&
			!certificates.HasExpired && !IsClosed(f.cfg.Stopping),
		TLSEpoch: certificates.Epoch,
	}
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
