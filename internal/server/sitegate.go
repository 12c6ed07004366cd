package server

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// errKnowsNoSites continues the name of a member.
var errKnowsNoSites = errors.New("runs etcd or a release of Dolmen without standbys; upgrade or remove it")

// siteGate keeps the log entries of a site from members that would crash on them. It drops such
// messages until their receiver has confirmed that it knows sites. raft then sends them again.
type siteGate struct {
	*replica
	next       consensus.Transport
	knowsSites func(context.Context, membership.Member) (bool, error)

	confirmed sync.Map      // the set of member IDs; their directories soon refuse other programs
	dropped   chan struct{} // wakes run; capacity 1
}

func newSiteGate(
	r *replica, next consensus.Transport, knowsSites func(context.Context, membership.Member) (bool, error),
) *siteGate {
	return &siteGate{replica: r, next: next, knowsSites: knowsSites, dropped: make(chan struct{}, 1)}
}

// Send implements consensus.Transport.
func (g *siteGate) Send(msgs []*raftpb.Message) {
	if slices.ContainsFunc(msgs, g.mustDrop) {
		msgs = slices.DeleteFunc(slices.Clone(msgs), g.mustDrop)
		member.Wake(g.dropped)
	}
	g.next.Send(msgs)
}

func (g *siteGate) mustDrop(m *raftpb.Message) bool {
	for _, e := range m.GetEntries() {
		if site.IsEntry(e.GetData()) && (m.GetType() == raftpb.MsgApp || m.GetType() == raftpb.MsgProp) {
			_, isConfirmed := g.confirmed.Load(m.GetTo())
			return !isConfirmed
		}
	}
	return false
}

// run asks the unconfirmed members whenever a message was dropped.
func (g *siteGate) run(ctx context.Context) error {
	logged := ""
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-g.dropped:
		}

		pause := g.cfg.HeartbeatInterval
		if err := g.checkMembers(ctx); err != nil {
			pause = time.Second
			if err.Error() != logged {
				logged = err.Error()
				g.lg.Warn("a member gets no more changes, because this cluster is one of two sites", zap.Error(err))
			}
		}
		deadline.Sleep(ctx, pause)
	}
}

// checkMembers returns an error if a member answers that it knows no sites. A silent member is no
// obstacle, because an old site must be fenced even if it has lost members.
func (g *siteGate) checkMembers(ctx context.Context) error {
	others := g.otherMembers()
	errs := make([]error, len(others))
	var asking sync.WaitGroup
	for i, m := range others {
		if _, isConfirmed := g.confirmed.Load(m.ID); isConfirmed && g.storage.state.Site().Exists() {
			continue
		}
		asking.Go(func() {
			if err := g.confirm(ctx, m); errors.Is(err, errKnowsNoSites) {
				errs[i] = err
			}
		})
	}
	asking.Wait()
	return errors.Join(errs...)
}

// confirm asks a member, and returns nil if it knows sites.
func (g *siteGate) confirm(ctx context.Context, m membership.Member) error {
	knows, err := g.knowsSites(ctx, m)
	if err == nil && !knows {
		err = fmt.Errorf("member %s %w", m.Label(), errKnowsNoSites)
	}
	if err != nil {
		g.confirmed.Delete(m.ID)
		return err
	}
	g.confirmed.Store(m.ID, true)
	return nil
}
