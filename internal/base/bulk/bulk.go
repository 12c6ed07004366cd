// Package bulk makes long work rest before it uses up the CPU quota of the process.
//
// A control group grants CPU time for each period, usually of 100 ms. When that time is used up,
// the kernel stops the whole process until the next period, with its requests and heartbeats. So
// work on all data, such as a snapshot or a checksum, proceeds in steps of about a millisecond, and
// rests between them while the process uses more than maxLoad of its quota. The work always keeps
// 1/MaxSlowdown of the quota, however busy the process is.
//
// Work rests only while Protect runs, and only if the process has a quota.
package bulk

import (
	"cmp"
	"context"
	"io"
	"os"
	"runtime"
	"sync/atomic"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/machine"
)

const (
	// stepBytes is the data of one step. Reading and compressing it takes less than a millisecond,
	// which is a tenth of what a quota of 0.1 cores grants in a period.
	stepBytes = 128 << 10

	// Work with a deadline rests for at most 1/deadlineDivisor of its time. It is better to delay
	// other requests than to fail this one.
	deadlineDivisor = 20

	// quotaLifetime is how long a quota that was read is used. It changes if a pod is resized.
	quotaLifetime = 10 * time.Second
)

// system is what a rest depends on. Tests have their own.
type system struct {
	readQuota   func() machine.Quota
	readCPUTime func() time.Duration

	protectors atomic.Int32 // the running calls of protect
	cached     atomic.Pointer[cachedQuota]
}

type cachedQuota struct {
	machine.Quota
	readAt time.Time
}

var process = &system{
	readQuota:   func() machine.Quota { return machine.ReadQuota(os.DirFS("/"), runtime.NumCPU()) },
	readCPUTime: machine.ReadCPUTime,
}

// Protect makes the bulk work of the process rest until done is closed. A member calls it while it
// serves clients. Before and after that, and in commands, rests would only cost time.
func Protect(done <-chan struct{}) { process.protect(done) }

func (s *system) protect(done <-chan struct{}) {
	s.protectors.Add(1)
	defer s.protectors.Add(-1)
	<-done
}

// findQuota returns the quota within which work must stay. It is zero if work need not rest.
func (s *system) findQuota() machine.Quota {
	if s.protectors.Load() == 0 {
		return machine.Quota{}
	}
	c := s.cached.Load()
	if c == nil || time.Since(c.readAt) > quotaLifetime {
		c = &cachedQuota{s.readQuota(), time.Now()}
		s.cached.Store(c)
	}
	return c.Quota
}

// Pacer divides one piece of work into steps, and rests between them. The zero value is ready to
// use. Only one goroutine may use it, and must hold no lock that requests need.
//
// A goroutine must not alternate between two Pacers, because each would take the rests of the
// other for work.
type Pacer struct {
	system  *system // nil means the process
	planner planner
	bytes   int           // of the current step
	rested  time.Duration // in all
}

// Add counts the bytes that the work has processed, and calls Rest if they complete a step.
func (p *Pacer) Add(ctx context.Context, bytes int) error {
	if p.bytes += bytes; p.bytes < stepBytes {
		return nil
	}
	p.bytes = 0
	return p.Rest(ctx)
}

// Rest ends a step, and waits for as long as the quota demands, but at most for maxRest. It returns
// the error of ctx.
func (p *Pacer) Rest(ctx context.Context) error {
	s := cmp.Or(p.system, process)
	quota := s.findQuota()
	if quota.Cores == 0 {
		return ctx.Err()
	}

	rest := p.planner.endStep(reading{time.Now(), s.readCPUTime()}, quota)
	if end, hasDeadline := ctx.Deadline(); hasDeadline {
		rest = min(rest, time.Until(end)/deadlineDivisor-p.rested)
	}
	if rest > 0 {
		deadline.Sleep(ctx, rest)
		p.rested += rest
		p.planner.endRest(reading{time.Now(), s.readCPUTime()}, quota)
	}
	return ctx.Err()
}

// NewReader returns a reader that rests between steps. It fails soon after ctx has ended.
func NewReader(ctx context.Context, r io.Reader) io.Reader { return &reader{ctx: ctx, from: r} }

type reader struct {
	ctx   context.Context
	from  io.Reader
	pacer Pacer
}

// Read implements io.Reader.
func (r *reader) Read(p []byte) (int, error) {
	if err := r.ctx.Err(); err != nil {
		return 0, err
	}
	n, err := r.from.Read(p)
	_ = r.pacer.Add(r.ctx, n) // the next call returns the error of ctx
	return n, err
}
