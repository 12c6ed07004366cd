package main

import (
	"encoding/binary"
	"errors"
	"fmt"
	"sync/atomic"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/bench/load"
)

// updater updates its own keys as Kubernetes' API server does: a transaction puts the key if its
// revision is the known one, and reads it otherwise. So every update must succeed, except the first
// one of a key that already existed.
type updater struct {
	callerState
	*update
	updates   [binary.MaxVarintLen64 + 1]*update // by the encoded length of the revision
	valueSize int
	first     int      // number of its first key
	revisions []uint64 // revision of each key, 0 if not known
	chosen    int
}

// update is an encoded request in which the revision can be replaced by another one of the same
// encoded length.
type update struct {
	template
	revision []byte
}

// ownKeys is the number of keys of each updater.
const ownKeys = 64

func newUpdater(d dataset, p callerState) load.Caller {
	return &updater{
		callerState: p,
		valueSize:   d.valueSize,
		first:       p.number * ownKeys,
		revisions:   make([]uint64, ownKeys),
	}
}

func (u *updater) NextRequest(b []byte) (*load.Method, []byte) {
	u.beginRequest()
	u.chosen = u.randomBelow(ownKeys)
	revision := u.revisions[u.chosen]
	size := protowire.SizeVarint(revision)
	if u.updates[size] == nil {
		u.updates[size] = u.encodeUpdate(revision)
	}
	u.update = u.updates[size]
	protowire.AppendVarint(u.revision[:0], revision)
	u.setKey(u.first+u.chosen, u.random)
	return methodTxn, append(b, u.message...)
}

// encodeUpdate returns the request for revisions with the same encoded length as this one.
func (u *updater) encodeUpdate(revision uint64) *update {
	value, key := make([]byte, u.valueSize), leases.key(0)
	fillRandom(value, u.random)
	made := &update{template: newTemplate(&pb.TxnRequest{
		Compare: []*pb.Compare{
			{Target: pb.Compare_MOD, Key: key, TargetUnion: &pb.Compare_ModRevision{ModRevision: int64(revision)}},
		},
		Success: []*pb.RequestOp{
			{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: key, Value: value}}},
		},
		Failure: []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: key}}}},
	}, leases, value)}
	// the key is followed by the tag of mod_revision and by the revision
	behind := made.keys[0][keySize:cap(made.keys[0])]
	made.revision = behind[1 : 1+protowire.SizeVarint(revision)]
	return made
}

func (u *updater) CheckResponse(answer []byte) error {
	var head, response []byte
	succeeded, f := false, fieldIterator{rest: answer}
	for f.next() {
		switch f.number {
		case 1:
			head = f.bytes
		case 2:
			succeeded = f.value != 0
		case 3:
			response = f.bytes
		}
	}
	if f.broken || head == nil {
		return errors.Join(f.checkValid(), errNoHeader)
	}
	if err := u.checkHeader(head, succeeded); err != nil {
		return err
	}
	if !succeeded {
		if known := u.revisions[u.chosen]; known != 0 {
			return fmt.Errorf("the update of %q at revision %d failed", u.keys[0], known)
		}
		// The operation's response contains that of the range, which contains the key-value with
		// its revision.
		got, _ := findField(response, 1)
		pair, _ := findField(got.bytes, 2)
		head = pair.bytes
	}
	revision, ok := findField(head, 3)
	if !ok {
		return fmt.Errorf("the answer does not say the revision of %q", u.keys[0])
	}
	u.revisions[u.chosen] = revision.value
	return nil
}

// keyMaker creates the keys of a space, many in each transaction. All makers of a load share the
// counter next.
type keyMaker struct {
	revisionCheck
	dataset
	space space
	next  *atomic.Int64
	end   int
}

// txnKeys is the number of keys per transaction; servers allow 128 operations.
const txnKeys = 100

func (m *keyMaker) NextRequest(b []byte) (*load.Method, []byte) {
	from := int(m.next.Add(txnKeys)) - txnKeys
	if from >= m.end {
		return nil, b
	}
	m.beginRequest()
	request := &pb.TxnRequest{}
	for n := from; n < min(from+txnKeys, m.end); n++ {
		value := make([]byte, m.valueSize)
		fillRandom(value, newRandom(n))
		request.Success = append(request.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{
			RequestPut: &pb.PutRequest{Key: m.space.key(n), Value: value},
		}})
	}
	b, err := proto.MarshalOptions{}.MarshalAppend(b, request)
	if err != nil {
		panic(err) // only for strings that are not UTF-8, and there are none
	}
	return methodTxn, b
}

func (m *keyMaker) CheckResponse(answer []byte) error { return m.checkWrite(answer) }
