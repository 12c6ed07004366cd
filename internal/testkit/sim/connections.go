package sim

import (
	"slices"
	"time"

	"go.etcd.io/etcd/server/v3/etcdserver/api/rafthttp"

	"github.com/dolmen-io/dolmen/internal/member/diskspace"
	"github.com/dolmen-io/dolmen/internal/peers"
)

// connection is the knowledge of a member's transport about another member. Streams and requests
// are simulated, and peers.Presence judges them as in a real member.
type connection struct {
	presence        peers.Presence
	succeedingSince time.Time     // rafthttp's verdict; zero after a failed request
	heard           time.Duration // when the stream last had a heartbeat
}

// reaches reports whether messages really pass between the member and another one. The member's own
// opinion is isConnected.
func (m *simMember) reaches(id uint64) bool {
	w := m.world
	other := w.memberByID(id)
	return other != nil && other.up && w.net.cut[link{m.id, id}] == 0 && w.net.cut[link{id, m.id}] == 0
}

// updateStreams opens a stream from each member that is reachable. A stream ends with the other
// member's process, or after the read timeout if the network is cut.
func (m *simMember) updateStreams() {
	w := m.world
	for _, other := range w.members {
		c := m.connections[other.id]
		if c == nil {
			c = &connection{}
			m.connections[other.id] = c
		}

		switch {
		case m.reaches(other.id):
			c.heard = w.now
			if !c.presence.HasStream() {
				c.presence.OpenStream(m.now())
				c.succeedingSince = m.now()
			}
		case !other.up || w.now-c.heard >= rafthttp.DefaultConnReadTimeout:
			c.succeedingSince = time.Time{}
			if c.presence.HasStream() {
				c.presence.CloseStream()
			}
		}
	}
}

// recordRequest records the outcome of a request that has carried a snapshot to another member.
func (m *simMember) recordRequest(to uint64, failed bool) {
	switch c := m.connections[to]; {
	case c == nil: // the process has ended, or the seed fills no disks
	case failed:
		c.succeedingSince = time.Time{}
	case c.succeedingSince.IsZero():
		c.succeedingSince = m.now()
	}
}

// isConnected reports whether the member counts another one as connected.
func (m *simMember) isConnected(id uint64) bool {
	c := m.connections[id]
	switch {
	case c == nil:
		return false
	case m.world.options.bugs.trustRequests:
		return !c.succeedingSince.IsZero()
	}
	return !c.presence.ConnectedSince(c.succeedingSince).IsZero()
}

// checkFullVoters checks that the member counts each voter as full that it reaches and that has
// reported a full disk. Otherwise a leader that such voters block would never step down.
func (m *simMember) checkFullVoters(voters []uint64) {
	for _, id := range voters {
		isFull := id != m.id && m.disks.levels.Of(id, m.now()) == diskspace.DiskFull
		if isFull && m.reaches(id) && !slices.Contains(m.disks.decision.FullMembers, id) {
			m.world.reportViolation("connected", "%s overlooks the full disk of %x, which it reaches", m.name, id)
		}
	}
}
