// Package mirror copies the changes of an etcd cluster to a Dolmen cluster that began with its
// snapshot, and cuts over from the old cluster to the new one. Every key has the same revisions,
// version and lease in both.
//
// A mirror is a client of both clusters. It watches all changes of the old cluster and writes those
// of one revision in one transaction. The new cluster's revision is the position of the mirror,
// which has no other state: it can end and begin again at any time. This holds only while the
// mirror is the only writer of the new cluster. So each transaction has conditions, and the mirror
// checks the revision of each response. At the first mismatch it ends with an error that says what
// to do.
//
// Leases take no revision. The mirror grants them in the new cluster with the IDs of the old one,
// and keeps them alive as long as it runs: the old cluster decides when they end.
package mirror

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/client/feed"
	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
)

const (
	// pollInterval is how often both clusters are asked how far they are.
	pollInterval = 250 * time.Millisecond
	// leaseInterval is how often their leases are compared.
	leaseInterval = 5 * time.Second
	// watchTimeout is how long a watch may send nothing while the old cluster is ahead.
	watchTimeout = 30 * time.Second
	// startTimeout is how long the mirror waits for the first response of a cluster. The operator
	// may start the new cluster after the mirror, so that its leases are kept alive from the
	// beginning.
	startTimeout = 2 * time.Minute
)

// Options configure a mirror.
type Options struct {
	// From is the old cluster. To is the new one, which was restored from a snapshot of the old
	// one.
	From, To clientv3.Config
	// CutOver ends the mirror when the new cluster can replace the old one. Without CutOver, it
	// runs until its context ends.
	CutOver bool
	// NoFence leaves the old cluster open for writes at the cut-over. The operator has to stop the
	// writers.
	NoFence bool
	// KeepLeases is how long the new cluster's leases are kept alive after the cut-over, for
	// clients that are slow to come.
	KeepLeases time.Duration
	// OnProgress is called a few times a second. OnWarning is called with a text for the operator,
	// for example about users that the mirror does not copy.
	// OnCutOver is called once, when the clients can move to the new cluster. None is called after
	// Run has returned.
	OnProgress func(Progress)
	OnWarning  func(string)
	OnCutOver  func(Result)
}

// stepStarting is the first value of Progress.Step.
const stepStarting = "starting"

// Progress is the state of a running mirror.
type Progress struct {
	Step     string        // what the mirror does, such as "following"
	Compared int           // how many keys the present comparison has compared
	Revision int64         // of the new cluster
	Behind   int64         // how many revisions the new cluster is behind
	Lag      time.Duration // for how long the new cluster has been behind
	Leases   int           // of the new cluster
	Err      error         // why the mirror makes no progress; nil if it does
}

// Result describes the new cluster at the cut-over.
type Result struct {
	Revision     int64
	Keys, Leases int
}

// mirror is a running mirror. One goroutine owns its fields. A second one renews the leases, and a
// third one reads the watch.
type mirror struct {
	Options
	from, to *clientv3.Client
	fence    fence
	leases   leaseMatcher
	pipeline *pipeline

	revision int64 // the new cluster's revision up to which all writes are confirmed

	// sentRevision is the last revision that was sent to the new cluster. The request may still be
	// without a response.
	sentRevision int64

	// unverified is true until the mirror has handled its first revision from a watch. Until then,
	// a watch begins at revision instead of after it. The mirror compares the keys of that revision
	// in both clusters, to detect different histories.
	unverified bool

	step       string
	lag        feed.Lag
	watchTerm  feed.Term
	compared   int       // how many keys the present comparison has compared
	lastHeard  time.Time // when the watch last sent something, or began
	quietPolls int       // how many polls in a row found both clusters at the same revision
	lastError  error     // why the mirror makes no progress, for Progress.Err; nil if it does
}

// Run copies the changes of the old cluster to the new one, revision by revision. If it is
// interrupted, the next Run continues from the revision that the new cluster has reached.
//
// With o.CutOver, Run returns after the cut-over, and fails if ctx ends before that. Without it,
// Run continues until ctx ends, which is not an error.
//
// At the end, Run renews the leases of the new cluster a final time. If that fails, it returns the
// error, or only warns if the cut-over has succeeded.
func Run(ctx context.Context, o Options) error {
	o.From, o.To = reconnectSoon(o.From), reconnectSoon(o.To)
	from, err := connect(ctx, o.From, "the old cluster", o.OnProgress)
	if err != nil {
		return o.unlessStopped(ctx, err)
	}
	defer func() { _ = from.Close() }() // nothing of it is needed any more

	to, err := connect(ctx, o.To, "the new cluster", o.OnProgress)
	if err != nil {
		return o.unlessStopped(ctx, err)
	}
	defer func() { _ = to.Close() }()

	m := newMirror(o, from, to)
	defer m.leases.disconnect()
	defer m.pipeline.close()

	// The keeper renews the leases of the new cluster until m.run returns. It ignores the end of
	// ctx, because m.run may still be cleaning up then. stopKeeper starts the final renewal, which
	// gives the clients or the next mirror the whole TTL to take over.
	var renewErr error // of the final renewal
	stopKeeper := chans.Start(context.WithoutCancel(ctx), func(ctx context.Context) {
		renewErr = newLeaseKeeper(to, m.leases.foreign).run(ctx)
	})
	err = m.run(ctx)
	stopKeeper()

	switch {
	case err != nil: // an error of the mirror itself matters more than renewErr
		return err
	case renewErr == nil:
		return nil
	case o.CutOver: // the cut-over has succeeded, which included a renewal of the leases
		o.OnWarning(fmt.Sprintf(
			"the leases of the new cluster could not be renewed a last time, so switch the clients now: %s",
			rpcerr.Text(renewErr)))
		return nil
	}
	return fmt.Errorf("renew the leases of the new cluster for the last time: %w", renewErr)
}

// unlessStopped returns err, or nil if the mirror was stopped in the normal way: without a
// cut-over, that is the end of ctx.
func (o *Options) unlessStopped(ctx context.Context, err error) error {
	if ctx.Err() != nil && !o.CutOver {
		return nil
	}
	return err
}

func newMirror(o Options, from, to *clientv3.Client) *mirror {
	m := &mirror{
		Options:    o,
		from:       from,
		to:         to,
		fence:      fence{cluster: from},
		pipeline:   &pipeline{to: to, cfg: o.To, window: maxPipeline},
		unverified: true,
		step:       stepStarting,
	}
	m.leases = leaseMatcher{
		from:    memberConn{client: from},
		to:      memberConn{client: to},
		fence:   &m.fence,
		known:   map[int64]bool{},
		seen:    map[int64]bool{},
		foreign: &leaseSet{},
	}
	return m
}

// run checks that the new cluster is a copy of the old one, and then follows the old cluster. With
// CutOver it returns after the cut-over, otherwise when ctx ends.
func (m *mirror) run(ctx context.Context) error {
	err := m.checkCopy(ctx)
	switch {
	case err != nil: // handled below, like the errors of the other cases
	case m.CutOver:
		err = m.nameRefusingCluster(ctx, m.runCutOver(ctx))
	default:
		m.step = "following"
		neverEnough := func() bool { return false }
		err = m.nameRefusingCluster(ctx, m.followChanges(ctx, neverEnough))
	}
	return m.addAdvice(context.WithoutCancel(ctx), m.unlessStopped(ctx, err))
}

// checkCopy checks that the new cluster is a copy of the old one, and sets m.revision to the new
// cluster's revision, from which the mirror continues. It changes no keys.
//
// It also fails if a cut-over has fenced the old cluster against writes, if the new one has an
// alarm, or if both are the same cluster. Different users only cause a warning. But with m.CutOver,
// it is an error if authentication is on only in the old cluster.
func (m *mirror) checkCopy(ctx context.Context) error {
	// Wait until both clusters answer.
	if _, err := m.awaitRevision(ctx, m.from, "the old cluster"); err != nil {
		return err
	}
	var err error
	if m.revision, err = m.awaitRevision(ctx, m.to, "the new cluster"); err != nil {
		return err
	}
	// Ask the old cluster again, because the wait for the new one may have taken a while.
	oldRevision, err := m.awaitRevision(ctx, m.from, "the old cluster")
	if err != nil {
		return err
	}

	m.sentRevision = m.revision // no write is in flight yet
	m.lag.AddSample(oldRevision, time.Now())
	if m.revision > oldRevision {
		return divergedError(
			"it is at revision %d and the old one at %d, so it has changes of its own, as after a cut-over",
			m.revision, oldRevision)
	}

	if err := m.fence.check(ctx); err != nil {
		return err
	}
	alarms, err := m.to.AlarmList(ctx)
	if err != nil {
		return fmt.Errorf("ask the new cluster for its alarms: %w", err)
	}
	if len(alarms.Alarms) > 0 {
		return fmt.Errorf(
			"the new cluster has the alarm %v, perhaps from the snapshot: fix its cause, then run `dolmen ctl alarm disarm` at the new cluster",
			alarms.Alarms[0].GetAlarm())
	}

	if err := m.checkDistinct(ctx); err != nil {
		return err
	}

	// Comparing all keys would take long, but the first page may already reveal a wrong copy.
	const maxPages = 1
	if _, err := m.compareKeys(ctx, m.revision, maxPages); err != nil {
		return err
	}
	return m.compareUsers(ctx)
}

// awaitRevision waits until a cluster answers, and returns its revision. name describes the cluster
// in errors. It gives up after startTimeout, or at once after an error that a retry cannot cure.
func (m *mirror) awaitRevision(ctx context.Context, client *clientv3.Client, name string) (int64, error) {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()

	var cause error
	for {
		revision, err := revisionOf(ctx, client)
		switch {
		case err == nil:
			m.lastError = nil // progress reports no longer show an earlier attempt's error
			return revision, nil
		case isFinal(err):
			return 0, fmt.Errorf("%s: %w", name, err)
		}

		// After the timeout, err may name only the timeout. An earlier error is more useful then.
		hasEnded := ctx.Err() != nil
		if !hasEnded || cause == nil {
			cause = fmt.Errorf("%s at %v does not answer: %w", name, client.Endpoints(), err)
		}
		if hasEnded {
			return 0, cause
		}
		m.pauseAfter(ctx, cause)
	}
}

// checkDistinct returns an error if --from and --to are the same cluster. It cannot compare cluster
// IDs, which are made from names and addresses and may be equal in two clusters. So it grants a
// lease in the new cluster, looks for it in the old one, and revokes it. If the mirror is stopped
// in between, the lease expires after a minute (endedTTL).
func (m *mirror) checkDistinct(ctx context.Context) error {
	// The ID is random and positive: 0 would let the cluster choose one.
	id := clientv3.LeaseID(rand.Int64N(1<<62) + 1)
	if _, err := pb.NewLeaseClient(m.to.ActiveConnection()).LeaseGrant(ctx, &pb.LeaseGrantRequest{
		ID:  int64(id),
		TTL: endedTTL,
	}); err != nil {
		return fmt.Errorf("grant a lease in the new cluster: %w", err)
	}

	// The lease is revoked even if the old cluster has not answered.
	oldLease, err := m.from.TimeToLive(ctx, id)
	_, revokeErr := m.to.Revoke(ctx, id)
	if err != nil || revokeErr != nil {
		return fmt.Errorf("check whether both are the same cluster: %w", errors.Join(err, revokeErr))
	}
	if oldLease.GrantedTTL > 0 { // the old cluster has the lease
		return errors.New("--from and --to are the same cluster")
	}
	return nil
}

// followChanges writes the changes of the old cluster to the new one until enough returns true. It
// calls enough after each poll of the clusters.
func (m *mirror) followChanges(ctx context.Context, enough func() bool) error {
	for {
		if err := m.followWatch(ctx, enough); !errors.Is(err, errSilent) {
			return err
		}
	}
}

// errSilent says that a watch sends no events although there are some, for example because the disk
// of its member hangs.
var errSilent = errors.New("the watch of the old cluster is silent")

// followWatch opens one watch on the old cluster, and writes its changes to the new cluster. It
// polls both clusters every pollInterval, and returns nil if enough returns true after a poll. It
// returns errSilent if the watch has stalled; the caller should then open another one.
func (m *mirror) followWatch(ctx context.Context, enough func() bool) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	m.lastHeard = time.Now()

	// The watch normally begins with the first revision that the new cluster lacks.
	g := feed.Gatherer{Next: m.revision + 1}
	if m.unverified {
		// Begin one revision earlier, so that writeRevisions can compare that revision in both
		// clusters and detect different histories. The watch may skip it, if its events were
		// compacted or the store was empty.
		g = feed.Gatherer{Next: m.revision, MayMiss: true}
	}
	g.Term = &m.watchTerm
	changes := watchChanges(ctx, m.from, g)

	clock := time.NewTicker(pollInterval)
	defer clock.Stop()
	for {
		select {
		case batch := <-changes:
			if err := m.writeRevisions(ctx, batch.appendPending(changes)); err != nil {
				return err
			}
		case <-clock.C:
			if err := m.pollClusters(ctx); err != nil {
				return err
			}
			if enough() {
				return nil
			}
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// writeRevisions writes a batch of revisions from the watch to the new cluster, and advances
// m.revision. If the batch begins with m.revision itself, that revision is only compared.
//
// The watch sends revisions and errors in separate batches, but appendPending may have joined them.
// The revisions are then written first. The watch's error is returned if a retry cannot help.
// Otherwise the watch resumes by itself, and the error is only kept in m.lastError.
func (m *mirror) writeRevisions(ctx context.Context, batch watchBatch) error {
	m.lastHeard = time.Now()
	m.grantMissingLeases(ctx, batch.revisions)

	for rest := batch.revisions; len(rest) > 0; {
		written, err := m.writeFirstRevisions(ctx, rest)
		if err != nil {
			return err
		}
		// Without an error, written is at least 1.
		m.revision = rest[written-1].Number
		m.unverified = false // later watches begin after m.revision, and compare nothing
		m.lastError = nil
		rest = rest[written:]
	}

	if isFinal(batch.err) {
		return batch.err
	}
	if batch.err != nil {
		m.lastError = batch.err
	}
	return nil
}

// writeFirstRevisions makes sure that the new cluster has at least the first of the revisions.
// Unless it fails, it returns how many of them the cluster has now.
func (m *mirror) writeFirstRevisions(ctx context.Context, revisions []feed.Revision) (int, error) {
	first := revisions[0]
	if first.Number == m.revision { // the new cluster had this revision already at the start
		return 1, m.verifyRevision(ctx, first)
	}
	if written := m.writePipelined(ctx, revisions); written > 0 {
		return written, nil
	}
	return 1, m.writeRevision(ctx, first)
}

// pollClusters checks whether the new cluster has caught up, and counts in m.quietPolls how many
// polls in a row have found that. Through compareClusters, it also keeps the leases of the new
// cluster up to date. Each poll reports the progress, even if it fails.
//
// It returns errSilent if the old cluster is ahead and the watch has sent nothing for watchTimeout.
// It also returns errors that a retry cannot mend, such as ErrDiverged. Other errors are only kept
// in m.lastError, and the next poll tries again.
func (m *mirror) pollClusters(ctx context.Context) error {
	defer m.reportProgress()

	oldRevision, err := m.compareClusters(ctx)
	if isFinal(err) {
		return err
	}
	if err != nil {
		m.lastError, m.quietPolls = err, 0
		return nil
	}

	if oldRevision == m.revision { // the new cluster has everything
		m.lastError = nil
		m.quietPolls++
		return nil
	}

	// The old cluster is ahead, so the watch should be sending its changes.
	m.quietPolls = 0
	if time.Since(m.lastHeard) > m.watchTerm.Scale(watchTimeout) {
		m.watchTerm.Lengthen()
		m.lastError = errSilent
		return errSilent
	}
	return nil
}

// compareClusters returns the revision of the old cluster, after it has checked that both clusters
// are at revisions that the mirror expects. An unexpected revision is an ErrDiverged, which ends
// the mirror. Once per leaseInterval, it also grants and revokes leases in the new cluster to match
// those of the old one. With any error, the caller must ignore the returned revision.
func (m *mirror) compareClusters(ctx context.Context) (int64, error) {
	oldRevision, oldErr := revisionOf(ctx, m.from)
	if oldErr == nil {
		m.lag.AddSample(oldRevision, time.Now())
		if oldRevision < m.revision {
			return 0, divergedError(
				"the old one went back to revision %d from %d or more, as after a backup was restored",
				oldRevision, m.revision)
		}
	}

	// The new cluster is asked even if the old one does not answer. After a cut-over, the old one
	// may be gone and clients write to the new one. The mirror then has to end, so that it does not
	// keep their leases alive for ever.
	newRevision, newErr := revisionOf(ctx, m.to)

	// If the new cluster has answered, it must have all confirmed revisions, and none that the
	// mirror has not sent.
	isExpected := m.revision <= newRevision && newRevision <= m.sentRevision
	if newErr == nil && !isExpected {
		return 0, revisionError(newRevision, m.revision)
	}

	if err := cmp.Or(oldErr, newErr); err != nil {
		return 0, err
	}
	return oldRevision, m.leases.matchIfDue(ctx)
}

func (m *mirror) reportProgress() {
	p := Progress{
		Step:     m.step,
		Compared: m.compared,
		Revision: m.revision,
		Leases:   len(m.leases.known),
		Err:      m.lastError,
	}
	p.Behind, p.Lag = m.lag.Behind(m.revision, time.Now())
	m.OnProgress(p)
}

// Errors that end a mirror. They are wrapped with the details.
var (
	// ErrDiverged says that the new cluster is no copy of the old one any more.
	ErrDiverged = errors.New("the new cluster is not a copy of the old one")
	// ErrCompacted says that the old cluster has compacted revisions that the new one still needs.
	ErrCompacted = errors.New("the old cluster has compacted what the new one needs")
)

// errFenced says that an earlier cut-over has fenced the old cluster, which the new one must not
// follow any more.
var errFenced = rpcerr.Final(
	errors.New("the old cluster is fenced, as after a cut-over: its clients have switched to the new one; " +
		"if they have not, as after a cut-over that was killed, open it with `dolmen ctl alarm disarm` at the old cluster and start the mirror again"),
)

// restartAdvice tells the operator what to do when the new cluster cannot follow any more. A mirror
// cannot know whether clients have gone over: the old cluster may have been opened again since, or
// was never fenced. So the advice begins with the case in which a restart would lose their writes.
const restartAdvice = "if clients use the new cluster already, keep it and do not start a mirror, because their writes are only there; " +
	"otherwise start over: save a new snapshot of the old cluster, restore it with --keep-revisions for each member of the new one, and start the mirror at once"

func divergedError(format string, args ...any) error {
	return rpcerr.Final(fmt.Errorf("%w: %s", ErrDiverged, fmt.Sprintf(format, args...)))
}

func compactedError(need, has int64) error {
	return rpcerr.Final(fmt.Errorf("%w: revision %d is needed, and it keeps those from %d on", ErrCompacted, need, has))
}

// addAdvice adds to an error what the operator should do, if the new cluster cannot follow the old
// one any more. If another mirror has cut over to the new cluster, the advice is to keep that
// cluster.
func (m *mirror) addAdvice(ctx context.Context, err error) error {
	if !errors.Is(err, ErrDiverged) && !errors.Is(err, ErrCompacted) {
		return err
	}
	if !m.fence.isOwn && errors.Is(m.fence.check(ctx), errFenced) {
		return fmt.Errorf("%w; %w", err, errFenced)
	}
	return fmt.Errorf("%w; %s", err, restartAdvice)
}

// isFinal reports whether a retry would fail with the same error. An address without etcd's API is
// a mistake too, which a mirror would otherwise retry without end.
func isFinal(err error) bool { return rpcerr.IsFinal(err) || status.Code(err) == codes.Unimplemented }
