package server

import (
	"github.com/dolmen-io/dolmen/internal/api/httpapi"
	"github.com/dolmen-io/dolmen/internal/machine"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/rpc"
)

// maxExecutedCalls returns how many forwarded calls this member executes at once. That is enough
// for both kinds of calls of two members, and takes at most a quarter of a usual limit of open
// files.
func maxExecutedCalls() int { return 4 * member.ForwardingSlots(machine.OpenFileLimit()) }

// registerForwarding adds the routes at which this member executes the calls that others forward.
func (m *Member) registerForwarding(mux *httpapi.Mux) {
	peers.RegisterForwarding(mux.Handle, peers.ForwardingConfig{
		ClusterID:       m.id.Cluster,
		Logger:          m.lg,
		Progress:        m.progress,
		Execute:         m.frontend.executor.Execute,
		MaxMessageBytes: func() int { return rpc.MaxMessageBytes(m.settings.live.Load()) },
	})
}

// progress returns the progress of this member. The member executes forwarded calls only while it
// serves its own clients. isVerified says that the requesting member has a certificate of the
// cluster's CA.
func (m *Member) progress(isVerified bool) member.Progress {
	p := m.serving.forwarder.Progress()
	p.CanServe = p.CanServe && member.IsClosed(m.life.ready) && !member.IsClosed(m.requests.halted)
	if refusal := m.frontend.executor.Refusal(isVerified); p.CanServe && refusal != "" {
		p.CanServe, p.Refusal = false, refusal
	}
	return p
}

// forwardsToLeader reports whether a call that requires a leader reaches one through another
// member.
func (m *Member) forwardsToLeader() bool {
	return m.requests.role.KnowsLeader() && m.serving.forwarder.IsForwarding()
}
