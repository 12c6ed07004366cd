package sitegate

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// errKnowsNoSites continues the name of a member.
var errKnowsNoSites = errors.New("runs etcd or a release of Dolmen without standbys; upgrade or remove it")

// Config configures a Gate.
type Config struct {
	Logger            *zap.Logger
	State             *state.State
	HeartbeatInterval time.Duration
	Roster            membership.Roster

	// Next sends the messages that pass the gate.
	Next consensus.Transport

	// AskProgram asks a member what it runs.
	AskProgram func(context.Context, membership.Member) (protocol.Program, error)
}

// Gate drops the messages with entries of a site until their receiver has confirmed that it knows
// sites. raft then sends them again.
type Gate struct {
	Config

	confirmed sync.Map      // the set of member IDs; their directories soon refuse other programs
	dropped   chan struct{} // wakes Run; capacity 1
}

// New returns a gate that no member has confirmed yet.
func New(c Config) *Gate { return &Gate{Config: c, dropped: make(chan struct{}, 1)} }

// Send implements consensus.Transport.
func (g *Gate) Send(msgs []*raftpb.Message) {
	if slices.ContainsFunc(msgs, g.mustDrop) {
		msgs = slices.DeleteFunc(slices.Clone(msgs), g.mustDrop)
		chans.Wake(g.dropped)
	}
	g.Next.Send(msgs)
}

func (g *Gate) mustDrop(m *raftpb.Message) bool {
	for _, e := range m.GetEntries() {
		if site.IsEntry(e.GetData()) && (m.GetType() == raftpb.MsgApp || m.GetType() == raftpb.MsgProp) {
			_, isConfirmed := g.confirmed.Load(m.GetTo())
			return !isConfirmed
		}
	}
	return false
}

// Run asks the unconfirmed members whenever a message was dropped.
func (g *Gate) Run(ctx context.Context) error {
	logged := ""
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-g.dropped:
		}

		pause := g.HeartbeatInterval
		if err := g.CheckMembers(ctx); err != nil {
			pause = time.Second
			if err.Error() != logged {
				logged = err.Error()
				g.Logger.Warn("a member gets no more changes, because this cluster is one of two sites", zap.Error(err))
			}
		}
		deadline.Sleep(ctx, pause)
	}
}

// CheckMembers returns an error if a member answers that it knows no sites. A silent member is no
// obstacle, because an old site must be fenced even if it has lost members.
func (g *Gate) CheckMembers(ctx context.Context) error {
	others := g.Roster.Others()
	errs := make([]error, len(others))
	chans.Each(others, func(i int, m membership.Member) {
		if _, isConfirmed := g.confirmed.Load(m.ID); isConfirmed && g.State.Site().Exists() {
			return
		}
		if err := g.Confirm(ctx, m); errors.Is(err, errKnowsNoSites) {
			errs[i] = err
		}
	})
	return errors.Join(errs...)
}

// Confirm asks a member, and returns nil if it knows sites.
func (g *Gate) Confirm(ctx context.Context, m membership.Member) error {
	program, err := g.AskProgram(ctx, m)
	if err == nil && !program.IsDolmen() {
		err = fmt.Errorf("member %s %w", m.Label(), errKnowsNoSites)
	}
	if err != nil {
		g.confirmed.Delete(m.ID)
		return err
	}
	g.confirmed.Store(m.ID, true)
	return nil
}
