package forwarding

import (
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

const (
	// roundTripSamples is the number of polls whose shortest one counts as the round trip to a
	// member. The others may include a handshake, a queue, or a wait for a processor.
	roundTripSamples = 10

	// settledSamples is the number of polls after which a round trip is shown to operators.
	settledSamples = 3
)

// roundTrips has the durations of the last polls that each member has answered. They outlast a
// restart of that member. The zero value has none. It is safe for concurrent use.
type roundTrips struct {
	mu struct {
		sync.Mutex
		samples map[uint64][]time.Duration // by member ID, oldest first
	}
}

func (r *roundTrips) add(id uint64, took time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.mu.samples == nil {
		r.mu.samples = map[uint64][]time.Duration{}
	}
	samples := append(r.mu.samples[id], took)
	r.mu.samples[id] = samples[max(len(samples)-roundTripSamples, 0):]
}

// retain discards the samples of all but the given members.
func (r *roundTrips) retain(members []membership.Member) {
	r.mu.Lock()
	defer r.mu.Unlock()
	maps.DeleteFunc(r.mu.samples, func(id uint64, _ []time.Duration) bool {
		return !slices.ContainsFunc(members, func(m membership.Member) bool { return m.ID == id })
	})
}

// shortest returns the round trips to the members that have at least minSamples, by ID.
func (r *roundTrips) shortest(minSamples int) map[uint64]time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	all := map[uint64]time.Duration{}
	for id, samples := range r.mu.samples {
		if len(samples) >= minSamples {
			all[id] = slices.Min(samples)
		}
	}
	return all
}

// RoundTrips returns the round trips to other members by ID, as far as Run has measured them well.
// It leaves out members that have not answered the last poll, because the way to them may be cut.
func (f *Forwarder) RoundTrips() map[uint64]time.Duration {
	all, answers := f.roundTrips.shortest(settledSamples), *f.answers.Load()
	maps.DeleteFunc(all, func(id uint64, _ time.Duration) bool {
		_, hasAnswered := answers[id]
		return !hasAnswered
	})
	return all
}

// EarlyRoundTrips returns the round trips to all members that have answered at least one poll.
func (f *Forwarder) EarlyRoundTrips() map[uint64]time.Duration { return f.roundTrips.shortest(1) }
