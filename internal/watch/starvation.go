package watch

import (
	"slices"
	"time"
)

// Watches starve if this member applies writes faster than it can send their events. Only slower
// writes help then. But a stream also falls behind if its client reads slowly, and such a client
// must not slow down writes. Samples tell the two cases apart: they show whether a stream whose
// queue has overflowed waits for the server or for its client.

const (
	// sampleInterval is the least time between two samples.
	sampleInterval = 10 * time.Millisecond

	// A backlog gains a point in each sample in which it waits for the server, and loses
	// clientPenalty in each other one. It counts as starvation from starvedScore on, and is blamed
	// on the client from slowClientScore down.
	clientPenalty   = 2
	starvedScore    = 3
	slowClientScore = -8

	// maxBacklogAge is how long a backlog counts. If slower writes have not cleared it by then,
	// they only harm the other clients.
	maxBacklogAge = 5 * time.Second

	// maxUnapplied is how many committed entries may wait for an applier that reads previous
	// values. They keep it busy until the brake eases. More only delay events and linearizable
	// reads.
	maxUnapplied = 1024

	// maxSampledStreams bounds the work of a sample. If the server is too slow, any few of its
	// streams show it.
	maxSampledStreams = 32
)

// backlog is an uninterrupted period in which the applier, the hub or a stream is behind.
type backlog struct {
	since time.Time // of the overflow, or else of the first sample
	score int
}

// addSample adds points to the score.
func (b *backlog) addSample(now time.Time, points int) {
	if b.since.IsZero() {
		b.since = now
	}
	// The upper limit makes a client that stops reading lose its influence at once.
	b.score = min(b.score+points, starvedScore+clientPenalty)
}

// isIgnored reports whether the backlog no longer counts, however long it still lasts.
func (b *backlog) isIgnored(now time.Time) bool {
	return b.score <= slowClientScore || !b.since.IsZero() && now.Sub(b.since) > maxBacklogAge
}

func (b *backlog) isStarved(now time.Time) bool { return b.score >= starvedScore && !b.isIgnored(now) }

// sampleServer adds a sample of a part that never waits for a client, and returns isStarved.
func (b *backlog) sampleServer(now time.Time, isBehind bool) bool {
	if isBehind {
		b.addSample(now, 1)
	} else {
		*b = backlog{}
	}
	return b.isStarved(now)
}

// streamBacklog is the backlog of a stream. It begins when the queue overflows, and ends when the
// stream has nothing left to send.
type streamBacklog struct {
	backlog
	stream   *Stream
	isListed bool // it was sent on starvation.overflowed; guarded by Stream.mu
}

// starvation is the state of Hub.IsStarved, whose caller owns it. Others only send on overflowed.
type starvation struct {
	overflowed chan *streamBacklog // backlogs that are not in streams yet
	streams    []*streamBacklog
	dispatch   backlog // of the hub
	apply      backlog // of the applier

	sampled   time.Time
	published int64 // the newest revision at the last sample
	hasRead   bool  // LoadPrevValues has read a value for a live watch since the last sample
}

// SetClientProbe registers a function that reports whether the stream's data waits for the client.
// It must not block. Only streams with a probe can make IsStarved true. SetClientProbe must be
// called before Create.
func (s *Stream) SetClientProbe(waitsForClient func() bool) { s.waitsForClient = waitsForClient }

// beginBacklog is called when the queue overflows. Stream.mu is held.
func (s *Stream) beginBacklog() {
	if s.mu.backlog != nil || s.waitsForClient == nil {
		return
	}
	s.mu.backlog = &streamBacklog{backlog: backlog{since: time.Now()}, stream: s}
	s.listBacklog()
}

// listBacklog offers the stream's backlog for sampling. Each step of a catch-up repeats the offer,
// because slow clients may have taken all places. Stream.mu is held.
func (s *Stream) listBacklog() {
	b := s.mu.backlog
	if b == nil || b.isListed {
		return
	}
	select {
	case s.hub.starvation.overflowed <- b:
		b.isListed = true
	default: // enough other streams are sampled
	}
}

// lasts reports whether the stream still has this backlog, and not because it replays history.
func (b *streamBacklog) lasts() bool {
	s := b.stream
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.mu.backlog == b && !s.mu.closed && !s.mu.isReplaying
}

// IsStarved reports whether events are late because this member is too slow to send them. It
// ignores clients that read slowly or replay history. It is true at most once in 10 ms. The
// goroutine that calls Publish should call it after each turn, and no other goroutine may.
// unapplied is the number of committed entries that wait for that goroutine.
func (h *Hub) IsStarved(now time.Time, unapplied uint64) (starved bool) {
	s := &h.starvation
	if now.Sub(s.sampled) < sampleInterval {
		return false
	}

	dispatchesLate := s.dispatch.sampleServer(now, h.dispatchedTo() < s.published)
	appliesLate := s.apply.sampleServer(now, unapplied > maxUnapplied) && s.hasRead
	hasLiveWatch := h.stats.watchers.Load() > h.stats.catchingUp.Load()
	starved = hasLiveWatch && (dispatchesLate || appliesLate)
	s.sampled, s.published, s.hasRead = now, h.ring.newest(), false

	for len(s.streams) < maxSampledStreams && len(s.overflowed) > 0 {
		s.streams = append(s.streams, <-s.overflowed)
	}
	s.streams = slices.DeleteFunc(s.streams, func(b *streamBacklog) bool { return !b.lasts() || b.isIgnored(now) })
	for _, b := range s.streams {
		if b.stream.waitsForClient() {
			b.addSample(now, -clientPenalty)
		} else {
			b.addSample(now, 1)
		}
		starved = starved || b.isStarved(now)
	}
	return starved
}
