package main

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/bench/load"
)

// The gRPC methods that the callers use.
var (
	methodRange = &load.Method{Path: "/etcdserverpb.KV/Range"}
	methodPut   = &load.Method{Path: "/etcdserverpb.KV/Put"}
	methodTxn   = &load.Method{Path: "/etcdserverpb.KV/Txn"}
)

// dataset describes the keys that the requests use.
type dataset struct {
	keys      int // number of keys in the space pods
	valueSize int
}

// callerState is the context of a caller: its number, the revisions seen on its connection, and its
// own random numbers.
type callerState struct {
	revisionCheck
	number int
	random *rand.PCG
}

// randomBelow returns a random number below n.
func (s *callerState) randomBelow(n int) int { return int(s.random.Uint64() % uint64(n)) }

// putter puts random existing keys.
type putter struct {
	callerState
	template
	keys int
}

func newPutter(d dataset, p callerState) load.Caller {
	value := make([]byte, d.valueSize)
	fillRandom(value, p.random)
	return &putter{p, newTemplate(&pb.PutRequest{Key: pods.key(0), Value: value}, pods, value), d.keys}
}

func (p *putter) NextRequest(b []byte) (*load.Method, []byte) {
	p.beginRequest()
	p.setKey(p.randomBelow(p.keys), p.random)
	return methodPut, append(b, p.message...)
}

func (p *putter) CheckResponse(answer []byte) error { return p.checkWrite(answer) }

// reader reads single keys or ranges.
type reader struct {
	callerState
	template
	keys      int // number of keys that a get selects from; 0 for a fixed range
	valueSize int
	// pairs and count are the expected number of keys and the expected count of a response.
	pairs int
	count uint64
}

func newGetter(serializable bool) func(dataset, callerState) load.Caller {
	return func(d dataset, p callerState) load.Caller {
		request := &pb.RangeRequest{Key: pods.key(0), Serializable: serializable}
		return &reader{p, newTemplate(request, pods, nil), d.keys, d.valueSize, 1, 1}
	}
}

// newPager returns a caller that reads the first page of all pods, as a client does that begins to
// list them.
func newPager(size int) func(dataset, callerState) load.Caller {
	return func(d dataset, p callerState) load.Caller {
		request := &pb.RangeRequest{Key: []byte(pods), RangeEnd: pods.rangeEnd(), Limit: int64(size)}
		return &reader{p, newTemplate(request, pods, nil), 0, d.valueSize, min(size, d.keys), uint64(d.keys)}
	}
}

func newCounter(d dataset, p callerState) load.Caller {
	request := &pb.RangeRequest{Key: []byte(pods), RangeEnd: pods.rangeEnd(), CountOnly: true}
	return &reader{p, newTemplate(request, pods, nil), 0, d.valueSize, 0, uint64(d.keys)}
}

func (r *reader) NextRequest(b []byte) (*load.Method, []byte) {
	r.beginRequest()
	if r.keys > 0 {
		r.setKey(r.randomBelow(r.keys), nil)
	}
	return methodRange, append(b, r.message...)
}

func (r *reader) CheckResponse(answer []byte) error {
	var count uint64
	pairs, headed, f := 0, false, fieldIterator{rest: answer}
	for f.next() {
		switch f.number {
		case 1:
			if err := r.checkHeader(f.bytes, false); err != nil {
				return err
			}
			headed = true
		case 2:
			if err := r.checkPair(f.bytes); err != nil {
				return err
			}
			pairs++
		case 4:
			count = f.value
		}
	}
	switch {
	case f.broken || !headed:
		return errors.Join(f.checkValid(), errNoHeader)
	case pairs != r.pairs:
		return fmt.Errorf("%d keys, want %d", pairs, r.pairs)
	case count != r.count:
		return fmt.Errorf("count %d, want %d", count, r.count)
	}
	return nil
}

func (r *reader) checkPair(b []byte) error {
	kv, err := readKeyValue(b)
	switch {
	case err != nil:
		return err
	case r.keys > 0 && !bytes.Equal(kv.key, r.template.keys[0]):
		return fmt.Errorf("key %q, want %q", kv.key, r.template.keys[0])
	case len(kv.value) != r.valueSize:
		return fmt.Errorf("a value of %d bytes of key %q, want %d", len(kv.value), kv.key, r.valueSize)
	}
	return nil
}

// mixer selects one of its callers for each request, with fixed probabilities.
type mixer struct {
	callerState
	parts  []part
	all    int // sum of the weights
	chosen load.Caller
}

// part is a caller of a mixer, which selects it with a probability proportional to the weight.
type part struct {
	load.Caller
	weight int
}

// newMixer returns a caller that makes 70 % gets, 20 % puts and 10 % reads of a page of 50 keys.
func newMixer(d dataset, p callerState) load.Caller {
	return &mixer{p, []part{{newGetter(false)(d, p), 70}, {newPutter(d, p), 20}, {newPager(50)(d, p), 10}}, 100, nil}
}

// newPutGetMixer returns a caller that makes puts and gets in the proportion of their rates.
func newPutGetMixer(puts, gets int) func(dataset, callerState) load.Caller {
	return func(d dataset, p callerState) load.Caller {
		return &mixer{p, []part{{newPutter(d, p), puts}, {newGetter(false)(d, p), gets}}, puts + gets, nil}
	}
}

func (m *mixer) NextRequest(b []byte) (*load.Method, []byte) {
	at := m.randomBelow(m.all)
	for _, p := range m.parts {
		if at -= p.weight; at < 0 {
			m.chosen = p
			break
		}
	}
	return m.chosen.NextRequest(b)
}

func (m *mixer) CheckResponse(answer []byte) error { return m.chosen.CheckResponse(answer) }
