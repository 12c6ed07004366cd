package bulk

import (
	"time"

	"github.com/dolmen-io/dolmen/internal/base/machine"
)

// MaxSlowdown bounds the rests: with them, work takes at most so many times as long as it would
// with the whole quota. A timeout for the bulk work of another member must allow for that.
const MaxSlowdown = 4

const (
	// maxLoad is the share of the quota above which work rests. The remainder is for the step that
	// begins just before a rest is due, and for a burst of requests.
	maxLoad = 0.6

	// burstShare is the share of one period's CPU time that may be used ahead of maxLoad. Each rest
	// wakes a thread, so few long rests cost less than many short ones.
	burstShare = 0.1

	// A rest below minRest is left out, because Go's timers can be a millisecond late. maxRest is
	// far below the time after which any connection counts as silent.
	minRest, maxRest = 4 * time.Millisecond, 100 * time.Millisecond
)

// reading is the CPU time that the process has used up to a time.
type reading struct {
	at  time.Time
	cpu time.Duration
}

// planner decides how long a piece of work rests. The zero value begins at the first step's end.
type planner struct {
	last reading

	// excess is the CPU time that the process has recently used beyond maxLoad.
	excess time.Duration

	// worked is at least the CPU time of the steps since the last rest.
	worked time.Duration
}

// endStep returns the length of the rest after a step, which may be 0.
func (p *planner) endStep(now reading, q machine.Quota) time.Duration {
	if p.last.at.IsZero() {
		p.last = now
		return 0
	}

	// The CPU time of a goroutine is unknown. The duration of the step includes waits for the disk
	// or a client, and the CPU time of the process includes requests.
	p.worked += max(min(now.at.Sub(p.last.at), now.cpu-p.last.cpu), 0)
	p.advance(now, q)
	if p.excess < scale(q.Period, q.Cores*burstShare) {
		return 0
	}

	needed := scale(p.excess, 1/(q.Cores*maxLoad))
	allowed := scale(p.worked, MaxSlowdown/q.Cores) - p.worked
	if rest := min(needed, allowed, maxRest); rest >= minRest {
		return rest
	}
	return 0
}

// endRest records the end of a rest.
func (p *planner) endRest(now reading, q machine.Quota) {
	p.advance(now, q)
	p.worked = 0
}

// advance updates the excess. The kernel carries neither unused time nor debts beyond a period.
func (p *planner) advance(now reading, q machine.Quota) {
	granted := scale(now.at.Sub(p.last.at), q.Cores*maxLoad)
	p.excess = min(max(p.excess+now.cpu-p.last.cpu-granted, 0), scale(q.Period, q.Cores*maxLoad))
	p.last = now
}

func scale(d time.Duration, factor float64) time.Duration { return time.Duration(float64(d) * factor) }
