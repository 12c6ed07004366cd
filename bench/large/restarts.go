package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/objects"
	"github.com/dolmen-io/dolmen/bench/server"
)

const (
	// The size at which the goals apply.
	fullRestartsGB    = 2
	fullMissedUpdates = 60_000

	quietWatches = 1000
)

// restarts is one run of the part.
type restarts struct {
	cluster
	options
	figures []measure.Figure
}

// restartsGroup returns the group of the report. A run of another size has no rows among the goals
// and in the manual.
func restartsGroup(o options) string {
	if o.restartsGB == fullRestartsGB && o.missedUpdates == fullMissedUpdates {
		return goals.Restarts
	}
	return fmt.Sprintf("three members with %g GB, %d missed updates", o.restartsGB, o.missedUpdates)
}

// cycleUpdates returns the number of updates between two compactions, and before a timed start.
func (o options) cycleUpdates() int { return o.missedUpdates/30 + 1 }

// rollingUpdates returns the number of updates that each member misses in the rolling restart.
func (o options) rollingUpdates() int { return o.missedUpdates / members }

// changesBehind returns the number of changes behind which the watches resume.
func (o options) changesBehind() int { return o.missedUpdates * 5 / 3 }

func describeRestarts(o options) []string {
	return []string{
		fmt.Sprintf("Three members with %s store %g GB of pods, and are compacted twice, %v apart.", slowElections,
			o.restartsGB, o.compactionGap),
		"Updates have 2.8 KB on average: 30% pods and 70% node leases.",
		"A follower's start ends with its first linearizable response.",
		fmt.Sprintf("A member misses %d updates, and returns while one more arrives every %v.", o.missedUpdates,
			writeInterval),
		fmt.Sprintf("In Dolmen's rolling restart, each member misses %d updates.", o.rollingUpdates()),
		fmt.Sprintf("%d quiet prefix watches resume behind %d changes.", quietWatches, o.changesBehind()),
	}
}

// measureRestarts fills three members, and measures what their restarts cost. After an error, it
// returns the figures that it has.
func measureRestarts(ctx context.Context, program string, o options) (_ []measure.Figure, err error) {
	r := &restarts{cluster: cluster{Cluster: objects.ClusterOfSize(o.restartsGB * 1e9)}, options: o}
	defer func() { err = errors.Join(err, r.close()) }()

	type step struct {
		name string
		run  func(context.Context) error
	}
	steps := []step{
		{"start", func(ctx context.Context) error { return r.start(ctx, program, o.dir) }},
		{"fill", r.fill},
		{"restart a follower", r.measureStarts},
		{"catch up", r.measureCatchUp},
	}
	// The others would send all data three times.
	if program == o.programs.Dolmen {
		steps = append(steps, step{"rolling restart", r.checkRollingRestart})
	}
	for _, st := range append(steps, step{"resume watches", r.measureResume}) {
		fmt.Fprintln(os.Stderr, time.Now().Format(time.TimeOnly), st.name)
		if err := st.run(ctx); err != nil {
			return r.figures, fmt.Errorf("%s: %w", st.name, err)
		}
	}
	return r.figures, nil
}

// add records a figure. It also prints it, because a run is long.
func (r *restarts) add(name, unit string, value float64) {
	r.figures = append(r.figures, measure.Figure{Name: name, Unit: unit, Value: value})
	fmt.Fprintf(os.Stderr, "  %s: %s %s\n", name, measure.FormatNumber(value), unit)
}

// quietObject returns the key that the quiet watch i covers, and its value.
func quietObject(i int) (key, value []byte) {
	return fmt.Appendf(nil, "%sconfig", quietPrefix(i)), objects.AppendLease(nil, i, 0)
}

func quietPrefix(i int) string { return fmt.Sprintf("/registry/configmaps/team-%04d/", i) }

// fill puts all objects, and runs two cycles with a gap between them.
func (r *restarts) fill(ctx context.Context) error {
	if err := errors.Join(r.put(ctx, quietWatches, quietObject), r.put(ctx, r.Keys(), r.Object)); err != nil {
		return err
	}
	if err := r.runCycle(ctx); err != nil {
		return err
	}
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(r.compactionGap):
		return r.runCycle(ctx)
	}
}

// runCycle makes some updates, and compacts to the revision before them, as kube-apiserver does.
func (r *restarts) runCycle(ctx context.Context) error {
	previous, err := r.settle(ctx)
	if err != nil {
		return err
	}
	if _, err := r.update(ctx, r.cycleUpdates()); err != nil {
		return err
	}
	compaction := &pb.CompactionRequest{Revision: previous, Physical: true}
	if _, err := pb.NewKVClient(r.all[0].conn).Compact(ctx, compaction); err != nil {
		return fmt.Errorf("compact: %w", err)
	}
	return nil
}

// measureStarts kills a follower and starts it again, and then does the same with a clean stop. The
// kill comes first, so that it does not profit from what the stop has saved.
func (r *restarts) measureStarts(ctx context.Context) error {
	for _, way := range []struct {
		name string
		end  func(*server.Server) error
	}{{goals.StartAfterKill, (*server.Server).Kill}, {goals.StartAfterStop, (*server.Server).Stop}} {
		if _, err := r.update(ctx, r.cycleUpdates()); err != nil {
			return err
		}
		if err := r.takeFollowerAway(ctx, way.end); err != nil {
			return err
		}
		took, err := r.bringBack(ctx)
		if err != nil {
			return err
		}
		r.add(way.name, "s", took.Seconds())
	}
	return nil
}

// takeFollowerAway lets the cluster settle, and then ends a follower.
func (r *restarts) takeFollowerAway(ctx context.Context, end func(*server.Server) error) error {
	if _, err := r.settle(ctx); err != nil {
		return err
	}
	_, follower, err := r.findRoles(ctx)
	if err != nil {
		return err
	}
	return r.takeAway(follower, end)
}

// measureCatchUp counts the bytes that the leader sends to a member which has missed updates, until
// that member answers a linearizable read. They include the updates that arrive meanwhile.
func (r *restarts) measureCatchUp(ctx context.Context) error {
	if err := r.takeFollowerAway(ctx, (*server.Server).Stop); err != nil {
		return err
	}
	missed, err := r.update(ctx, r.missedUpdates)
	if err != nil {
		return err
	}
	leader, _, err := r.findRoles(ctx)
	if err != nil {
		return err
	}
	metric := fmt.Sprintf(`etcd_network_peer_sent_bytes_total{To="%x"}`, r.away.id)
	before, err := server.ReadMetric(leader.Address(), metric)
	if err != nil {
		return err
	}

	stop, written := make(chan struct{}), make(chan error, 1)
	go func() {
		written <- writeUntil(ctx, leader.conn, stop, writeInterval, func(int) (key, value []byte) {
			r.updates++
			return r.Update(r.updates - 1)
		})
	}()
	took, err := r.bringBack(ctx)
	close(stop)
	after, metricErr := server.ReadMetric(leader.Address(), metric)
	if err := errors.Join(err, metricErr, <-written); err != nil {
		return err
	}

	r.add(goals.CatchUpBytes, "MB", (after-before)/1e6)
	r.add(goals.CatchUpRatio, "times", (after-before)/missed)
	r.add(goals.CatchUpTime, "s", took.Seconds())
	return nil
}

// checkRollingRestart keeps each member away for some updates, the leader last. It returns an error
// if a member needs a snapshot, or if the members differ in the end.
func (r *restarts) checkRollingRestart(ctx context.Context) error {
	leader, _, err := r.findRoles(ctx)
	if err != nil {
		return err
	}
	followers := slices.DeleteFunc(r.running(), func(m *member) bool { return m == leader })
	for _, m := range append(followers, leader) {
		if err := r.takeAway(m, (*server.Server).Stop); err != nil {
			return err
		}
		if _, err := r.update(ctx, r.rollingUpdates()); err != nil {
			return err
		}
		if _, err := r.bringBack(ctx); err != nil {
			return err
		}
	}
	if err := r.compareChecksums(ctx); err != nil {
		return err
	}

	for _, m := range r.all {
		if n, err := m.CountInLog(`"applied snapshot"`); err != nil || n > 0 {
			return cmp.Or(err, errors.New("a member has got a snapshot"))
		}
	}
	return nil
}

// measureResume measures a follower's CPU time for watches that resume at an old revision. Each has
// one event after all other changes, which shows that it has caught up.
func (r *restarts) measureResume(ctx context.Context) error {
	// The changes since the last compaction count, so only the rest is made here.
	sinceCompaction := r.updates - r.cycleUpdates()
	if _, err := r.update(ctx, max(r.changesBehind()-sinceCompaction, 0)); err != nil {
		return err
	}
	revision, err := r.settle(ctx)
	if err != nil {
		return err
	}
	if err := r.put(ctx, quietWatches, quietObject); err != nil {
		return err
	}
	if _, err := r.settle(ctx); err != nil {
		return err
	}

	_, follower, err := r.findRoles(ctx)
	if err != nil {
		return err
	}
	cpu, err := follower.MeasureCPU(ctx, func() error {
		return resumeWatches(ctx, follower, revision+1-int64(r.changesBehind()))
	})
	if err == nil {
		r.add(goals.ResumeCPU, "s", cpu.Seconds())
	}
	return err
}

// resumeWatches begins the quiet watches at a revision, and waits for the event of each. Like
// clientv3 after a lost connection, it creates one after the other on one stream.
func resumeWatches(ctx context.Context, m *member, from int64) error {
	ctx, cancel := context.WithTimeout(ctx, joinLimit)
	defer cancel()
	client := clientv3.NewWatchFromWatchClient(pb.NewWatchClient(m.conn), nil)
	defer func() { _ = client.Close() }()

	var watches []clientv3.WatchChan
	for i := range quietWatches {
		watches = append(watches, client.Watch(ctx, quietPrefix(i), clientv3.WithPrefix(), clientv3.WithRev(from)))
	}
	for i, watch := range watches {
		if res := <-watch; len(res.Events) != 1 {
			return errors.Join(fmt.Errorf("watch %d has %d events, want 1", i, len(res.Events)), res.Err(), ctx.Err())
		}
	}
	return nil
}
