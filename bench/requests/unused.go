package main

import (
	"context"
	"math/rand/v2"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/bench/load"
)

// unusedValueSize is the size of the values that are read after a pause, in bytes.
const unusedValueSize = 1 << 10

// coldReads is a load that reads values which no request has used for a while. Prepare creates them
// and waits.
type coldReads struct {
	plainLoad
	ctx      context.Context
	t        *target
	wait     time.Duration
	prepared bool
}

func startColdReads(ctx context.Context, s *scenario, o *options, t *target) (runner, error) {
	own := *t
	own.dataset = dataset{keys: o.unusedKeys, valueSize: unusedValueSize}
	c := &coldReads{ctx: ctx, t: &own, wait: o.unusedFor}
	order, next := rand.New(newRandom(0)).Perm(o.unusedKeys), &atomic.Int64{}
	var err error
	c.plainLoad, err = connectCallers(ctx, s, o, c.t, func(d dataset, p callerState) load.Caller {
		template := newTemplate(&pb.RangeRequest{Key: unused.key(0)}, unused, nil)
		return &coldReader{&reader{p, template, d.keys, d.valueSize, 1, 1}, order, next}
	})
	return c, err
}

// Prepare creates the values, and lets the server run without requests. Later runs read values that
// are left.
func (c *coldReads) Prepare(time.Duration, float64) error {
	if c.prepared {
		return nil
	}
	c.prepared = true
	if err := c.t.makeKeys(c.ctx, unused, c.t.keys); err != nil {
		return err
	}
	pause := time.NewTimer(c.wait)
	defer pause.Stop()
	select {
	case <-pause.C:
		return nil
	case <-c.ctx.Done():
		return context.Cause(c.ctx)
	}
}

// coldReader reads the keys in a random order that all callers share. A key is read again only
// after all others.
type coldReader struct {
	*reader
	order []int
	next  *atomic.Int64
}

func (r *coldReader) NextRequest(b []byte) (*load.Method, []byte) {
	r.beginRequest()
	r.setKey(r.order[int(r.next.Add(1))%len(r.order)], nil)
	return methodRange, append(b, r.message...)
}
