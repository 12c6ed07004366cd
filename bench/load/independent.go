package load

import (
	"iter"
	"math"
	"math/rand/v2"
	"time"
)

// dueRequest is a request of an independent client.
type dueRequest struct {
	at         time.Duration // since the start of the run
	connection int
}

// slot is the resolution of due times. It limits how often the process has to wake up.
const slot = 100 * time.Microsecond

// independentRequests returns requests that are due at random times on random connections, as those
// of independent clients are: the intervals have an exponential distribution. Equal arguments give
// equal requests.
func independentRequests(long time.Duration, rate float64, connections int, seed uint64) iter.Seq[dueRequest] {
	return func(yield func(dueRequest) bool) {
		random := rand.New(rand.NewPCG(1, 1+seed))
		mean := float64(time.Second) / rate / float64(slot) // in slots
		for exact := 0.; ; {
			exact += random.ExpFloat64() * mean
			at := time.Duration(math.Ceil(exact)) * slot
			if at >= long || !yield(dueRequest{at, random.IntN(connections)}) {
				return
			}
		}
	}
}
