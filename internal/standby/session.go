package standby

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/api/etcdapi"
	"github.com/dolmen-io/dolmen/internal/deadline"
	"github.com/dolmen-io/dolmen/internal/mirror/feed"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

const (
	// upkeepInterval is how often the leader copies leases, users and compactions.
	upkeepInterval = time.Second
	// markInterval is how often the leader records the position of the source.
	markInterval = 10 * time.Second
	// watchTimeout is how long the watch may be silent while the source is ahead. It grows with
	// the watch's term.
	watchTimeout = 20 * time.Second
	// warnInterval is the least time between two warnings of a leader that cannot follow.
	warnInterval = 30 * time.Second

	// leaderHandicap lets a follower of etcd answer first, so that the leader is spared the reads.
	leaderHandicap = 500 * time.Millisecond
	// maxFinalRounds ends a switch from an etcd that keeps deleting keys behind its fence.
	maxFinalRounds = 3
)

var (
	// errNeedsCopy says that the source continues the history, but its watch cannot deliver it.
	errNeedsCopy = errors.New("only a new copy has the missing changes")
	// errNotTaken says that the source has not yet taken the role that this site has yielded.
	errNotTaken = errors.New("the other site has not completed the switch yet")
)

// leader has what the leader of a standby keeps from one session to the next.
type leader struct {
	*Site
	tenure tenure

	needsCopy bool
	watchTerm feed.Term
	downloads downloads
	// tooLarge is the last backlog that was too large for etcd's watch.
	tooLarge backlogSize
	// nextComparison and compareFrom belong to compareRegularly.
	nextComparison time.Time
	compareFrom    string
}

// session copies the changes of one member of the source, until anything fails.
type session struct {
	*leader
	// data carries the watch and snapshots. control stays responsive while data fills the line.
	control, data *link
	// watchHeard is when the watch last responded or had nothing to send, in Unix nanoseconds.
	watchHeard atomic.Int64
	// gauge and backlogLimit are set only if the source is etcd.
	gauge        *gauge
	backlogLimit int64
}

// lead does the work of the site's leader for one tenure.
func (s *Site) lead(ctx context.Context, t tenure) {
	defer s.reportWork(func(w *work) { *w = work{} })
	l := &leader{Site: s, tenure: t}

	var warned time.Time
	for s.catchUp(ctx) {
		var err error
		switch r := s.State.Site(); {
		case s.flag() != "" && s.flag() != r.Flag && len(r.Other.Endpoints) > 0:
			err = l.change(ctx, func(r *site.Record) {
				r.Flag, r.Other.Endpoints = s.flag(), s.Flags.Standby.Endpoints()
				r.Tenure++
			})
		case r.Role != site.Standby || r.Following.Stopped != "":
			return
		default:
			err = l.runSession(ctx)
		}
		if err == nil || ctx.Err() != nil {
			continue
		}

		s.reportWork(func(w *work) { w.err = err })
		if time.Since(warned) > warnInterval && !isOneOf(err, errNotTaken, errNeedsCopy, site.ErrOutdated) {
			warned = time.Now()
			s.Logger.Warn("this standby cannot follow its source", zap.String("error", describe(err)))
		}
		l.recordFailure(ctx, err)
		deadline.Sleep(ctx, pauseAfter(err))
	}
}

// recordFailure draws the consequences of a failed session. If that fails too, the next session runs
// into the same error.
func (l *leader) recordFailure(ctx context.Context, err error) {
	following := l.State.Site().Following
	end, hasParted := errors.AsType[*partedError](err)
	switch {
	case following.IsEmpty: // there is no data to protect
	case hasParted:
		_ = l.change(ctx, func(r *site.Record) {
			r.Following.Stopped, r.Following.IsSwitching, r.Fork = end.reason, false, end.fork
			r.Tenure++
		})
	case errors.Is(err, errNeedsCopy):
		l.needsCopy = true
	case isLoginError(err): // the users of the source may have changed
		_ = l.setRootOnly(ctx, true)
	}
}

func (l *leader) change(ctx context.Context, change func(*site.Record)) error {
	return l.update(ctx, l.tenure, anyRevision, change)
}

// commit commits entries with data of the source.
func (l *leader) commit(ctx context.Context, entries ...site.Entry) error {
	for i := range entries {
		entries[i].Guard = l.tenure.number
		if kind := entries[i].Kind; (kind == site.Changes || kind == site.Chunk) && l.Disks.RefusesData() {
			return errors.New("the disks of the standby are nearly full")
		}
	}
	return l.Proposer.CommitSiteEntries(ctx, l.tenure.term, entries...)
}

// runSession connects to the source, and either fetches a copy or follows.
func (l *leader) runSession(ctx context.Context) (err error) {
	s := &session{leader: l}
	var p *position
	endpoints := l.State.Site().Other.Endpoints
	s.control, p, err = l.connect(ctx, endpoints, func(ctx context.Context, to *link) (*position, error) {
		p, err := l.askSource(ctx, to, etcdapi.SiteAttach, question{WantsDetails: true})
		if err == nil && p.isEtcdLeader && len(endpoints) > 1 {
			deadline.Sleep(ctx, leaderHandicap)
		}
		return p, err
	})
	if err != nil {
		return err
	}
	defer s.control.close()
	if hasYielded(l.State.Site(), &p.Record) {
		return errNotTaken
	}

	// Behind a load balancer, the second connection may lead to another member or cluster.
	if s.data, err = newLink(ctx, l.Flags, s.control.endpoint); err != nil {
		return err
	}
	defer s.data.close()
	s.data.token.Store(s.control.token.Load())
	s.data.isEtcd.Store(p.isEtcd)
	if _, err := s.ask(ctx, s.data, question{}); err != nil {
		return err
	}

	if p.isEtcd {
		stop, err := s.startGauge(ctx)
		if err != nil {
			return err
		}
		defer stop()
	}
	if l.needsCopy || l.State.Site().Following.NeedsCopy {
		return s.fetchCopy(ctx, p)
	}
	switch fits, err := s.admitBacklog(ctx); {
	case err != nil:
		return err
	case !fits:
		return s.fetchCopy(ctx, p)
	}

	l.Logger.Info("following the source", zap.String("endpoint", s.control.endpoint),
		zap.Int64("revision", l.revision()))
	s.watchHeard.Store(time.Now().UnixNano())
	return runAll(ctx, s.copyRevisions, s.keepUp, s.compareRegularly)
}

// ask is askSource within a session. One member cannot prove that the source has parted: the next
// session asks all.
func (s *session) ask(ctx context.Context, l *link, q question) (*position, error) {
	p, err := s.askSource(ctx, l, etcdapi.SitePosition, q)
	if errors.As(err, new(*partedError)) {
		err = errors.New(err.Error())
	}
	return p, err
}

// runAll runs jobs until the first one returns. It then ends the others, and returns the first result.
func runAll(ctx context.Context, jobs ...func(context.Context) error) error {
	var running sync.WaitGroup
	defer running.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	results := make(chan error, len(jobs))
	for _, job := range jobs {
		running.Go(func() { results <- job(ctx) })
	}
	return <-results
}

// keepUp copies everything that the watch does not deliver. It returns nil after a planned switch.
func (s *session) keepUp(ctx context.Context) error {
	var leasesAt time.Time
	var stoppedAt, finalRounds int64 // the first revision seen of a stopped source, and the rounds with it
	for isFinal := false; ; {
		r, changed := s.watchRecord()
		revision := s.revision()
		isFinal = isFinal || r.Following.IsSwitching

		p, err := s.ask(ctx, s.control, question{WantsDetails: true})
		if err != nil {
			return err
		}
		if err := s.copyTables(ctx, p, isFinal); err != nil {
			return err
		}
		if isFinal || time.Since(leasesAt) >= leaseInterval(s.State.Leases().Len()) {
			leasesAt = time.Now()
			if err := s.copyLeases(ctx, isFinal); err != nil {
				return err
			}
		}
		if err := s.checkWatch(p); err != nil {
			return err
		}

		// The last round must begin after the source has stopped, and after its last revision.
		hasStopped := hasYielded(&p.Record, r) || r.Following.IsSwitching && p.HasEtcdFence
		if stoppedAt = cmp.Or(stoppedAt, p.Revision); !hasStopped {
			stoppedAt, finalRounds = 0, 0
		} else if isFinal && revision >= stoppedAt {
			if finalRounds++; revision == p.Revision || finalRounds == maxFinalRounds {
				return s.becomePrimary(ctx, p)
			}
		}
		if isFinal = hasStopped; isFinal {
			limited, cancel := context.WithTimeout(ctx, upkeepInterval)
			_ = s.awaitRevision(limited, p.Revision) // the next round checks it
			cancel()
			continue
		}

		if err := s.recordPosition(ctx, r, p); err != nil {
			return err
		}
		s.reportWork(func(w *work) { w.err = nil })
		select {
		case <-ctx.Done():
		case <-changed:
		case <-time.After(upkeepInterval):
		}
	}
}

// copyTables copies the users and the last compaction. isFinal is true during a switch.
func (s *session) copyTables(ctx context.Context, p *position, isFinal bool) error {
	_, compacted := s.State.Revisions()
	if p.isEtcd {
		if err := s.control.completeEtcdPosition(ctx, p, compacted); err != nil {
			return err
		}
	}
	if compacted < p.Compacted && p.Compacted <= s.revision() {
		if err := s.commit(ctx, site.Entry{Kind: site.Compact, Revision: p.Compacted}); err != nil {
			return err
		}
	}
	return s.copyUsers(ctx, p, isFinal)
}

// checkWatch returns an error if the watch does not send the changes that the source has.
func (s *session) checkWatch(p *position) error {
	if s.revision() >= p.Revision {
		s.watchHeard.Store(time.Now().UnixNano())
		s.downloads.caughtUp()
	}
	if time.Since(time.Unix(0, s.watchHeard.Load())) > s.watchTerm.Scale(watchTimeout) {
		s.watchTerm.Lengthen()
		return feed.ErrSilent
	}
	return nil
}

// recordPosition stores the position of a source that goes on, if that is due. asked is the record
// from before the position.
func (s *session) recordPosition(ctx context.Context, asked *site.Record, p *position) error {
	f := &asked.Following
	isSame := p.Term == f.Mark.Term && slices.Equal(p.Voters, f.Mark.Voters) && p.Record.ID == asked.Other.ID &&
		p.Record.Epoch == asked.Epoch && !f.IsSwitching
	if isSame && time.Since(f.Mark.Time).Abs() < markInterval {
		return nil
	}

	return s.change(ctx, func(r *site.Record) {
		adoptPosition(r, p)
		if f.IsSwitching { // the operator has lifted etcd's fence
			r.Following.IsSwitching = false
		}
	})
}

// adoptPosition notes in a standby's record that its source has had a position.
func adoptPosition(r *site.Record, p *position) {
	if !hasYielded(&p.Record, r) {
		r.Epoch = p.Record.Epoch
	}
	r.Other = p.address(r.Other.Endpoints)
	r.Following.Mark, r.Following.HasYielded = p.mark(time.Now()), false
}

// becomePrimary completes a planned switch.
func (s *session) becomePrimary(ctx context.Context, p *position) error {
	return s.change(ctx, func(r *site.Record) {
		r.Fork = 0
		if !hasYielded(&p.Record, r) { // behind the alarm, it still deletes keys
			r.Fork = s.revision()
		}
		setRole(r, site.Primary)
		r.Other, r.Epoch = p.address(r.Other.Endpoints), max(p.Record.Epoch, r.Epoch+1)
	})
}
