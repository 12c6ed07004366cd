//go:build linux

package main

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/objects"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
)

const (
	// compactionInterval is that of bench/requests, a thirtieth of kube-apiserver's.
	compactionInterval = 10 * time.Second

	// maxInFlight is kube-apiserver's default of --max-mutating-requests-inflight.
	maxInFlight = 200

	// stampBytes at the end of a value say when its update was due.
	stampBytes = 8
)

// traffic imitates a kube-apiserver at each member, which updates objects and watches all of them.
// Updates are due at random times.
type traffic struct {
	data objects.Cluster
	rate float64 // updates a second, of all members together
	long time.Duration
}

// trafficRun is the state of a run. All its latencies count from the time when an update was due.
type trafficRun struct {
	cluster *cluster
	began   time.Time
	fail    context.CancelCauseFunc
	events  []measure.Latencies // by member; each belongs to its watch until the run ends
	watched []atomic.Int64      // by member: the revision of its last event

	mu       sync.Mutex
	updates  measure.Latencies
	revision int64 // of the newest update
}

// run returns when each member has sent the events of all updates.
func (t traffic) run(ctx context.Context, c *cluster) (*trafficRun, error) {
	var background, updating sync.WaitGroup
	defer background.Wait()
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)

	status, err := c.readStatus(ctx)
	if err != nil {
		return nil, err
	}
	n := len(c.members)
	r := &trafficRun{
		cluster: c, began: time.Now(), fail: fail,
		events: make([]measure.Latencies, n), watched: make([]atomic.Int64, n),
	}
	for i := range n {
		r.watched[i].Store(status.GetHeader().GetRevision())
		background.Go(func() { fail(fmt.Errorf("watch: %w", r.watch(ctx, i))) })
	}
	background.Go(func() { r.compactRegularly(ctx) })

	random, inFlight := rand.New(rand.NewPCG(2, 2)), make(chan struct{}, n*maxInFlight)
	for i, due := 0, time.Duration(0); due < t.long && deadline.Sleep(ctx, due-time.Since(r.began)); i++ {
		key, value := t.data.Update(i)
		binary.LittleEndian.PutUint64(value[len(value)-stampBytes:], uint64(due))
		inFlight <- struct{}{}
		updating.Go(func() {
			r.update(ctx, c.members[i%n], key, value)
			<-inFlight
		})
		due += time.Duration(random.ExpFloat64() / t.rate * float64(time.Second))
	}
	updating.Wait()

	for r.watchedByAll() < r.revision && deadline.Sleep(ctx, 10*time.Millisecond) {
	}
	return r, context.Cause(ctx)
}

// sinceDue returns the time since the update with a value was due.
func (r *trafficRun) sinceDue(value []byte) time.Duration {
	return time.Since(r.began) - time.Duration(binary.LittleEndian.Uint64(value[len(value)-stampBytes:]))
}

// update writes an object in a transaction, as kube-apiserver does.
func (r *trafficRun) update(ctx context.Context, m *member, key, value []byte) {
	res, err := pb.NewKVClient(m.conn).Txn(ctx, &pb.TxnRequest{
		Compare: []*pb.Compare{{
			Key: key, Target: pb.Compare_MOD, Result: pb.Compare_GREATER, TargetUnion: &pb.Compare_ModRevision{},
		}},
		Success: []*pb.RequestOp{newPutOp(key, value)},
	})
	if err == nil && !res.GetSucceeded() {
		r.fail(fmt.Errorf("%s does not exist", key))
	}
	if err != nil && !r.cluster.mayFail {
		r.fail(fmt.Errorf("update: %w", err))
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	r.updates.Add(r.sinceDue(value))
	r.revision = max(r.revision, res.GetHeader().GetRevision())
}

// watch receives the events of member i until an error.
func (r *trafficRun) watch(ctx context.Context, i int) error {
	stream, err := pb.NewWatchClient(r.cluster.members[i].conn).Watch(ctx)
	if err != nil {
		return err
	}
	create := &pb.WatchCreateRequest{
		Key: []byte("/registry/"), RangeEnd: []byte("/registry0"), StartRevision: r.watched[i].Load() + 1, PrevKv: true,
	}
	err = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}})
	if err != nil {
		return err
	}

	for {
		res, err := stream.Recv()
		if err != nil {
			return err
		}
		if res.GetCanceled() {
			return errors.New("the member has canceled it")
		}
		for _, event := range res.GetEvents() {
			r.events[i].Add(r.sinceDue(event.GetKv().GetValue()))
			r.watched[i].Store(event.GetKv().GetModRevision())
		}
	}
}

// watchedByAll returns the newest revision that all watches have received.
func (r *trafficRun) watchedByAll() int64 {
	revision := r.watched[0].Load()
	for i := range r.watched {
		revision = min(revision, r.watched[i].Load())
	}
	return revision
}

func (r *trafficRun) compactRegularly(ctx context.Context) {
	kv := pb.NewKVClient(r.cluster.members[leader].conn)
	for wait := compactionInterval / 2; deadline.Sleep(ctx, wait); wait = compactionInterval {
		_, err := kv.Compact(ctx, &pb.CompactionRequest{Revision: r.watchedByAll()})
		if err != nil && !r.cluster.mayFail {
			r.fail(fmt.Errorf("compact: %w", err))
		}
	}
}
