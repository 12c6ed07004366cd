package metamorphic

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/prototext"

	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/watch"
)

// kind says what an Op does.
type kind uint8

const (
	opApply   kind = iota // requests enter the log
	opCompact             // a compaction enters the log
	opRead                // a range of the newest view
	opEvents              // the history from a revision on
	opHash                // the checksum up to a revision
	opLease               // what is known of a lease
	opHold                // the newest view is held as one of maxViews
	opHeld                // a range of a view that is held
	opDrop                // a view is held no longer
)

// maxViews is how many views may be held at a time.
const maxViews = 3

// Op is one operation of a script.
type Op struct {
	kind     kind
	requests []*pb.InternalRaftRequest
	read     *pb.RangeRequest
	// at is a revision, in thousandths of the current one; above 1000 it is one that has not
	// happened yet, and below 0 the newest.
	at int64
	// hold is the view that is meant, lease the lease.
	hold, lease int
	// seed is the seed for the other work that a run does at this operation. It belongs to the
	// operation, so that its neighbours can be removed from the script without changing that work.
	seed uint64
}

// Script is a list of operations.
type Script struct {
	// Seed is what it was made from.
	Seed uint64
	Ops  []Op
}

// String describes the operation.
func (o Op) String() string {
	at := "the newest revision"
	if o.at >= 0 {
		at = fmt.Sprintf("%d.%d%% of the current revision", o.at/10, o.at%10)
	}
	text := func(r *pb.RangeRequest) string { return strings.Join(strings.Fields(prototext.Format(r)), " ") }
	switch o.kind {
	case opApply:
		var all []string
		for _, r := range o.requests {
			all = append(all, strings.Join(strings.Fields(prototext.Format(r)), " "))
		}
		return "apply " + strings.Join(all, "; ")
	case opCompact:
		return "compact at " + at
	case opRead:
		return "read " + text(o.read) + " at " + at
	case opEvents:
		return "read the history from " + at
	case opHash:
		return "hash up to " + at
	case opLease:
		return fmt.Sprint("look at lease ", o.lease)
	case opHold:
		return fmt.Sprint("hold view ", o.hold)
	case opHeld:
		return fmt.Sprint("read view ", o.hold, " ", text(o.read), " at ", at)
	default:
		return fmt.Sprint("drop view ", o.hold)
	}
}

// maxLeases is the maximum number of leases.
const maxLeases = 4

// Generate makes a script of n operations from a seed.
func Generate(seed uint64, n int) Script {
	g := generator{Rand: rand.New(rand.NewPCG(seed, 21)), keys: []int{4, 20, 200}[seed%3]}
	s := Script{Seed: seed}
	for range n {
		s.Ops = append(s.Ops, g.nextOp())
	}
	return s
}

type generator struct {
	*rand.Rand
	keys int // how many there are: few that are changed often, or many
}

func (g *generator) nextOp() Op {
	o := Op{seed: g.Uint64(), hold: g.IntN(maxViews), lease: 1 + g.IntN(maxLeases), at: g.revision()}
	switch n := g.IntN(100); {
	case n < 50:
		o.kind = opApply
		for range 1 + g.IntN(6) {
			o.requests = append(o.requests, g.raftRequest())
		}
	case n < 54:
		o.kind, o.at = opCompact, g.Int64N(1020)
	case n < 72:
		o.kind, o.read = opRead, g.rangeRequest()
	case n < 77:
		o.kind = opEvents
	case n < 82:
		o.kind = opHash
	case n < 86:
		o.kind = opLease
	case n < 89:
		o.kind = opHold
	case n < 95:
		o.kind, o.read = opHeld, g.rangeRequest()
	default:
		o.kind = opDrop
	}
	return o
}

// revision returns a revision, mostly one that a compaction has left.
func (g *generator) revision() int64 {
	switch g.IntN(6) {
	case 0, 1:
		return -1
	case 2:
		return g.Int64N(1050)
	default:
		return 900 + g.Int64N(101)
	}
}

func (g *generator) key() []byte {
	n := g.IntN(g.keys)
	return fmt.Appendf(nil, "%c/%03d", 'a'+rune(n%3), n)
}

func (g *generator) keyRange() (key, end []byte) {
	switch g.IntN(6) {
	case 0:
		return []byte{0}, []byte{0}
	case 1:
		return g.key(), []byte{0}
	case 2, 3:
		lo, hi := g.key(), g.key()
		if slices.Compare(lo, hi) > 0 && g.IntN(8) > 0 {
			lo, hi = hi, lo
		}
		return lo, hi
	default:
		return g.key(), nil
	}
}

// value returns a random value. Some values are so large that the smallest memtables hold only a
// few of them.
func (g *generator) value() []byte {
	n := g.IntN(60)
	switch g.IntN(30) {
	case 0:
		n = 40_000
	case 1, 2, 3:
		n = 4_000
	case 4:
		n = 0
	}
	v := make([]byte, n)
	for i := range v {
		v[i] = byte('a' + g.IntN(26))
	}
	return v
}

func (g *generator) rangeRequest() *pb.RangeRequest {
	r := &pb.RangeRequest{}
	r.Key, r.RangeEnd = g.keyRange()
	if g.IntN(2) == 0 {
		r.Limit = 1 + g.Int64N(8)
	}
	switch g.IntN(5) {
	case 0:
		r.CountOnly = true
	case 1:
		r.KeysOnly = true
	case 2:
		r.SortOrder, r.SortTarget = pb.RangeRequest_SortOrder(g.IntN(3)), pb.RangeRequest_SortTarget(g.IntN(5))
	case 3:
		r.MinModRevision, r.MaxCreateRevision = g.Int64N(40), 20+g.Int64N(200)
	}
	return r
}

func (g *generator) raftRequest() *pb.InternalRaftRequest {
	r := &pb.InternalRaftRequest{}
	switch n := g.IntN(20); {
	case n < 10:
		r.Put = g.putRequest()
	case n < 13:
		r.DeleteRange = g.deleteRequest()
	case n < 17:
		r.Txn = g.txnRequest(0)
	case n < 18:
		r.LeaseGrant = &pb.LeaseGrantRequest{ID: int64(1 + g.IntN(maxLeases)), TTL: 60 + g.Int64N(60)}
	case n < 19:
		r.LeaseRevoke = &pb.LeaseRevokeRequest{ID: int64(1 + g.IntN(maxLeases))}
	default:
		r.LeaseCheckpoint = &pb.LeaseCheckpointRequest{Checkpoints: []*pb.LeaseCheckpoint{
			{ID: int64(1 + g.IntN(maxLeases)), Remaining_TTL: 1 + g.Int64N(60)},
		}}
	}
	return r
}

func (g *generator) putRequest() *pb.PutRequest {
	r := &pb.PutRequest{Key: g.key(), Value: g.value(), PrevKv: g.IntN(3) == 0}
	switch g.IntN(8) {
	case 0, 1:
		r.Lease = int64(1 + g.IntN(maxLeases))
	case 2:
		r.IgnoreValue, r.Value = true, nil
	case 3:
		r.IgnoreLease = true
	}
	return r
}

func (g *generator) deleteRequest() *pb.DeleteRangeRequest {
	r := &pb.DeleteRangeRequest{PrevKv: g.IntN(3) == 0}
	if r.Key, r.RangeEnd = g.keyRange(); len(r.RangeEnd) == 1 && g.IntN(4) > 0 {
		r.RangeEnd = nil // seldom all that there is
	}
	return r
}

// txnRequest returns a random transaction, which may contain others up to a certain depth.
func (g *generator) txnRequest(depth int) *pb.TxnRequest {
	t := &pb.TxnRequest{}
	for range g.IntN(3) {
		c := &pb.Compare{Key: g.key(), Result: pb.Compare_CompareResult(g.IntN(4)), Target: pb.Compare_VERSION}
		c.TargetUnion = &pb.Compare_Version{Version: g.Int64N(4)}
		if g.IntN(3) == 0 {
			c.Target, c.TargetUnion = pb.Compare_MOD, &pb.Compare_ModRevision{ModRevision: g.Int64N(100)}
		}
		t.Compare = append(t.Compare, c)
	}
	t.Success, t.Failure = g.txnOps(depth), g.txnOps(depth)
	return t
}

func (g *generator) txnOps(depth int) (ops []*pb.RequestOp) {
	put := map[string]bool{} // a transaction may put a key once
	for range g.IntN(4) {
		o := &pb.RequestOp{}
		switch n := g.IntN(10); {
		case n < 4:
			r := g.putRequest()
			if put[string(r.Key)] {
				continue
			}
			put[string(r.Key)] = true
			o.Request = &pb.RequestOp_RequestPut{RequestPut: r}
		case n < 6:
			r := g.deleteRequest()
			if r.RangeEnd != nil || put[string(r.Key)] {
				continue
			}
			put[string(r.Key)] = true
			o.Request = &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: r}
		case n < 9 || depth > 0:
			r := g.rangeRequest()
			if g.IntN(4) == 0 {
				r.Revision = 1 + g.Int64N(60)
			}
			o.Request = &pb.RequestOp_RequestRange{RequestRange: r}
		default:
			// Inner transactions only read: they could put a key that the outer one puts too, which
			// is refused before the log.
			t := g.txnRequest(depth + 1)
			onlyReads := func(o *pb.RequestOp) bool { return o.GetRequestRange() == nil }
			t.Success, t.Failure = slices.DeleteFunc(t.Success, onlyReads), slices.DeleteFunc(t.Failure, onlyReads)
			o.Request = &pb.RequestOp_RequestTxn{RequestTxn: t}
		}
		ops = append(ops, o)
	}
	return ops
}

// shortText returns bytes as text, or a digest of them if there are many.
func shortText(b []byte) string {
	if len(b) <= 100 {
		return fmt.Sprintf("%q", b)
	}
	return fmt.Sprintf("%q... %d bytes of sum %x", b[:20], len(b), sha256.Sum256(b))
}

// kvText is an encoded KeyValue.
func kvText(b []byte) string {
	if b == nil {
		return "-"
	}
	kv, err := mvcc.DecodeKeyValue(b)
	if err != nil {
		return "not a KeyValue: " + shortText(b)
	}
	return fmt.Sprintf("%s=%s@%d.%d.%d/%d", kv.Key, shortText(kv.Value), kv.CreateRevision, kv.ModRevision,
		kv.Version, kv.LeaseID)
}

func eventText(e watch.Event) string {
	return fmt.Sprintf("%d.%d %v %s %s", e.Main, e.Sub, e.Delete, kvText(e.KV), kvText(e.Prev))
}

func rangeText(res *mvcc.RangeResult, err error) string {
	if err != nil {
		return fmt.Sprint("range: ", err)
	}
	var b strings.Builder
	fmt.Fprintf(&b, "range: %d more %v at %d:", res.Count, res.More, res.Revision)
	for _, kv := range res.KVs {
		b.WriteString(" " + kvText(kv))
	}
	return b.String()
}

// outcomeText renders the outcome of an entry, turnText those of a turn.
func outcomeText(o state.Outcome) string {
	text, err := json.Marshal(o.Result.Response)
	if err != nil {
		text = []byte(err.Error())
	}
	if len(text) > 2000 {
		text = fmt.Appendf(nil, "%s... of sum %x", text[:2000], sha256.Sum256(text))
	}
	return fmt.Sprintf("entry %d: %v at %d %s", o.ID, o.Result.Err, o.Result.Revision, text)
}

func turnText(turn *state.ApplyResult) string {
	var all []string
	for _, o := range turn.Outcomes {
		all = append(all, outcomeText(o))
	}
	return strings.Join(all, "\n")
}
