package mirror

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/client/feed"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

const (
	// maxFenceLag is how many revisions the new cluster may be behind when the old one is fenced.
	// From then on clients cannot write, so the rest must be short.
	maxFenceLag = 1000
	// minQuietPolls is how many polls in a row must find both clusters at the same revision with
	// the same leases. By then, the old cluster has written all requests that were in flight when
	// it was fenced.
	minQuietPolls = 3
	// fenceValidity is for how long a mirror relies on the old cluster's answer that it is not
	// fenced. A cut-over takes longer than that after it has set the fence, because it polls at
	// least minQuietPolls times. So another mirror stops writing before the cut-over is done.
	fenceValidity = 2 * pollInterval
)

// runCutOver follows the old cluster until the new one can replace it, and then calls OnCutOver.
// After that it waits for KeepLeases, because the leases are renewed only while it runs.
func (m *mirror) runCutOver(ctx context.Context) error {
	res, err := m.fenceAndCompare(ctx)
	if err != nil {
		return err
	}
	m.OnCutOver(*res)
	deadline.Sleep(ctx, m.KeepLeases)
	return nil
}

// fenceAndCompare does the cut-over. It waits until the new cluster has nearly caught up. Unless
// NoFence is set, it then fences the old cluster: it raises a NOSPACE alarm there, so that puts are
// refused. It waits until the new cluster has everything, compares the keys and users of both, and
// renews the leases of the new one. After an error it lifts its fence again.
func (m *mirror) fenceAndCompare(ctx context.Context) (res *Result, err error) {
	m.step = "following before the cut-over"
	isCloseEnough := func() bool {
		behind, _ := m.lag.Behind(m.revision, time.Now())
		return behind <= maxFenceLag
	}
	if err := m.followChanges(ctx, isCloseEnough); err != nil {
		return nil, err
	}

	// Give up if another mirror has fenced the cluster. Otherwise a later failure of this mirror
	// would lift the other mirror's fence.
	if err := m.fence.check(ctx); err != nil {
		return nil, err
	}
	if !m.NoFence {
		defer func() {
			if err != nil {
				// lift always returns an error, which says whether the old cluster is open again.
				err = errors.Join(err, m.fence.lift(context.WithoutCancel(ctx)))
			}
		}()
		m.fence.isOwn = true // also if set fails, because its request may have been applied
		if err := m.fence.set(ctx, pb.AlarmRequest_ACTIVATE); err != nil {
			return nil, fmt.Errorf("fence the old cluster: %w", err)
		}
	}

	if err := m.awaitQuiet(ctx); err != nil {
		return nil, err
	}
	m.step = "comparing"
	keys, err := m.compareKeys(ctx, m.revision, math.MaxInt)
	if err != nil {
		return nil, err
	}

	// During the comparison the old cluster may have changed again: the fence stops neither
	// deletions nor the end of leases.
	if err := m.awaitQuiet(ctx); err != nil {
		return nil, err
	}

	if err := m.compareUsers(ctx); err != nil {
		return nil, err
	}

	// If the leases cannot be renewed in the new cluster, the clients have to stay at the old one.
	// So the leases are renewed before OnCutOver announces the cut-over.
	if err := newLeaseKeeper(m.to, m.leases.foreign).renewAll(ctx); err != nil {
		return nil, fmt.Errorf("renew the leases of the new cluster: %w", err)
	}

	return &Result{Revision: m.revision, Keys: keys, Leases: len(m.leases.known)}, nil
}

// awaitQuiet follows the old cluster until minQuietPolls polls in a row have found no difference in
// revisions and leases.
func (m *mirror) awaitQuiet(ctx context.Context) error {
	m.step, m.quietPolls = "waiting until nothing changes", 0
	m.leases.matched = time.Time{} // the next poll compares the leases
	return m.followChanges(ctx, func() bool {
		// While leases differ, each poll compares them again, and no poll counts as quiet.
		if m.leases.differences > 0 {
			m.leases.matched, m.quietPolls = time.Time{}, 0
		}
		return m.quietPolls >= minQuietPolls
	})
}

// fence is the mark of a cut-over: a NOSPACE alarm, with which the old cluster refuses puts and new
// leases.
type fence struct {
	cluster *clientv3.Client // the old cluster

	// isOwn says that this mirror has tried to raise the fence, and has not lifted it since. A
	// failed attempt counts too, because the cluster may have applied the request.
	isOwn bool

	// absent is the last time at which the old cluster is known to have had no fence: the time just
	// before check sent its last request that found none. It is zero until then.
	absent time.Time
}

// set raises or clears the fence.
func (f *fence) set(ctx context.Context, action pb.AlarmRequest_AlarmAction) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	return feed.SetFence(ctx, f.cluster.ActiveConnection(), site.FenceID, action)
}

// ensureAbsent returns errFenced if another mirror has fenced the old cluster for a cut-over. It is
// called before each write to the new cluster, and asks the old one unless that has answered within
// fenceValidity.
//
// No transaction can have the fence as a condition: the fence is in the other cluster, and a key
// for it in the new one would take a revision. So a request that was sent before the cut-over may
// still arrive after it, if it was on its way for more than a second:
//
//   - The transaction of a revision. The new cluster has had that revision since before the
//     cut-over, so the conditions of the transaction hold only if its keys have returned to the
//     versions that they had before it.
//   - The revocation of a lease. It had ended in the old cluster, and the cut-over has ended it in
//     the new one.
//   - The grant of a lease. It has no keys, and ends by itself.
//   - A keep-alive. The lease lives longer than its client needs it, at most for its TTL.
func (f *fence) ensureAbsent(ctx context.Context) error {
	// Round(0) selects the wall clock, which also counts the time in which this machine was
	// suspended.
	if age := time.Now().Round(0).Sub(f.absent); f.isOwn || age >= 0 && age < fenceValidity {
		return nil
	}
	return f.check(ctx)
}

// check asks the old cluster whether it is fenced, and returns errFenced if it is. Otherwise it
// sets f.absent to the time of the request. Each call adds an entry to the cluster's log.
func (f *fence) check(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	// Take the time before the request, because the fence may be set while the answer is in flight.
	// Round(0) selects the wall clock, which keeps counting while the machine is suspended.
	asked := time.Now().Round(0)
	alarms, err := f.cluster.AlarmList(ctx)
	if err != nil {
		return fmt.Errorf("ask the old cluster for its alarms: %w", err)
	}
	if slices.ContainsFunc(alarms.Alarms, func(a *pb.AlarmMember) bool { return a.GetMemberID() == site.FenceID }) {
		return errFenced
	}
	f.absent = asked
	return nil
}

// lift clears the fence after a cut-over that failed. It always returns an error, which tells the
// operator whether the old cluster accepts writes again.
func (f *fence) lift(ctx context.Context) error {
	if err := f.set(ctx, pb.AlarmRequest_DEACTIVATE); err != nil {
		return fmt.Errorf("the old cluster is still fenced; open it with `dolmen ctl alarm disarm` at the old cluster: %w", err)
	}
	f.isOwn = false
	return errors.New("the cut-over did not happen: the old cluster takes writes again, so keep the clients there")
}
