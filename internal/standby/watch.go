package standby

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"

	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/client/feed"
)

// For each 1,000 revisions that etcd sends to a watch that is behind, it copies all missing ones
// into its heap, and applies no writes meanwhile. This file keeps that backlog within a limit in
// bytes.

const (
	// The backlog may be the part 1/backlogShare of etcd's data, within these bounds. etcd reads
	// maxBacklogBytes in about 0.2 s.
	backlogShare, minBacklogBytes, maxBacklogBytes = 8, 8 << 20, 64 << 20
	// eventBytes is the memory that etcd needs for an event besides its key and value.
	eventBytes = 200
	// queuedRevisions is the number of revisions that etcd queues for a watch without reading them.
	queuedRevisions = 128
	// A backlog is measured in parts, from minPart revisions up to one response of etcd.
	minPart, maxPart = 16, 1000
	// minParts keeps the unmeasured beginning of a backlog small. It may have the largest
	// revisions.
	minParts = 8
)

// backlogSize says that the revisions after one take at least some bytes.
type backlogSize struct{ after, bytes int64 }

// chooseBacklogLimit returns how many bytes a watch of etcd may be behind. A standby that cannot
// get a copy gets the most.
func chooseBacklogLimit(u usage, d *downloads) int64 {
	if d.lacksRoom || d.lacksHeadroom {
		return maxBacklogBytes
	}
	return min(max(u.inUse/backlogShare, minBacklogBytes), maxBacklogBytes)
}

// watch is g.Watch. It ends a watch of etcd whose backlog exceeds the limit.
func (s *session) watch(
	ctx context.Context, l *link, g *feed.Gatherer, deliver func(context.Context, []feed.Revision) error,
) error {
	g.Term = &s.watchTerm
	var received atomic.Int64
	received.Store(g.Next - 1)
	read := func(ctx context.Context) error {
		return g.Watch(ctx, l, func(revisions []feed.Revision) error {
			received.Store(g.Next - 1)
			return deliver(ctx, revisions)
		})
	}
	if s.gauge == nil {
		return read(ctx)
	}

	// The margin keeps a backlog that was just admitted from ending the watch at once.
	limit := s.backlogLimit * 5 / 4
	return runAll(ctx, read, guard(func() error {
		last := received.Load()
		missing := s.gauge.usage().revision - last
		if bytes := s.gauge.bytesAfter(last) + missing*eventBytes; bytes > limit && missing > queuedRevisions {
			s.tooLarge = backlogSize{last, bytes} // measuring it would make etcd read it once more
			return fmt.Errorf("the standby is %s behind, which would burden etcd; its link or disk is too slow for "+
				"etcd's writes", units.FormatBytes(bytes))
		}
		return nil
	}))
}

// admitBacklog reports whether a watch may fetch the revisions that the standby lacks.
func (s *session) admitBacklog(ctx context.Context) (fits bool, err error) {
	if s.gauge == nil { // Dolmen reads the history in bounded parts
		return true, nil
	}
	own, last, limit := s.revision(), s.gauge.usage().revision, s.backlogLimit
	if s.tooLarge.after >= own && s.tooLarge.bytes > limit {
		return false, nil
	}

	bytes, err := measureBacklog(own, last, limit, func(first, last int64) (int64, error) {
		return s.measureRevisions(ctx, first, last)
	})
	if err != nil {
		return false, classifyWatchError(err)
	}
	if bytes > limit {
		s.tooLarge = backlogSize{own, bytes}
		return false, nil
	}
	s.gauge.addBacklog(own, last-own, max(bytes-(last-own)*eventBytes, 0))
	return true, nil
}

// measureBacklog returns the memory that etcd needs for its revisions after own. It stops early
// with a result above limit.
//
// etcd tells the size of revisions only by sending them, and reads all later ones for that. So
// measure gets growing parts, from the last revision backwards. The first part of the backlog needs
// no measuring, because the watch that follows costs the same.
func measureBacklog(own, last, limit int64, measure func(first, last int64) (int64, error)) (int64, error) {
	missing := last - own
	if missing*eventBytes > limit {
		return missing * eventBytes, nil
	}

	var bytes, measured int64
	largest := min(max(missing/minParts, minPart), maxPart)
	for part := int64(minPart); measured+part < missing; part = min(3*measured, largest) {
		more, err := measure(last-measured-part+1, last-measured)
		if err != nil {
			return 0, err
		}
		bytes, measured = bytes+more, measured+part

		// A few large revisions say little about the others.
		isHopeless := bytes > limit/8 && measured > queuedRevisions && bytes*missing/measured > 2*limit
		if bytes > limit || isHopeless {
			break
		}
	}
	return bytes * missing / max(measured, 1), nil
}

var errMeasured = errors.New("the revisions are measured")

// measureRevisions returns the memory that etcd needs for the revisions from first to last.
func (s *session) measureRevisions(ctx context.Context, first, last int64) (bytes int64, err error) {
	g := &feed.Gatherer{Next: first, MayMiss: true, Term: &s.watchTerm}
	err = g.Watch(ctx, s.data, func(revisions []feed.Revision) error {
		for _, r := range revisions {
			if r.Number > last {
				break
			}
			bytes += int64(r.Size() + len(r.Events)*eventBytes)
		}
		if g.Next > last {
			return errMeasured
		}
		return nil
	})
	if errors.Is(err, errMeasured) {
		return bytes, nil
	}
	return 0, err
}
