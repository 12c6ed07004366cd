package sim

import (
	"errors"
	"fmt"
	prng "math/rand/v2"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/testkit/clientcheck"
)

// requestTimeout is how long a client waits for an answer. It is shorter than the timeout of
// consensus, so that some answers come too late.
const requestTimeout = 2 * time.Second

// client is one client of the cluster. It has one request at a time.
type client struct {
	*world
	number  int
	at      *simMember // the member that receives its requests
	busy    bool
	serial  int
	retryOp *operation // to be sent again, because its outcome is unknown
	lease   heldLease
}

func (w *world) startClients() {
	for i := range w.scenario.clients {
		c := &client{world: w, number: i, at: pick(w, w.members)}
		w.clients = append(w.clients, c)
		w.afterFunc(w.randomDuration(0, time.Second), c.startRequest)
	}
}

// startRequest begins the client's next request.
func (c *client) startRequest() {
	if c.quiescing && c.lease.id == 0 {
		return
	}
	if c.busy {
		return
	}
	c.busy = true
	switch n := c.rng.IntN(100); {
	case c.quiescing || n < 15:
		c.useLease()
	case n < 16:
		c.requestCompaction()
	default:
		c.requestData()
	}
}

// finishRequest ends a request. The next one follows after a pause.
func (c *client) finishRequest() {
	c.busy = false
	think := c.randomDuration(time.Millisecond, 60*time.Millisecond)
	if c.result.Operations > wantOperations {
		think *= 10 // the seed waits for something else
	}
	if c.now < c.quietUntil && !c.quiescing {
		think = c.randomDuration(0, 2*(c.quietUntil-c.now))
	}
	c.afterFunc(think, c.startRequest)
}

// callMember runs ask at the client's member. The first reply ends the request. lost is called if
// there is none when requestTimeout has ended or the member's life has, and then what was asked may
// have happened or happen later.
func (c *client) callMember(ask func(m *simMember, reply func(func())), lost func()) {
	if c.at.gone || !c.at.up || c.chance(3) {
		c.at = c.pickRunning()
	}
	open := true
	end := func(run func()) {
		if open {
			open = false
			run()
			c.finishRequest()
		}
	}
	m, life := c.at, c.at.lives
	giveUp := func() {
		end(func() {
			lost()
			c.at = c.pickRunning()
		})
	}
	reply := func(run func()) {
		if m.isReplica() {
			c.result.AtReplica++
		}
		c.afterFunc(c.net.messageDelay(), func() { end(run) })
	}
	c.afterFunc(c.net.messageDelay(), func() {
		if !m.up || m.stopping {
			giveUp()
			return
		}
		m.afterFunc(0, func() { ask(m, reply) })
		c.watchLife(m, life, &open, giveUp)
	})
	c.afterFunc(requestTimeout, giveUp)
}

// watchLife notices now and then that a member is gone, as a broken connection.
func (c *client) watchLife(m *simMember, life int, open *bool, lost func()) {
	c.afterFunc(200*time.Millisecond, func() {
		switch {
		case !*open:
		case !m.up || m.lives != life:
			lost()
		default:
			c.watchLife(m, life, open, lost)
		}
	})
}

// pickRunning returns a member to send a request to, a running one if there is one.
func (w *world) pickRunning() *simMember {
	var there []*simMember
	for _, m := range w.members {
		if m.up && !m.gone {
			there = append(there, m)
		}
	}
	if len(there) == 0 {
		return pick(w, w.members)
	}
	return pick(w, there)
}

// dataPrefix is the prefix of all data keys.
const dataPrefix = "data/"

func dataKey(i int) string { return fmt.Sprintf("%s%d", dataPrefix, i) }

// drawOperation returns an operation, one that was lost again or a new one.
func (c *client) drawOperation() *operation {
	op := &operation{}
	op.Client = c.number
	if lost := c.retryOp; lost != nil {
		c.retryOp = nil
		op.Kind, op.Key, op.Prefix, op.Value, op.Expect = lost.Kind, lost.Key, lost.Prefix, lost.Value, lost.Expect
		return op
	}
	c.serial++
	op.Key, op.Value = dataKey(c.rng.IntN(c.scenario.keys)), fmt.Sprintf("c%d.%d", c.number, c.serial)
	switch n := c.rng.IntN(100); {
	case n < 30:
		op.Kind = clientcheck.Get
	case n < 40:
		op.Kind = clientcheck.SerializableGet
	case n < 45:
		op.Kind, op.Prefix = clientcheck.Range, dataPrefix
	case n < 75:
		op.Kind = clientcheck.Put
	case n < 82:
		op.Kind = clientcheck.Delete
	default:
		op.Kind, op.Expect = clientcheck.Swap, c.responses.likelyValue(c.rng, op.Key)
	}
	return op
}

// requestData is one operation on data keys.
func (c *client) requestData() {
	op := c.drawOperation()
	c.responses.recordCall(op)
	c.callMember(func(m *simMember, reply func(func())) {
		if !op.Writes() {
			c.readData(m, op, reply)
			return
		}
		if err := m.admitWrite(op); err != nil {
			reply(func() { c.recordRefusal(op, err) })
			return
		}
		op.request = m.propose(op.raftRequest(), func(r request.Result, err error) {
			reply(func() { c.recordWrite(op, r, err) })
		})
	}, func() { c.recordLost(op) })
}

// raftRequest returns what an operation that writes proposes.
func (op *operation) raftRequest() *pb.InternalRaftRequest {
	put := &pb.PutRequest{Key: []byte(op.Key), Value: []byte(op.Value)}
	switch op.Kind {
	case clientcheck.Put:
		return &pb.InternalRaftRequest{Put: put}
	case clientcheck.Delete:
		return &pb.InternalRaftRequest{DeleteRange: &pb.DeleteRangeRequest{Key: []byte(op.Key)}}
	}
	is := &pb.Compare{Key: []byte(op.Key), Result: pb.Compare_EQUAL, Target: pb.Compare_VALUE,
		TargetUnion: &pb.Compare_Value{Value: []byte(op.Expect)}}
	if op.Expect == "" {
		is.Target, is.TargetUnion = pb.Compare_CREATE, &pb.Compare_CreateRevision{}
	}
	return &pb.InternalRaftRequest{Txn: &pb.TxnRequest{Compare: []*pb.Compare{is},
		Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: put}}}}}
}

// recordWrite notes the answer to a write. An error other than errLost says that the request
// certainly was not carried out.
func (c *client) recordWrite(op *operation, r request.Result, err error) {
	if errors.Is(err, errLost) {
		c.recordLost(op)
		return
	}
	if err == nil {
		err = r.Err
	}
	if errors.Is(err, consensus.ErrDiskFull) {
		c.recordRefusal(op, err)
		return
	}
	if err != nil {
		c.tracef("client %d: %s %s: %v", c.number, op.Kind, op.Key, err)
		return
	}
	switch resp := r.Response.(type) {
	case *state.DeleteResponse:
		op.Removed = resp.Deleted > 0
	case *state.TxnResponse:
		op.Swapped = resp.Succeeded
	}
	op.Revision = r.Revision
	c.recordResponse(op)
}

// readData reads a key, or all of them at a revision that is not long ago.
func (c *client) readData(m *simMember, op *operation, reply func(func())) {
	m.awaitReadIndex(op.Kind != clientcheck.SerializableGet && !c.options.bugs.staleReads, func(err error) {
		if err != nil {
			reply(func() {})
			return
		}
		v := m.state.AcquireView()
		defer v.Release()
		what := mvcc.RangeOptions{Key: []byte(op.Key)}
		if op.Kind == clientcheck.Range {
			op.At = max(1, v.KV.CurrentRevision()-c.rng.Int64N(40))
			what = mvcc.RangeOptions{Key: []byte(dataPrefix), End: []byte("data0"), Revision: op.At}
		}
		res, err := v.KV.Range(what)
		switch {
		case errors.Is(err, mvcc.ErrCompacted):
			reply(func() {})
			return
		case err != nil:
			c.reportViolation("failure", "%s cannot read %s: %v", m.name, op.Key, err)
			return
		}
		op.Revision = res.Revision
		for _, encoded := range res.KVs {
			kv, err := mvcc.DecodeKeyValue(encoded)
			if err != nil {
				c.reportViolation("failure", "%s has read what is no key-value: %v", m.name, err)
			}
			op.Pairs = append(op.Pairs,
				clientcheck.Pair{Key: string(kv.Key), Value: string(kv.Value), Mod: kv.ModRevision})
		}
		if len(op.Pairs) > 0 && op.Kind != clientcheck.Range {
			op.Found, op.Mod = op.Pairs[0].Value, op.Pairs[0].Mod
		}
		reply(func() { c.recordResponse(op) })
	})
}

func (c *client) recordResponse(op *operation) {
	c.result.Operations++
	c.tracef("client %d: %s %s %q at %d: %q %v", c.number, op.Kind, op.Key, op.Value, op.Revision, op.Found, op.Swapped)
	c.responses.checkResponse(op)
}

func (c *client) recordLost(op *operation) {
	c.result.Unknown++
	c.tracef("client %d: %s %s %q: no answer", c.number, op.Kind, op.Key, op.Value)
	c.responses.recordLost(op)
	if c.chance(50) {
		c.retryOp = op
	}
}

// requestCompaction asks for a compaction a bit behind the newest revision.
func (c *client) requestCompaction() {
	c.callMember(func(m *simMember, reply func(func())) {
		current, compacted := m.state.Revisions()
		at := current - c.rng.Int64N(100)
		if at <= max(compacted, 1) {
			reply(func() {})
			return
		}
		m.propose(&pb.InternalRaftRequest{Compaction: &pb.CompactionRequest{Revision: at}},
			func(request.Result, error) { reply(func() { c.result.Operations++ }) })
	}, func() { c.result.Unknown++ })
}

// responseChecker checks the responses that clients got about data keys. It knows all writes of the
// clients.
type responseChecker struct {
	*world
	operations []*operation        // that were answered, and writes that were not
	written    map[string][]string // values by key, newest last, whether or not they were written
	seen       int64               // newest revision that any client has seen
}

// operation is a request on data keys.
type operation struct {
	clientcheck.Operation
	request uint64 // ID of the proposal of a write
}

// recordCall records an operation before it is sent.
func (c *responseChecker) recordCall(op *operation) {
	op.Called, op.Seen = c.now, c.seen
	if op.Kind == clientcheck.Put || op.Kind == clientcheck.Swap {
		c.written[op.Key] = append(c.written[op.Key], op.Value)
	}
}

// likelyValue returns a value that a key may have: mostly the newest that was applied anywhere, so
// that swaps succeed, else one of the last few that were written.
func (c *responseChecker) likelyValue(rng *prng.Rand, key string) string {
	value, _ := c.revisions.ValueAt(key, c.revisions.NewestRevision())
	if all := c.written[key]; len(all) > 0 && rng.IntN(4) == 0 {
		return all[len(all)-1-rng.IntN(min(3, len(all)))]
	}
	return value
}

// recordLost records an operation whose outcome is unknown.
func (c *responseChecker) recordLost(op *operation) {
	if op.Writes() {
		c.operations = append(c.operations, op)
	}
}

// checkResponse checks an answer.
func (c *responseChecker) checkResponse(op *operation) {
	op.Answered, op.Returned = true, c.now
	c.operations = append(c.operations, op)
	c.reportIfAny(c.revisions.CheckResponse(&op.Operation))
	c.seen = max(c.seen, op.Revision)
}

// checkAllAgain looks at all answers again: the history must still hold them, and so must the end
// of it on every member. And there must be an order of all operations that explains them.
func (c *responseChecker) checkAllAgain() {
	var applied []*clientcheck.Operation
	for _, op := range c.operations {
		if !op.Answered {
			at, done := c.log.AppliedAt(op.request)
			if !done {
				continue
			}
			op.Returned = max(op.Called, at)
		}
		c.reportIfAny(c.revisions.CheckResponse(&op.Operation))
		applied = append(applied, &op.Operation)
	}
	for _, m := range c.presentMembers() {
		if current, _ := m.state.Revisions(); current != c.revisions.NewestRevision() {
			c.reportViolation(clientcheck.RuleLostWrite, "%s ends at revision %d, %d was made", m.name, current,
				c.revisions.NewestRevision())
		}
	}
	violations, _ := clientcheck.CheckLinearizable(applied)
	for _, v := range violations {
		c.reportIfAny(v)
	}
}
