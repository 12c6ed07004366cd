package standby

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.uber.org/zap"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/client/feed"
	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

const (
	// pollInterval is how often each member asks the other site. It is the precision of the lag.
	pollInterval = 500 * time.Millisecond
	// detailsInterval is how often such a poll of a standby includes the settings.
	detailsInterval = 10 * time.Second
	// newClusterAge is how long after its founding a cluster at the old site's addresses is taken
	// for that site without its disks. An older one may have clients of its own.
	newClusterAge = 5 * time.Minute
)

// contact is what this member has heard from the other site in the current tenure.
type contact struct {
	heard  time.Time
	role   site.Role // empty if the last poll got no answer
	err    error
	lag    feed.Lag
	limits *protocol.SiteLimits // nil until they are known
}

// poll is one request for the source's revision. All reads that wait for it began before it.
type poll struct {
	done     chan struct{} // closed when the other fields are set
	revision int64
	err      error
}

func newPoll() *poll { return &poll{done: make(chan struct{})} }

// monitor keeps contact with the other site for one tenure.
func (s *Site) monitor(ctx context.Context, _ tenure) {
	r := s.State.Site()
	if !r.IsWritable() {
		s.standbys.forget(clusterName(r.Other.Cluster))
	}

	switch {
	case r.Role == site.Standby && !r.Following.IsPaused:
		s.pollSource(ctx, r.Other.Endpoints)
	case r.Role == site.Primary && len(r.Other.Endpoints) > 0:
		s.guard(ctx, r)
	}
}

// keepAsking calls ask on the link l. If l is nil or fails, it looks for another one, which it returns.
func (s *Site) keepAsking(ctx context.Context, l *link, endpoints []string, ask asker) (*link, *position, error) {
	if l != nil {
		if p, err := ask(ctx, l); err == nil {
			return l, p, nil
		}
		l.close()
	}
	return s.connect(ctx, endpoints, ask)
}

// pollSource asks the source for its revision regularly, and whenever a read waits.
func (s *Site) pollSource(ctx context.Context, endpoints []string) {
	var l *link
	defer func() { l.close() }()

	var detailsAt time.Time
	for ctx.Err() == nil {
		s.mu.Lock()
		current := s.mu.nextPoll
		s.mu.nextPoll = newPoll()
		s.mu.Unlock()

		began := time.Now()
		// Only the details show a fence.
		wantsDetails := began.Sub(detailsAt) > detailsInterval || hasBegunSwitch(s.State.Site())
		q := question{Report: s.Page().Standby, WantsDetails: wantsDetails}
		var p *position
		l, p, current.err = s.keepAsking(ctx, l, endpoints, func(ctx context.Context, l *link) (*position, error) {
			return s.askSource(ctx, l, protocol.SitePosition, q)
		})
		if current.err == nil {
			current.revision = p.Revision
			if p.isFencedByOther(s.State.Site()) {
				current.err = errFencedByOther
			}
		}
		close(current.done)
		s.recordContact(ctx, p, began, current.err)

		if current.err != nil {
			deadline.Sleep(ctx, pauseAfter(current.err))
			continue
		}
		if q.WantsDetails {
			detailsAt = began
		}
		select {
		case <-ctx.Done():
		case <-s.asked:
		case <-time.After(pollInterval - time.Since(began)):
		}
	}
}

// hasBegunSwitch reports whether a standby may be the reason why its source accepts no writes.
func hasBegunSwitch(r *site.Record) bool {
	f := &r.Following
	return f.Claimed != 0 || f.IsSwitching || f.IsPaused || f.IsCanceled
}

// recordContact records the result of a poll. p is nil if the other site has not answered.
func (s *Site) recordContact(ctx context.Context, p *position, began time.Time, err error) {
	if ctx.Err() != nil {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()

	c := &s.mu.contact
	c.role, c.err = "", err
	if p == nil {
		return
	}
	c.heard, c.role = time.Now(), p.role()
	c.lag.AddSample(p.Revision, began)
	if p.Index != 0 {
		c.limits = &p.Limits
	}
}

// AwaitSource returns when this member has all writes that the source acknowledged before the call.
// The caller must have made a linearizable read of this cluster, which may have been primary.
func (s *Site) AwaitSource(ctx context.Context) error {
	limited, cancel := context.WithTimeout(ctx, s.RequestTimeout)
	defer cancel()

	for {
		r := s.State.Site()
		if err := r.CheckCurrent(); err != nil || r.IsWritable() {
			return err
		}

		err := s.awaitPoll(limited, r.Tenure)
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case s.State.Site().Tenure != r.Tenure: // the answer may be of another source
		case err == nil:
			return nil
		default:
			return status.Errorf(codes.Unavailable,
				"dolmen: this standby cannot confirm that it has all writes of %v; only serializable reads work: %s",
				r.Other, describe(err))
		}
	}
}

// awaitPoll waits for the next poll and for its revision, or for the end of a tenure.
func (s *Site) awaitPoll(ctx context.Context, tenure uint64) error {
	s.mu.Lock()
	next := s.mu.nextPoll
	s.mu.Unlock()
	chans.Wake(s.asked)

	for !chans.IsClosed(next.done) {
		r, changed := s.watchRecord()
		if r.Tenure != tenure {
			return site.ErrOutdated
		}
		select {
		case <-next.done:
		case <-changed:
		case <-ctx.Done():
			return errors.New("it does not answer")
		}
	}
	if next.err != nil {
		return next.err
	}

	hasEnded := func() bool { return s.revision() >= next.revision || s.State.Site().Tenure != tenure }
	if err := s.Reader.AwaitState(ctx, hasEnded); err != nil {
		return fmt.Errorf("%d revisions are still missing: %w", next.revision-s.revision(), err)
	}
	return nil
}

// guard watches the former source of this primary, and fences it if it accepts writes too.
func (s *Site) guard(ctx context.Context, own *site.Record) {
	var l *link
	defer func() { l.close() }()

	ask := askOldSite(own, func(ctx context.Context, l *link) (*position, error) {
		p, err := s.askDetails(ctx, l)
		if err == nil && p.Record.ID == own.ID {
			err = errors.New("the address now leads to this site")
		}
		return p, err
	})
	for isLogged := false; ctx.Err() == nil; {
		var p *position
		var err error
		l, p, err = s.keepAsking(ctx, l, own.Other.Endpoints, ask)
		if err == nil && defersToThirdSite(&p.Record, own.ID) {
			err = fmt.Errorf("the old site follows %v, which may accept writes too", p.Record.Other)
		} else if err == nil && p.role() == site.Primary {
			err = s.settleConflict(ctx, l, own, p)
		}
		if err == nil && p.role() == site.Standby {
			s.standbys.expect(own.Other, own.Since)
		}

		hasConflict := p != nil && err != nil
		if hasConflict && !isLogged && ctx.Err() == nil {
			s.Logger.Error("two sites accept writes; `dolmen status` says what to do", zap.Error(err))
		}
		isLogged = hasConflict
		s.recordContact(ctx, p, time.Now(), err)
		deadline.Sleep(ctx, max(pollInterval, pauseAfter(err)))
	}
}

// askOldSite makes ask fail for a cluster that only has the addresses of own's former source.
// Another cluster ID passes in two cases: a site of Dolmen may have been founded anew, and any old
// site may have been replaced by a standby of this one.
func askOldSite(own *site.Record, ask asker) asker {
	return func(ctx context.Context, l *link) (*position, error) {
		p, err := ask(ctx, l)
		if err != nil || p.Cluster == own.Other.Cluster {
			return p, err
		}
		if (p.isEtcd || own.Other.IsEtcd) && !isStandbyOf(&p.Record, own.ID) {
			return nil, fmt.Errorf("another cluster, %x, now has this address", p.Cluster)
		}
		return p, nil
	}
}

// askDetails returns the position of any cluster.
func (s *Site) askDetails(ctx context.Context, l *link) (*position, error) {
	return l.readPosition(ctx, protocol.SitePosition, question{From: s.address(), WantsDetails: true})
}

// settleConflict fences the older of two primaries, and updates p.
func (s *Site) settleConflict(ctx context.Context, l *link, own *site.Record, p *position) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()

	switch {
	case p.isEtcd:
		return errors.New("etcd is fenced only by `dolmen cluster fence`")
	case p.Cluster != own.Other.Cluster && p.IsNew && !p.Record.Exists():
		// The old site has lost its disks. The next tenure fences it.
		return s.update(ctx, tenure{number: own.Tenure}, anyRevision, adoptOldSite(p))
	case p.Cluster != own.Other.Cluster:
		return fmt.Errorf("another cluster, %x, now has the addresses of the old site; if it is unrelated, "+
			"run `dolmen cluster forget %x` instead of fencing it", p.Cluster, own.Other.Cluster)
	case p.Record.Epoch > own.Epoch && p.Record.Other.ID == own.ID:
		_, err := s.supersede(ctx, claim{
			From: own.Other, To: s.ClusterID, Epoch: p.Record.Epoch, Fork: p.Record.Fork, Revision: p.Revision,
		})
		return err
	}

	c := claim{From: s.address(), To: p.Cluster, Epoch: own.Epoch, Fork: own.Fork, Revision: s.revision()}
	return remote.CallSite(ctx, l, protocol.SiteSupersede, c, &p.Record)
}
