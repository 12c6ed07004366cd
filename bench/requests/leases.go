package main

import (
	"errors"
	"fmt"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/dolmen-io/dolmen/bench/load"
)

var (
	methodGrant     = &load.Method{Path: "/etcdserverpb.Lease/LeaseGrant"}
	methodKeepAlive = &load.Method{Path: "/etcdserverpb.Lease/LeaseKeepAlive", Stream: true}
)

// leaseTTL is the TTL of leases in seconds. It is longer than a run, so that no lease expires
// during other measurements.
const leaseTTL = 3600

// granter grants leases.
type granter struct {
	callerState
	lease uint64 // ID of the newest lease
}

func newGranter(_ dataset, p callerState) load.Caller { return &granter{callerState: p} }

func (g *granter) NextRequest(b []byte) (*load.Method, []byte) {
	g.beginRequest()
	return methodGrant, protowire.AppendVarint(protowire.AppendTag(b, 1, protowire.VarintType), leaseTTL)
}

func (g *granter) CheckResponse(answer []byte) error {
	lease, err := g.checkLease(answer)
	if err == nil && lease == g.lease {
		err = fmt.Errorf("lease %x was granted again", lease)
	}
	g.lease = lease
	return err
}

// checkLease checks a response about a lease, and returns the lease's ID.
func (c *revisionCheck) checkLease(answer []byte) (lease uint64, err error) {
	var left uint64
	headed, f := false, fieldIterator{rest: answer}
	for f.next() {
		switch f.number {
		case 1:
			if err := c.checkHeader(f.bytes, false); err != nil {
				return 0, err
			}
			headed = true
		case 2:
			lease = f.value
		case 3:
			left = f.value
		}
	}
	switch {
	case f.broken || !headed:
		return 0, errors.Join(f.checkValid(), errNoHeader)
	case lease == 0 || left != leaseTTL:
		return 0, fmt.Errorf("lease %x of %d s, want one of %d s", lease, left, leaseTTL)
	}
	return lease, nil
}

// keeper grants one lease, and then keeps it alive.
type keeper struct {
	granter
	kept bool
}

func newKeeper(_ dataset, p callerState) load.Caller {
	return &keeper{granter: granter{callerState: p}}
}

func (k *keeper) NextRequest(b []byte) (*load.Method, []byte) {
	if k.lease == 0 {
		return k.granter.NextRequest(b)
	}
	k.beginRequest()
	k.kept = true
	return methodKeepAlive, protowire.AppendVarint(protowire.AppendTag(b, 1, protowire.VarintType), k.lease)
}

func (k *keeper) CheckResponse(answer []byte) error {
	if !k.kept {
		return k.granter.CheckResponse(answer)
	}
	lease, err := k.checkLease(answer)
	if err == nil && lease != k.lease {
		err = fmt.Errorf("lease %x, want %x", lease, k.lease)
	}
	return err
}
