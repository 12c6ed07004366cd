package bulk

import (
	"context"
	"os"
	"syscall"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/machine"
)

// minChildStep limits how often a child is looked at, because that takes CPU time too.
const minChildStep = 2 * time.Millisecond

// PaceChild makes a child process rest, which shares the control group and so the quota. It stops
// and continues the whole process with signals. It returns when ctx ends, and leaves the child
// running.
func PaceChild(ctx context.Context, child *os.Process) {
	readCPUTime := func() time.Duration { return machine.ReadCPUTimeOf(child.Pid) }
	process.paceChild(ctx, readCPUTime, func(s os.Signal) { _ = child.Signal(s) }) // it may have ended
}

func (s *system) paceChild(ctx context.Context, readCPUTime func() time.Duration, send func(os.Signal)) {
	read := func() reading { return reading{time.Now(), s.readCPUTime() + readCPUTime()} }
	var p planner
	for ctx.Err() == nil {
		quota := s.findQuota()
		if quota.Cores == 0 {
			deadline.Sleep(ctx, quotaLifetime)
			continue
		}

		deadline.Sleep(ctx, max(scale(quota.Period, quota.Cores*burstShare), minChildStep))
		if rest := p.endStep(read(), quota); rest > 0 {
			send(syscall.SIGSTOP)
			deadline.Sleep(ctx, rest)
			p.endRest(read(), quota)
			send(syscall.SIGCONT)
		}
	}
}
