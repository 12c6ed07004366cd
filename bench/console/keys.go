package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/bench/load"
	"github.com/dolmen-io/dolmen/bench/server"
)

const (
	// busyKeys is how many keys the other clients read and write. They are below /busy/, in folders
	// of ten.
	busyKeys = 10_000
	// versions is how often the key /config is written, and leases how many leases there are.
	versions, leases = 200, 200
)

func busyKey(i int) []byte { return fmt.Appendf(nil, "/busy/%03d/%d", i/10, i%10) }

// valueOf returns a value of 256 bytes of JSON.
func valueOf(i int) []byte { return fmt.Appendf(nil, `{"number":"%08d","text":"%0225d"}`, i, 0) }

// fill writes the keys of the walk and of the other clients. The folder /large/ gets so many keys.
// Versions and deletions come before them, so that the whole history lies between them and the
// present.
func fill(ctx context.Context, member *server.Server, keys int) (err error) {
	conn, err := member.Dial()
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, conn.Close()) }()
	kv := pb.NewKVClient(conn)
	for i := 0; i < leases && err == nil; i++ {
		_, err = pb.NewLeaseClient(conn).LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: int64(i + 1), TTL: 3600})
	}
	if err == nil {
		_, err = kv.Put(ctx, &pb.PutRequest{Key: []byte("/deleted"), Value: valueOf(0), Lease: 1})
	}
	if err == nil {
		_, err = kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: []byte("/deleted")})
	}
	if err != nil {
		return err
	}
	return member.PutKeys(ctx, versions+busyKeys+keys, func(i int) (key, value []byte) {
		switch {
		case i < versions:
			return []byte("/config"), valueOf(i)
		case i < versions+busyKeys:
			return busyKey(i - versions), valueOf(i)
		}
		return fmt.Appendf(nil, "/large/%07d", i-versions-busyKeys), valueOf(i)
	}, func(int) {})
}

var (
	methodRange = &load.Method{Path: pb.KV_Range_FullMethodName}
	methodPut   = &load.Method{Path: pb.KV_Put_FullMethodName}
)

// caller is one of the other clients. It gets and puts random keys, equally often.
type caller struct {
	random *rand.Rand
	isGet  bool // the last request
}

// newCallers returns 16 connections with 8 callers each.
func newCallers() [][]load.Caller {
	all := make([][]load.Caller, 16)
	for i := range all {
		for j := range 8 {
			all[i] = append(all[i], &caller{random: rand.New(rand.NewPCG(uint64(i), uint64(j)))})
		}
	}
	return all
}

// NextRequest implements load.Caller.
func (c *caller) NextRequest(b []byte) (*load.Method, []byte) {
	i := c.random.IntN(busyKeys)
	method, request := methodRange, proto.Message(&pb.RangeRequest{Key: busyKey(i)})
	if c.isGet = !c.isGet; !c.isGet {
		method, request = methodPut, &pb.PutRequest{Key: busyKey(i), Value: valueOf(c.random.IntN(1e8))}
	}
	b, _ = proto.MarshalOptions{}.MarshalAppend(b, request) // these messages always encode
	return method, b
}

// CheckResponse implements load.Caller.
func (c *caller) CheckResponse(answer []byte) error {
	if c.isGet && len(answer) < len(valueOf(0)) {
		return errors.New("a get has returned no value")
	}
	return nil
}
