package state

import (
	"bytes"
	"cmp"
	"errors"

	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state/lease"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// rangeReader reads the keys that a client's transaction compares. It is a View if the transaction
// only reads, and otherwise the mvcc.Txn in which the applier executes the transaction.
type rangeReader interface {
	Range(o mvcc.RangeOptions) (mvcc.RangeResult, error)
}

// txnPlan is the chosen path through a transaction: the branch to execute, and a plan for each
// nested transaction in this branch. All compares are evaluated on the state before the
// transaction, so the plan is complete before anything is executed.
type txnPlan struct {
	succeeded bool            // whether all compares hold
	ops       []*pb.RequestOp // the operations of the chosen branch
	nested    []txnPlan       // for the nested transactions among ops, in order

	// ranges is the number of reads before the execution, for Metrics. planTxn counts the evaluated
	// compares, and checkOps adds the puts that read the previous version of their key.
	ranges int64
}

// totalRanges returns the number of reads before the execution, for a plan and its nested plans. It
// does not count the range operations in ops.
func (p *txnPlan) totalRanges() int64 {
	n := p.ranges
	for i := range p.nested {
		n += p.nested[i].totalRanges()
	}
	return n
}

// planTxn evaluates the compares of a transaction to choose its branch, and does the same for each
// nested transaction in that branch. It executes no operation. Each evaluated compare counts as one
// read in the plan's ranges, for the metrics. After an error, the plan is incomplete and must not
// be used.
func planTxn(r rangeReader, req *pb.TxnRequest) (txnPlan, error) {
	p := txnPlan{succeeded: true, ops: req.GetSuccess()}
	for _, c := range req.GetCompare() {
		p.ranges++
		holds, err := compareHolds(r, c)
		if err != nil {
			return p, err
		}
		if !holds {
			p.succeeded, p.ops = false, req.GetFailure()
			break
		}
	}

	for _, op := range p.ops {
		if t, ok := op.GetRequest().(*pb.RequestOp_RequestTxn); ok {
			n, err := planTxn(r, t.RequestTxn)
			if err != nil {
				return p, err
			}
			p.nested = append(p.nested, n)
		}
	}
	return p, nil
}

// A compare of a range reads at most this many keys and bytes at a time, because the range can have
// all keys.
const (
	comparePageKeys  = 1000
	comparePageBytes = 1 << 20
)

// compareHolds reports whether a compare holds for every key of its range. If the range has no
// keys, a compare of the value never holds. Any other compare then uses the zero key-value, so that
// clients can test for a missing key with a version of 0.
func compareHolds(r rangeReader, c *pb.Compare) (bool, error) {
	needsValue := c.GetTarget() == pb.Compare_VALUE
	isSingleKey := len(c.GetRangeEnd()) == 0

	// The applier finds the metadata of a single key in the index, so this frequent compare needs
	// no range.
	if txn, inApplier := r.(*mvcc.Txn); inApplier && isSingleKey && !needsValue {
		kv, _ := txn.KeyMetadata(c.GetKey()) // the zero key-value if the key does not exist
		return compareKV(c, &kv), nil
	}

	page := mvcc.RangeOptions{Key: c.GetKey(), End: c.GetRangeEnd(), Limit: comparePageKeys, MaxBytes: comparePageBytes}
	if !needsValue {
		page.Cold = mvcc.ColdOmit // do not read values from the engine
	}
	res, err := r.Range(page)
	if err != nil {
		return false, err
	}
	if len(res.KVs) == 0 { // the range has no keys
		return !needsValue && compareKV(c, &mvcc.KeyValue{}), nil
	}

	// Compare the keys of one page after the other.
	for len(res.KVs) > 0 {
		var kv mvcc.KeyValue
		for _, b := range res.KVs {
			if kv, err = mvcc.DecodeKeyValue(b); err != nil {
				return false, err
			}
			if !compareKV(c, &kv) {
				return false, nil
			}
		}
		if !res.More {
			break
		}

		page.Key = append(bytes.Clone(kv.Key), 0) // the smallest key after the last one of this page
		if res, err = r.Range(page); err != nil {
			return false, err
		}
	}
	return true, nil
}

// compareKV reports whether a compare holds for one key-value. Invalid compares are treated as in
// etcd. If the value to compare with is missing, it is zero. An unknown target counts as equal. A
// compare with an unknown operator holds.
func compareKV(c *pb.Compare, kv *mvcc.KeyValue) bool {
	order := 0
	switch c.GetTarget() {
	case pb.Compare_VALUE:
		order = bytes.Compare(kv.Value, c.GetValue())
	case pb.Compare_CREATE:
		order = cmp.Compare(kv.CreateRevision, c.GetCreateRevision())
	case pb.Compare_MOD:
		order = cmp.Compare(kv.ModRevision, c.GetModRevision())
	case pb.Compare_VERSION:
		order = cmp.Compare(kv.Version, c.GetVersion())
	case pb.Compare_LEASE:
		order = cmp.Compare(kv.LeaseID, c.GetLease())
	}

	switch c.GetResult() {
	case pb.Compare_EQUAL:
		return order == 0
	case pb.Compare_NOT_EQUAL:
		return order != 0
	case pb.Compare_GREATER:
		return order > 0
	case pb.Compare_LESS:
		return order < 0
	}
	return true
}

// revisionLimits are the newest and the oldest revision at which a transaction may read.
type revisionLimits struct{ current, compacted int64 }

// checkOps returns an error if an operation of the plan or of a nested plan would fail. It must run
// before the first change, because executed operations cannot be undone.
//
// Checking a put may read the previous version of its key. checkOps counts each such put as a read
// in p.ranges, for the metrics.
func (p *txnPlan) checkOps(r rangeReader, leases *lease.Table, l revisionLimits) error {
	nested := p.nested // the plans of the nested transactions that are not checked yet
	for _, op := range p.ops {
		var err error
		switch t := op.GetRequest().(type) {
		case *pb.RequestOp_RequestRange:
			err = l.checkRevision(t.RequestRange.GetRevision())
		case *pb.RequestOp_RequestPut:
			if readsPrevious(t.RequestPut) {
				p.ranges++
			}
			err = checkPut(r, leases, t.RequestPut)
		case *pb.RequestOp_RequestTxn:
			err = nested[0].checkOps(r, leases, l)
			nested = nested[1:]
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// checkRevision rejects a read at a revision that is outside the limits. The revision 0 means the
// current one.
func (l revisionLimits) checkRevision(rev int64) error {
	switch {
	case rev == 0:
		return nil
	case rev > l.current:
		return mvcc.ErrFuture
	case rev < l.compacted:
		return mvcc.ErrCompacted
	}
	return nil
}

// checkPut rejects a put if its lease does not exist, or if it keeps the value or the lease of a
// key that does not exist.
func checkPut(r rangeReader, leases *lease.Table, put *pb.PutRequest) error {
	if put.GetLease() != 0 && !leases.Exists(put.GetLease()) {
		return lease.ErrNotFound
	}
	if !put.GetIgnoreValue() && !put.GetIgnoreLease() {
		return nil
	}
	res, err := r.Range(mvcc.RangeOptions{Key: put.GetKey(), CountOnly: true})
	if err == nil && res.Count == 0 {
		err = ErrKeyNotFound
	}
	return err
}

// RangeOptions converts a range request to the options of mvcc.
func RangeOptions(r *pb.RangeRequest) mvcc.RangeOptions {
	return mvcc.RangeOptions{
		Key: r.GetKey(), End: r.GetRangeEnd(), Revision: r.GetRevision(), Limit: r.GetLimit(),
		CountOnly: r.GetCountOnly(), KeysOnly: r.GetKeysOnly(),
		Order: mvcc.SortOrder(r.GetSortOrder()), Target: mvcc.SortTarget(r.GetSortTarget()),
		RevisionFilter: mvcc.RevisionFilter{
			MinModRevision: r.GetMinModRevision(), MaxModRevision: r.GetMaxModRevision(),
			MinCreateRevision: r.GetMinCreateRevision(), MaxCreateRevision: r.GetMaxCreateRevision(),
		},
	}
}

// errWriteInRead says that ReadTxn was called for a transaction that writes.
var errWriteInRead = errors.New("state: a transaction that only reads has a write in it")

// cancelable is a view whose ranges end early if canceled returns true, because the client has
// given up.
type cancelable struct {
	*View
	canceled func() bool
}

// Range is View.Range with the option Canceled.
func (c cancelable) Range(o mvcc.RangeOptions) (mvcc.RangeResult, error) {
	o.Canceled = c.canceled
	return c.View.Range(o)
}

// ReadTxn executes a read-only transaction on the view, without the raft log. The caller must have
// checked that both branches have only ranges. reserve reserves memory for the results of the
// ranges, and canceled reports whether the request has been canceled. Both may be nil.
func (v *View) ReadTxn(req *pb.TxnRequest, reserve mvcc.Reserver, canceled func() bool) request.Result {
	reader := cancelable{v, canceled}
	p, err := planTxn(reader, req)
	if err != nil {
		return request.Result{Err: err}
	}

	// The lease table is nil, because checkOps needs it only for puts.
	limits := revisionLimits{current: v.KV.CurrentRevision(), compacted: v.KV.CompactedRevision()}
	if err := p.checkOps(reader, nil, limits); err != nil {
		return request.Result{Err: err}
	}

	res := &TxnResponse{Succeeded: p.succeeded}
	for _, op := range p.ops {
		t, ok := op.GetRequest().(*pb.RequestOp_RequestRange)
		if !ok {
			return request.Result{Err: errWriteInRead}
		}

		o := RangeOptions(t.RequestRange)
		o.Reserve = reserve
		r, err := reader.Range(o)
		if err != nil {
			return request.Result{Err: err}
		}
		res.Ops = append(res.Ops, OpResponse{Revision: r.Revision, Range: &r})
	}

	// As in etcd, Metrics.Txns counts a read-only transaction if it has made more than one read.
	// Its reads are the evaluated compares (totalRanges) and the operations of the branch (p.ops).
	if p.totalRanges()+int64(len(p.ops)) > 1 {
		v.metrics.Txns.Add(1)
	}
	return request.Result{Revision: v.KV.CurrentRevision(), Response: res}
}
