package main

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/bench/load"
)

// keyPool is the range of keys that exist and can be deleted, from next to end. All connections
// share it.
type keyPool struct{ next, end atomic.Int64 }

func (p *keyPool) takeKey() (n int, ok bool) {
	for {
		n := p.next.Load()
		if n >= p.end.Load() {
			return 0, false
		}
		if p.next.CompareAndSwap(n, n+1) {
			return int(n), true
		}
	}
}

// remover deletes a different existing key with each request.
type remover struct {
	callerState
	template
	*keyPool
}

var methodDelete = &load.Method{Path: "/etcdserverpb.KV/DeleteRange"}

func (r *remover) NextRequest(b []byte) (*load.Method, []byte) {
	n, ok := r.takeKey()
	if !ok {
		return nil, b
	}
	r.beginRequest()
	r.setKey(n, r.random)
	return methodDelete, append(b, r.message...)
}

func (r *remover) CheckResponse(answer []byte) error {
	if err := r.checkWrite(answer); err != nil {
		return err
	}
	if deleted, _ := findField(answer, 2); deleted.value != 1 {
		return fmt.Errorf("%d keys deleted for %q, want 1", deleted.value, r.keys[0])
	}
	return nil
}

// deleteLoad is a load that deletes keys. Prepare creates the keys.
type deleteLoad struct {
	plainLoad
	*keyPool
	ctx context.Context
	t   *target
}

func startDeletes(ctx context.Context, s *scenario, o *options, t *target) (runner, error) {
	r := &deleteLoad{ctx: ctx, t: t, keyPool: &keyPool{}}
	r.next.Store(int64(t.created[events]))
	r.end.Store(int64(t.created[events]))
	var err error
	r.plainLoad, err = connectCallers(ctx, s, o, t, func(_ dataset, p callerState) load.Caller {
		return &remover{p, newTemplate(&pb.DeleteRangeRequest{Key: events.key(0)}, events, nil), r.keyPool}
	})
	return r, err
}

// maxDeleteRate is a rate of deletes per second that no server is expected to reach. If one does,
// the run ends early.
const maxDeleteRate = 100_000

// Prepare creates the keys to be deleted.
func (l *deleteLoad) Prepare(long time.Duration, rate float64) error {
	if rate == 0 {
		rate = maxDeleteRate
	}
	want := int(l.next.Load()) + int(rate*(long+time.Millisecond).Seconds()) + 1
	if err := l.t.makeKeys(l.ctx, events, max(want, l.t.created[events])); err != nil {
		return err
	}
	l.end.Store(int64(l.t.created[events]))
	return nil
}
