package standby

import (
	"context"
	"errors"
	"reflect"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/client/feed"
	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/protocol"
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
	wasProbed bool // in the last round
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

	var siblings sync.WaitGroup
	defer siblings.Wait()
	if r := s.State.Site(); r.Role == site.Standby && !r.Following.IsPaused {
		siblings.Go(func() { l.watchSiblings(ctx) })
	}

	var warned time.Time
	for s.catchUp(ctx) {
		var err error
		switch r := s.State.Site(); {
		case phaseOf(r) == paused: // the order that has paused the site needs only milliseconds
			deadline.Sleep(ctx, requestTimeout)
			err = l.update(ctx, t, anyRevision, unpause())
		case s.flag() != "" && s.flag() != r.Flag && len(r.Other.Endpoints) > 0:
			err = l.update(ctx, t, anyRevision, moveOther(s.Flags.Standby.Endpoints(), s.flag()))
		case r.SharesLeases():
			l.tendOldEtcd(ctx)
		case r.Role == site.Drill:
			l.followUsers(ctx)
		case r.Role != site.Standby || phaseOf(r) == diverged:
			return
		case phaseOf(r) == empty:
			err = l.runFirstSession(ctx, r.Other.Endpoints)
		default:
			err = l.runSession(ctx)
		}
		if err == nil || ctx.Err() != nil {
			continue
		}

		s.reportWork(func(w *work) { w.err = err })
		isExpected := errors.Is(err, errNotTaken) || errors.Is(err, errNeedsCopy) || errors.Is(err, site.ErrOutdated) ||
			errors.Is(err, errFencedByOther) || errors.As(err, new(*canceledError))
		if time.Since(warned) > warnInterval && !isExpected {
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
	r := l.State.Site()
	end, hasDiverged := errors.AsType[*divergedError](err)
	given, isCanceled := errors.AsType[*canceledError](err)
	switch {
	case phaseOf(r) == empty: // there is no data to protect
	case hasDiverged:
		_ = l.update(ctx, l.tenure, anyRevision, diverge(end.reason, end.fork))
	case isCanceled:
		_ = l.update(ctx, l.tenure, anyRevision, resume(r.Other.ID, given.epoch))
	case errors.Is(err, errNeedsCopy):
		l.needsCopy = true
	case remote.NeedsOtherLogin(err): // the users of the source may have changed
		_ = l.setRootOnly(ctx, true)
	}
}

// change commits a note.
func (l *leader) change(ctx context.Context, change func(*site.Record)) error {
	return l.update(ctx, l.tenure, anyRevision, note(change))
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

// runFirstSession is runSession for a standby without data.
func (l *leader) runFirstSession(ctx context.Context, endpoints []string) error {
	p, err := l.askAll(ctx, endpoints, askForCopy(l.askDetails))
	if err != nil {
		return err
	}
	if err := l.confirmFirstCopy(ctx, p); err != nil {
		return err
	}
	return l.runSession(ctx)
}

// runSession connects to the source, and either fetches a copy or follows.
func (l *leader) runSession(ctx context.Context) (err error) {
	s := &session{leader: l}
	var p *position
	endpoints := l.State.Site().Other.Endpoints
	attach := askForCopy(func(ctx context.Context, to *link) (*position, error) {
		return l.askSource(ctx, to, protocol.SiteAttach, question{WantsDetails: true})
	})
	s.control, p, err = l.connect(ctx, endpoints, func(ctx context.Context, to *link) (*position, error) {
		p, err := attach(ctx, to)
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
	if err := l.recordLocks(ctx, p.locks); err != nil {
		return err
	}

	// Behind a load balancer, the second connection may lead to another member or cluster.
	if s.data, err = s.control.dialAgain(ctx); err != nil {
		return err
	}
	defer s.data.close()
	if _, err := s.ask(ctx, s.data, question{}); err != nil {
		return err
	}

	if p.isEtcd {
		stop, err := s.startGauge(ctx)
		if err != nil {
			return err
		}
		defer stop()
		s.reportRoute(ctx, p.Cluster)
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

// ask is askSource within a session. If the source seems to have diverged, the next session asks
// all its members.
func (s *session) ask(ctx context.Context, l *link, q question) (*position, error) {
	p, err := s.askSource(ctx, l, protocol.SitePosition, q)
	if errors.As(err, new(*divergedError)) {
		// One member's answer is no proof, so hide the type.
		err = errors.New("unconfirmed divergence: " + err.Error())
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
	var switchover switchover
	wasFenced := false
	for {
		r, changed := s.watchRecord()
		revision := s.revision()
		isFinal := switchover.hasStopped() || r.Following.IsSwitching

		p, err := s.ask(ctx, s.control, question{WantsDetails: true})
		if err != nil {
			return err
		}
		if hasCanceled(r, &p.Record) || r.Canceled != 0 && p.hasFenceOf(r, r.Canceled) {
			return s.handBack(ctx, s.control, r.Canceled) // the source may not be able to ask this site
		}

		isFenced := p.HasEtcdFence && hasStoppedFor(r, p)
		mustDrain := isFenced && !wasFenced
		wasFenced = isFenced
		if mustDrain {
			deadline.Sleep(ctx, drainTime) // the watch goes on
			continue
		}

		if r.Following.IsProbed && !s.wasProbed { // changed users should not prolong the outage
			s.downloads.nextForUsers = time.Time{}
		}
		s.wasProbed = r.Following.IsProbed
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

		switch switchover.observe(hasStoppedFor(r, p), isFinal, p.Revision, revision) {
		case caughtUp:
			if p.HasEtcdFence {
				s.inheritLeases(s.tenure.term)
			}
			return s.update(ctx, s.tenure, anyRevision, promote(p, s.fingerprint()))
		case catchingUp:
			limited, cancel := context.WithTimeout(ctx, upkeepInterval)
			_ = s.awaitRevision(limited, p.Revision) // the next round checks it
			cancel()
			continue
		case sourceRuns:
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
	answered := asked.Following
	answered.IsProbed = answered.IsProbed && s.canFetchUsers()
	step, now := observe(&answered, p), time.Now()
	next, err := step.apply(*asked, now)
	if err != nil {
		return err
	}

	// A mark that only goes on is stored less often.
	was, is := &asked.Following.Mark, &next.Following.Mark
	is.Time, is.Index, is.Revision = was.Time, was.Index, was.Revision
	if reflect.DeepEqual(&next, asked) && !isMarkDue(*was, now) {
		return nil
	}
	return s.update(ctx, s.tenure, anyRevision, step)
}
