package main

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/bench/load"
	"github.com/dolmen-io/dolmen/bench/objects"
)

const (
	// podsPerNode is the number of pods for each lease.
	podsPerNode = 10
	// leaseShare is the fraction of the updates that renew a lease.
	leaseShare = 0.7
	// stampSize is the number of bytes at the end of a value that say when its update was due.
	stampSize = 8
)

// stampEpoch is the time from which the stamps in values count.
var stampEpoch = time.Now()

// object is a pod or a lease.
type object struct {
	key         []byte
	number      int
	appendValue func(b []byte, n, version int) []byte
	revision    int64 // of its last write, 0 before its creation
	busy        bool  // a write is in flight
}

// rotation hands out the objects of one kind in turn.
type rotation struct {
	all  []*object
	next int
}

// take returns the next object that is not busy, or nil.
func (r *rotation) take() *object {
	for range r.all {
		o := r.all[r.next%len(r.all)]
		if r.next++; !o.busy {
			o.busy = true
			return o
		}
	}
	return nil
}

// newestRevision returns the revision of the last known write.
func (r *rotation) newestRevision() (revision int64) {
	for _, o := range r.all {
		revision = max(revision, o.revision)
	}
	return revision
}

// inventory has the objects of a cluster. All clients share it.
type inventory struct {
	mu           sync.Mutex
	random       *rand.Rand
	pods, leases rotation
	uncreated    []*object
	revision     int64 // the newest one of all objects
	updates      int   // successful writes, without creations
	failures     int   // failed writes, which only a burst tolerates
}

func newInventory(pods int) *inventory {
	v := &inventory{random: rand.New(newRandom(0))}
	for _, n := range v.random.Perm(pods) {
		v.pods.all = append(v.pods.all, &object{key: objects.PodKey(n), number: n, appendValue: objects.AppendPod})
	}
	for _, n := range v.random.Perm(pods / podsPerNode) {
		v.leases.all = append(v.leases.all,
			&object{key: objects.LeaseKey(n), number: n, appendValue: objects.AppendLease})
	}
	v.uncreated = append(append(v.uncreated, v.pods.all...), v.leases.all...)

	// The age of a pod says nothing about its next update.
	v.random.Shuffle(pods, func(i, j int) { v.pods.all[i], v.pods.all[j] = v.pods.all[j], v.pods.all[i] })
	return v
}

// nextCreation returns an object that does not exist yet, or nil.
func (v *inventory) nextCreation() *object {
	v.mu.Lock()
	defer v.mu.Unlock()
	if len(v.uncreated) == 0 {
		return nil
	}
	o := v.uncreated[0]
	v.uncreated = v.uncreated[1:]
	return o
}

// nextUpdate returns the object that is updated next.
func (v *inventory) nextUpdate() *object {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.random.Float64() < leaseShare {
		if o := v.leases.take(); o != nil { // a burst can have all of them in flight
			return o
		}
	}
	return v.pods.take()
}

// recordWrite records the revision at which an object was written.
func (v *inventory) recordWrite(o *object, revision int64) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if o.revision != 0 {
		v.updates++
	}
	o.revision, o.busy, v.revision = revision, false, max(v.revision, revision)
}

// recordFailure ends a write that has failed. revision is the object's last known one.
func (v *inventory) recordFailure(o *object, revision int64) {
	v.mu.Lock()
	defer v.mu.Unlock()
	o.revision, o.busy = revision, false
	v.failures++
}

// progress returns the newest revision, and the number of updates so far.
func (v *inventory) progress() (revision int64, updates int) {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.revision, v.updates
}

// objectWriter writes objects as kube-apiserver does: a transaction puts the key if its revision is
// the known one, and reads it otherwise. Every transaction must succeed.
type objectWriter struct {
	inventory *inventory
	next      func() *object
	object    *object // in flight
	due       time.Time
	value     []byte
}

// SetDue implements load.Scheduled.
func (w *objectWriter) SetDue(due time.Time) { w.due = due }

func (w *objectWriter) NextRequest(b []byte) (*load.Method, []byte) {
	if w.object == nil { // otherwise the server has refused the request, which is repeated
		if w.object = w.next(); w.object == nil {
			return nil, b
		}
	}

	o := w.object
	w.value = o.appendValue(w.value[:0], o.number, int(o.revision))
	binary.LittleEndian.PutUint64(w.value[len(w.value)-stampSize:], uint64(w.due.Sub(stampEpoch)))
	return methodTxn, appendMessage(b, &pb.TxnRequest{
		Compare: []*pb.Compare{
			{Target: pb.Compare_MOD, Key: o.key, TargetUnion: &pb.Compare_ModRevision{ModRevision: o.revision}},
		},
		Success: []*pb.RequestOp{
			{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: o.key, Value: w.value}}},
		},
		Failure: []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: o.key}}}},
	})
}

func (w *objectWriter) CheckResponse(answer []byte) error {
	head, ok := findField(answer, 1)
	if !ok {
		return errors.Join(head.checkValid(), errNoHeader)
	}
	o := w.object
	if succeeded, ok := findField(answer, 2); !ok || succeeded.value == 0 {
		return fmt.Errorf("the update of %q at revision %d failed", o.key, o.revision)
	}
	revision, ok := findField(head.bytes, 3)
	if !ok || int64(revision.value) <= o.revision {
		return fmt.Errorf("the update of %q has no revision after %d", o.key, o.revision)
	}

	w.inventory.recordWrite(o, int64(revision.value))
	w.object = nil
	return nil
}

// appendMessage appends an encoded request to b.
func appendMessage(b []byte, m proto.Message) []byte {
	b, err := proto.MarshalOptions{}.MarshalAppend(b, m)
	if err != nil {
		panic(err) // only for strings that are not UTF-8, and there are none
	}
	return b
}
