package server

import (
	"context"

	"github.com/dolmen-io/dolmen/internal/api/etcdapi"
	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/config/limit"
	"github.com/dolmen-io/dolmen/internal/member/forwarding"
	"github.com/dolmen-io/dolmen/internal/member/operations"
	"github.com/dolmen-io/dolmen/internal/member/prefixes"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/server/listeners"
	"github.com/dolmen-io/dolmen/internal/server/settingscheck"
	"github.com/dolmen-io/dolmen/internal/snapshots"
	"github.com/dolmen-io/dolmen/internal/watch"
)

// serving has the parts behind the services for clients. They hold nothing that must be closed, and
// their goroutines end with the other background parts.
type serving struct {
	responseBudget *request.Budget
	intake         *request.Intake
	hub            *watch.Hub
	backups        *snapshots.Backup
	clients        *limit.Clients
	leaseOwners    *etcdapi.LeaseOwners
	prefixes       *prefixes.Tracker
	operator       *operations.Operator

	// forwarder forwards the calls of clients while this member cannot serve them.
	forwarder *forwarding.Forwarder

	// handshakes finds the members to which no new connection can be made.
	handshakes *peers.Handshakes

	// stopping is closed when the member begins to stop.
	stopping <-chan struct{}
}

// newServing creates the parts for clients. It starts no goroutines.
func newServing(
	r *localCopy, q *requests, n *network, ports *listeners.Set, settingsCheck *settingscheck.Checker,
	stopping <-chan struct{},
) *serving {
	budget := request.NewBudget(r.settings.memory.Responses)
	handshakes := peers.NewHandshakes(ports.PeerDialer)
	forwarder := forwarding.New(forwarding.Config{
		Config:      q.config,
		Stopping:    stopping,
		Roster:      n.roster,
		Slots:       forwarding.Slots(machine.OpenFileLimit()),
		AskProgress: n.Progress,
		Send:        n.Forward,
		IsOutvoted:  r.isOutvoted.Load,
		Damage:      r.findDamage,

		Certificates: func() forwarding.CertificateState {
			return forwarding.CertificateState{
				HasExpired: ports.PeerTLS.HasExpired() || ports.ClientTLS.HasExpired(),
				Epoch:      handshakes.Epoch(),
				Refusals:   handshakes.Refusals(),
			}
		},
	})
	return &serving{
		handshakes:     handshakes,
		responseBudget: budget,
		intake:         request.NewIntake(r.settings.memory),
		stopping:       stopping,
		hub: watch.New(r.storage.state, watch.Options{
			QueueBytes:       int(r.cfg.WatchQueueBytes),
			ProgressInterval: r.cfg.WatchProgressNotifyInterval,
			Budget:           budget,
		}),
		backups:     snapshots.NewBackup(r.snapshotSource(), stopping),
		clients:     &limit.Clients{},
		leaseOwners: etcdapi.NewLeaseOwners(r.storage.state, r.settings.requestTimeout),
		prefixes:    prefixes.NewTracker(q.config),
		operator: &operations.Operator{
			Config:            q.config,
			Role:              q.role,
			Proposer:          q.proposer,
			Reader:            q.reader,
			HeartbeatInterval: r.cfg.HeartbeatInterval,
			Defragmenter:      r.storage.defragmenter,
			Turn:              operations.NewTurn(),
			Forwarder:         forwarder,
			AskLearnerTerms:   settingsCheck.AskLearnerTerms,
		},
		forwarder: forwarder,
	}
}

// settleWrites frees the room of limited writes whose outcome is unknown, until ctx ends.
func (s *serving) settleWrites(ctx context.Context) error {
	return s.prefixes.RunSettler(ctx, s.operator.Proposer.ProposeBarrier)
}

// endSlowResponses ends responses that clients read too slowly, if other requests wait for memory.
func (s *serving) endSlowResponses(ctx context.Context) error {
	s.responseBudget.Run(ctx, s.operator.Logger)
	return nil
}
