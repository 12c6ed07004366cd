package robustness

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/testkit/clientcheck"
)

const (
	// A generation of keys is used for a while, then the next: the history of a key stays short
	// enough to be searched for an order. Few keys at a time make clients meet.
	keysInGeneration = 5
	generationLength = 400 // operations of all clients

	// maxPause is the longest pause of a client between two operations. The pauses leave processor
	// time for the members.
	maxPause = 30 * time.Millisecond
)

func dataKey(generation, i int) string { return fmt.Sprintf("data/%06d/%d", generation, i) }

func markKey(client int) string { return fmt.Sprintf("mark/%d", client) }

// connect returns a client for some members. It sends keep-alive pings only while a request is in
// flight, so an idle client does not notice a lost member. The password of a user is the user name.
func connect(user string, endpoints ...string) (*clientv3.Client, error) {
	return clientv3.New(clientv3.Config{
		Endpoints:            endpoints,
		DialTimeout:          5 * time.Second,
		Logger:               zap.NewNop(),
		Username:             user,
		Password:             user,
		DialKeepAliveTime:    time.Second,
		DialKeepAliveTimeout: 2 * time.Second,
	})
}

// client runs one operation after the other until its context ends. The operations are drawn from
// its seed.
type client struct {
	number     int
	rng        *rand.Rand
	etcd       *clientv3.Client
	journal    *journal
	started    *atomic.Int64 // operations of all clients
	serial     int
	last       map[string]string // what it has seen last under the keys of this generation, for swaps that fit
	generation int               // the generation of last
}

func newClient(number int, seed uint64, etcd *clientv3.Client, j *journal, started *atomic.Int64) *client {
	return &client{
		number:  number,
		rng:     rand.New(rand.NewPCG(seed, uint64(number))),
		etcd:    etcd,
		journal: j,
		started: started,
		last:    map[string]string{},
	}
}

func (c *client) run(ctx context.Context, maxPause time.Duration) {
	for ctx.Err() == nil && !c.journal.full() {
		c.journal.inFlight.RLock()
		op := c.drawOperation()
		// Some requests have a shorter timeout than the members, so that responses come too late.
		patience := 500*time.Millisecond + time.Duration(c.rng.Int64N(int64(10*time.Second)))
		call, cancel := context.WithTimeout(ctx, patience)
		err := c.execute(call, op)
		cancel()
		op.Returned = c.journal.now()
		c.journal.add(op, err)
		c.journal.inFlight.RUnlock()
		c.rememberValue(op, err)
		sleepContext(ctx, time.Duration(c.rng.Int64N(int64(maxPause))))
	}
}

// sleepContext waits for a while, or until ctx ends.
func sleepContext(ctx context.Context, d time.Duration) {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-ctx.Done():
	case <-timer.C:
	}
}

// drawOperation returns the next operation.
func (c *client) drawOperation() *clientcheck.Operation {
	generation := int(c.started.Add(1) / generationLength)
	if generation != c.generation {
		c.generation = generation
		clear(c.last)
	}
	op := &clientcheck.Operation{Client: c.number, Key: dataKey(generation, c.rng.IntN(keysInGeneration))}
	switch n := c.rng.IntN(100); {
	case n < 25:
		op.Kind = clientcheck.Get
	case n < 30:
		op.Kind = clientcheck.SerializableGet
	case n < 34:
		op.Kind, op.Key, op.Prefix = clientcheck.Range, "", fmt.Sprintf("data/%06d/", generation)
	case n < 69:
		op.Kind, op.ReadsKey = clientcheck.Put, c.rng.IntN(2) == 0
	case n < 79:
		op.Kind, op.Mark = clientcheck.Delete, markKey(c.number)
	default:
		op.Kind, op.ReadsKey = clientcheck.Swap, true
		if c.rng.IntN(4) > 0 {
			op.Expect = c.last[op.Key]
		}
	}
	if op.Writes() {
		c.serial++
		op.Value = fmt.Sprintf("%d.%d", c.number, c.serial)
	}
	op.Seen = c.journal.newest.Load()
	op.Called = c.journal.now()
	return op
}

// execute sends the request of an operation and records the response in it.
func (c *client) execute(ctx context.Context, op *clientcheck.Operation) error {
	switch op.Kind {
	case clientcheck.Put:
		return sendPut(ctx, c.etcd, op)
	case clientcheck.Delete:
		return sendDelete(ctx, c.etcd, op)
	case clientcheck.Swap:
		return sendSwap(ctx, c.etcd, op)
	}
	return sendRead(ctx, c.etcd, op)
}

func sendRead(ctx context.Context, etcd *clientv3.Client, op *clientcheck.Operation) error {
	var options []clientv3.OpOption
	switch op.Kind {
	case clientcheck.SerializableGet:
		options = append(options, clientv3.WithSerializable())
	case clientcheck.Range:
		options = append(options, clientv3.WithPrefix())
	}
	resp, err := etcd.Get(ctx, op.Key+op.Prefix, options...)
	if err != nil {
		return err
	}
	op.Revision = resp.Header.Revision
	for _, kv := range resp.Kvs {
		if op.Kind == clientcheck.Range {
			op.Pairs = append(op.Pairs,
				clientcheck.Pair{Key: string(kv.Key), Value: string(kv.Value), Mod: kv.ModRevision})
		} else {
			op.Found, op.Mod = string(kv.Value), kv.ModRevision
		}
	}
	return nil
}

func sendPut(ctx context.Context, etcd *clientv3.Client, op *clientcheck.Operation) error {
	var options []clientv3.OpOption
	if op.ReadsKey {
		options = append(options, clientv3.WithPrevKV())
	}
	if op.Lease != 0 {
		options = append(options, clientv3.WithLease(clientv3.LeaseID(op.Lease)))
	}
	resp, err := etcd.Put(ctx, op.Key, op.Value, options...)
	if err != nil {
		return err
	}
	op.Revision = resp.Header.Revision
	if resp.PrevKv != nil {
		op.Found, op.Mod = string(resp.PrevKv.Value), resp.PrevKv.ModRevision
	}
	return nil
}

func sendDelete(ctx context.Context, etcd *clientv3.Client, op *clientcheck.Operation) error {
	resp, err := etcd.Txn(ctx).Then(clientv3.OpDelete(op.Key), clientv3.OpPut(op.Mark, op.Value)).Commit()
	if err != nil {
		return err
	}
	op.Revision = resp.Header.Revision
	op.Removed = resp.Responses[0].GetResponseDeleteRange().Deleted > 0
	return nil
}

func sendSwap(ctx context.Context, etcd *clientv3.Client, op *clientcheck.Operation) error {
	fits := clientv3.Compare(clientv3.Value(op.Key), "=", op.Expect)
	if op.Expect == "" {
		fits = clientv3.Compare(clientv3.CreateRevision(op.Key), "=", 0)
	}
	resp, err := etcd.Txn(ctx).If(fits).Then(clientv3.OpPut(op.Key, op.Value)).Else(clientv3.OpGet(op.Key)).Commit()
	if err != nil {
		return err
	}
	op.Revision, op.Swapped = resp.Header.Revision, resp.Succeeded
	if !op.Swapped {
		for _, kv := range resp.Responses[0].GetResponseRange().Kvs {
			op.Found, op.Mod = string(kv.Value), kv.ModRevision
		}
	}
	return nil
}

// rememberValue remembers what is under a key now, for the next swap.
func (c *client) rememberValue(op *clientcheck.Operation, err error) {
	switch {
	case err != nil || op.Kind == clientcheck.Range:
	case op.Kind == clientcheck.Delete:
		c.last[op.Key] = ""
	case op.Kind == clientcheck.Put || op.Swapped:
		c.last[op.Key] = op.Value
	default:
		c.last[op.Key] = op.Found
	}
}
