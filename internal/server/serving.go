package server

import (
	"github.com/dolmen-io/dolmen/internal/api/etcdapi"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/config/limit"
	"github.com/dolmen-io/dolmen/internal/machine"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/member/prefixes"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/snapshots"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/watch"
)

// serving has the parts behind the services for clients. They hold nothing that must be closed, and
// their goroutines end with the other background parts.
type serving struct {
	responseBudget *request.Budget
	hub            *watch.Hub
	backups        *snapshots.Backup
	clients        *limit.Clients
	leaseOwners    *etcdapi.LeaseOwners
	prefixes       *prefixes.Tracker
	operator       *member.Operator

	// forwarder forwards the calls of clients while this member cannot serve them.
	forwarder *member.Forwarder

	// stopping is closed when the member begins to stop.
	stopping <-chan struct{}
}

// servingConfig has the arguments of newServing.
type servingConfig struct {
	cfg      *config.Config
	settings *settings
	storage  *storageParts
	peering  *peering
	requests *requests

	snapshots    snapshots.Source
	otherMembers func() []membership.Member
	stopping     <-chan struct{}
}

// newServing creates the parts for clients. It starts no goroutines.
func newServing(c servingConfig) *serving {
	budget := request.NewBudget(c.settings.memory.Responses)
	return &serving{
		responseBudget: budget,
		stopping:       c.stopping,
		hub: watch.New(c.storage.state, watch.Options{
			QueueBytes:       int(c.cfg.WatchQueueBytes),
			ProgressInterval: c.cfg.WatchProgressNotifyInterval,
			Budget:           budget,
		}),
		backups:     snapshots.NewBackup(c.snapshots, c.stopping),
		clients:     &limit.Clients{},
		leaseOwners: etcdapi.NewLeaseOwners(c.storage.state, c.settings.requestTimeout),
		prefixes:    prefixes.NewTracker(c.requests.config),
		operator: &member.Operator{
			Config:            c.requests.config,
			Role:              c.requests.role,
			Proposer:          c.requests.proposer,
			Reader:            c.requests.reader,
			HeartbeatInterval: c.cfg.HeartbeatInterval,
			Defragmenter:      c.storage.defragmenter,
		},
		forwarder: member.NewForwarder(member.ForwarderConfig{
			Config:       c.requests.config,
			Stopping:     c.stopping,
			OtherMembers: c.otherMembers,
			Slots:        member.ForwardingSlots(machine.OpenFileLimit()),
			AskProgress:  c.peering.client.Progress,
			Send:         c.peering.client.Forward,
		}),
	}
}
