package server

import (
	"sync/atomic"
	"time"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/server/start"
)

// peering has the connections of a member with others.
type peering struct {
	peers    member.Peers
	client   *peers.Client
	network  *network // nil in tests that have other peers
	resolver config.SRVResolver

	// lastJoinRequest is the time of the last join request from another machine, in Unix
	// nanoseconds. The join handler writes it, and mayVote reads it.
	lastJoinRequest atomic.Int64
}

// openPeering sets up the connections with the other members. opened has the raft log and the
// initial members with which the member starts.
//
// client accepts responses of any cluster. The result has a copy of it that accepts only those of
// this member's cluster.
func openPeering(
	r *replica, env environment, dialer *peers.Dialer, client *peers.Client, opened start.Result,
) (*peering, error) {
	if env.peers != nil { // a test replaces the network
		ignoreMismatch := func(string, string) {}
		client = client.InCluster(r.id.Cluster, ignoreMismatch)
		return &peering{peers: env.peers, client: client, resolver: env.resolver}, nil
	}

	// The network must refuse removed members from the start, even if the state has not applied
	// their removal yet.
	removed, err := start.CommittedRemovals(r.storage.eng, r.cfg.MaxLearners, r.id.Member, opened.Consensus)
	if err != nil {
		return nil, err
	}
	n, err := openNetwork(r, dialer, client, opened.InitialMembers, removed)
	if err != nil {
		return nil, err
	}
	return &peering{peers: n, client: n.Client, network: n, resolver: env.resolver}, nil
}

// linkedSince is peers.Transport.LinkedSince.
func (p *peering) linkedSince(id uint64) time.Time {
	if p.network == nil {
		return time.Time{}
	}
	return p.network.transport.LinkedSince(id)
}

// stopTransport ends the exchange of raft messages.
func (p *peering) stopTransport() {
	if p.network != nil {
		p.network.transport.Stop()
	}
}

// close closes the idle connections, and the engines of snapshots that were received but not
// installed. The transport and the server of the peer URLs must have stopped, so that no further
// snapshot arrives.
func (p *peering) close() error {
	if p.network == nil {
		return nil
	}
	defer p.network.CloseIdleConnections()
	return p.network.receiver.Stop()
}
