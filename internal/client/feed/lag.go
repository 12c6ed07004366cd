package feed

import "time"

// maxSamples bounds how many revisions of the source are remembered. They cover at least a
// quarter of an hour.
const maxSamples = 3600

// Lag measures how far the copy is behind. It remembers which revision the old
// cluster had at which time.
type Lag struct {
	samples []lagSample // in order; the first is the newest that the copy has reached
}

type lagSample struct {
	revision int64
	at       time.Time
}

// AddSample records the source's revision at a time.
func (l *Lag) AddSample(revision int64, at time.Time) {
	if n := len(l.samples); n == maxSamples {
		// The list is full. The lag becomes less exact until the copy catches up.
		l.samples[n-1] = lagSample{revision, at}
		return
	}
	l.samples = append(l.samples, lagSample{revision, at})
}

// Behind returns by how many revisions the copy, which has the given revision, is behind the
// source, and for how long it has been behind.
func (l *Lag) Behind(revision int64, now time.Time) (int64, time.Duration) {
	// Keep only the newest sample that the copy has reached.
	for len(l.samples) > 1 && l.samples[1].revision <= revision {
		l.samples = l.samples[1:]
	}
	if len(l.samples) == 0 {
		return 0, 0
	}
	newest := l.samples[len(l.samples)-1]
	if newest.revision <= revision {
		return 0, 0
	}
	return newest.revision - revision, now.Sub(l.samples[0].at)
}
