package standby

import (
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
)

const (
	// gaugeInterval is how often the leader asks etcd for its size, and checks the limits that
	// depend on it.
	gaugeInterval = 250 * time.Millisecond
	// The growth of etcd's file is a mean over at least minGrowthWindow, and up to growthWindow.
	minGrowthWindow, growthWindow = time.Second, 10 * time.Second
	// maxSteps covers the longest term of a watch.
	maxSteps = 4096

	// etcd commits to its file every commitInterval. Each commit rewrites the last leaf, which has
	// about leafRevisions revisions if they are large, and up to commitBytes of other pages.
	commitInterval, leafRevisions, commitBytes = 100 * time.Millisecond, 3, 32 << 10
)

// usage is the state of an etcd member's file at one time.
type usage struct {
	at          time.Time
	version     string
	revision    int64
	size, inUse int64
	quota       int64 // negative if there is none
	isGuessed   bool  // the quota is only a cautious guess
	refusesPuts bool  // because of the alarm NOSPACE, which includes the fence
}

// headroom returns how much etcd can write without reusing pages before it refuses puts. Only half
// of the free pages count, because a large value needs adjacent ones.
func (u usage) headroom() int64 { return u.quota - u.size + (u.size-u.inUse)/2 }

// isBounded reports whether further growth could make etcd refuse puts that it accepts now.
func (u usage) isBounded() bool { return u.quota > 0 && !u.refusesPuts }

// step is what etcd has written between two usages.
type step struct {
	after, revisions int64
	length           time.Duration
	bytes            int64 // of the revisions
	growth           int64 // of the file, if a snapshot is open
}

// gauge estimates from etcd's status what a watch and a snapshot cost it. Any goroutine may call
// its methods.
type gauge struct {
	mu               sync.Mutex
	last             usage
	steps            []step
	bytesPerRevision int64 // in the last step in which the data has grown
	isHeld           bool  // a snapshot is open, so etcd reuses no pages
}

func (g *gauge) add(u usage) {
	g.mu.Lock()
	defer g.mu.Unlock()

	before := g.last
	g.last = u
	if before.at.IsZero() {
		return
	}

	s := step{
		after: before.revision, revisions: max(u.revision-before.revision, 0), length: u.at.Sub(before.at),
		bytes: u.inUse - before.inUse,
	}
	if s.bytes < 0 { // a compaction hides the writes
		s.bytes = s.revisions * g.bytesPerRevision
	} else if s.revisions > 0 {
		g.bytesPerRevision = s.bytes / s.revisions
	}

	s.growth = s.bytes
	if !g.isHeld {
		commits := min(s.revisions, int64((s.length+commitInterval-1)/commitInterval))
		s.growth += commits * (leafRevisions*g.bytesPerRevision + commitBytes)
	}
	g.steps = append(g.steps[max(len(g.steps)-maxSteps, 0):], s)
}

// addBacklog records the size of revisions from before the first usage.
func (g *gauge) addBacklog(after, revisions, bytes int64) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.steps = slices.Insert(g.steps, 0, step{after: after, revisions: revisions, bytes: bytes})
}

func (g *gauge) setHeld(isHeld bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.isHeld = isHeld
}

func (g *gauge) usage() usage {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.last
}

// bytesAfter returns the size of etcd's revisions after one.
func (g *gauge) bytesAfter(revision int64) (bytes int64) {
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, s := range g.steps {
		if later := min(s.after+s.revisions-revision, s.revisions); later > 0 {
			bytes += s.bytes * later / s.revisions
		}
	}
	return bytes
}

// growth returns the bytes a second by which an open snapshot makes etcd's file grow. isKnown is
// false until the gauge has run for minGrowthWindow.
func (g *gauge) growth() (rate float64, isKnown bool) {
	g.mu.Lock()
	defer g.mu.Unlock()

	var bytes int64
	var window time.Duration
	for _, s := range slices.Backward(g.steps) {
		if bytes, window = bytes+s.growth, window+s.length; window >= growthWindow {
			break
		}
	}
	// Even an idle etcd commits once a second, because the standby asks for its users.
	return commitBytes + float64(bytes)/max(window, minGrowthWindow).Seconds(), window >= minGrowthWindow
}

// startGauge sets s.gauge and s.backlogLimit. It keeps the gauge up to date until stop is called.
func (s *session) startGauge(ctx context.Context) (stop func(), err error) {
	first, err := s.control.readUsage(ctx)
	if err != nil {
		return nil, err
	}
	if first.quota == 0 {
		first.quota = s.control.readQuota(ctx)
	}
	if first.quota == 0 {
		first = assumeQuota(first, s.Flags.QuotaBackendBytes)
	}
	s.gauge, s.backlogLimit = &gauge{last: first}, chooseBacklogLimit(first, &s.downloads)

	return chans.Start(ctx, func(ctx context.Context) {
		for deadline.Sleep(ctx, gaugeInterval) {
			// If etcd does not answer, the deadlines of watch and snapshot still protect it.
			if u, err := s.control.readUsage(ctx); err == nil {
				u.quota, u.isGuessed = first.quota, first.isGuessed
				s.gauge.add(u)
			}
		}
	}), nil
}

// guard returns a job that runs until check fails.
func guard(check func() error) func(context.Context) error {
	return func(ctx context.Context) error {
		for deadline.Sleep(ctx, gaugeInterval/2) {
			if err := check(); err != nil {
				return err
			}
		}
		return ctx.Err()
	}
}

// readUsage returns a quota of 0 for etcd 3.5, and for the default of early releases of 3.6.
func (l *link) readUsage(ctx context.Context) (usage, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()

	status, err := pb.NewMaintenanceClient(l).Status(ctx, &pb.StatusRequest{})
	return usage{
		at: time.Now(), version: status.GetVersion(), revision: status.GetHeader().GetRevision(),
		size: status.GetDbSize(), inUse: status.GetDbSizeInUse(), quota: status.GetDbSizeQuota(),
		refusesPuts: slices.ContainsFunc(status.GetErrors(), func(alarm string) bool {
			return strings.Contains(alarm, pb.AlarmType_NOSPACE.String())
		}),
	}, err
}
