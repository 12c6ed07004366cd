package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
)

const (
	smallLease, largeLease = 1, 2 // IDs
	leaseKeys              = 10_000
	leaseCalls             = 1000
)

// measureLease calls a follower, one request at a time.
func measureLease(ctx context.Context, s subject) (figures []measure.Figure, err error) {
	err = s.withCluster(ctx, 3, []string{slowElections}, func(c *cluster) error {
		kv, leases := pb.NewKVClient(c.conns[1]), pb.NewLeaseClient(c.conns[1])
		put := func(ctx context.Context, id int64, i int) error {
			_, err := kv.Put(ctx, &pb.PutRequest{Key: fmt.Appendf(nil, "/app/%d/%05d", id, i), Lease: id})
			return err
		}
		for id, keys := range map[int64]int{smallLease: 1, largeLease: s.scaled(leaseKeys)} {
			if _, err := leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: id, TTL: 3600}); err != nil {
				return err
			}
			if err := repeat(keys, 64, func(i int) error { return put(ctx, id, i) }); err != nil {
				return err
			}
		}
		asUser, err := logInAsUser(ctx, c.conns[1], "/app/")
		if err = errors.Join(err, c.settle(asUser)); err != nil {
			return err
		}

		remaining, err := c.compareLeases(goals.RemainingTime, s.scaled(leaseCalls), func(id int64) error {
			_, err := leases.LeaseTimeToLive(asUser, &pb.LeaseTimeToLiveRequest{ID: id})
			return err
		})
		puts, putErr := c.compareLeases(goals.LeasePut, s.scaled(leaseCalls), func(id int64) error {
			return put(asUser, id, 0)
		})
		figures = append(remaining, puts...)
		return errors.Join(err, putErr)
	})
	return figures, err
}

// compareLeases returns the CPU time of a call for each lease, and their ratio under name.
func (c *cluster) compareLeases(name string, calls int, call func(id int64) error) ([]measure.Figure, error) {
	measureLease := func(id int64) (microseconds float64, err error) {
		used, err := c.measureCPU(func() error { return repeat(calls, 1, func(int) error { return call(id) }) })
		return float64(max(used.Microseconds(), 1)) / float64(calls), err
	}
	small, err := measureLease(smallLease)
	large, largeErr := measureLease(largeLease)
	return []measure.Figure{
		{Name: name + goals.OneKey, Unit: "us", Value: small},
		{Name: name + goals.ManyKeys, Unit: "us", Value: large},
		{Name: name, Unit: "times", Value: large / small, Most: 2},
	}, errors.Join(err, largeErr)
}

// logInAsUser enables authentication, and returns a context of a user who may read all keys and
// write below a prefix.
func logInAsUser(ctx context.Context, conn *grpc.ClientConn, prefix string) (context.Context, error) {
	const user, password = "app", "password"
	auth := pb.NewAuthClient(conn)
	var errs []error
	check := func(_ any, err error) { errs = append(errs, err) }
	for _, name := range []string{"root", user} {
		check(auth.UserAdd(ctx, &pb.AuthUserAddRequest{Name: name, Password: password}))
		check(auth.RoleAdd(ctx, &pb.AuthRoleAddRequest{Name: name}))
		check(auth.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: name, Role: name}))
	}
	for _, permission := range []*authpb.Permission{
		{PermType: authpb.Permission_READ, Key: []byte{0}, RangeEnd: []byte{0}},
		{PermType: authpb.Permission_WRITE, Key: []byte(prefix), RangeEnd: []byte(prefix + "\xff")},
	} {
		check(auth.RoleGrantPermission(ctx, &pb.AuthRoleGrantPermissionRequest{Name: user, Perm: permission}))
	}
	check(auth.AuthEnable(ctx, &pb.AuthEnableRequest{}))

	login, err := auth.Authenticate(ctx, &pb.AuthenticateRequest{Name: user, Password: password})
	check(login, err)
	return metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, login.GetToken()), errors.Join(errs...)
}

// measureExpiry lets 12,000 leases end within a second, and watches the key of a lease that ends
// just after them.
func measureExpiry(ctx context.Context, s subject) (figures []measure.Figure, err error) {
	err = s.withCluster(ctx, 3, nil, func(c *cluster) error {
		ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
		defer cancel()
		leases := pb.NewLeaseClient(c.conns[0])

		// A TTL has whole seconds. The time also lets a new leader learn what its members run.
		together := time.Now().Add(time.Duration(3+s.scaled(12)) * time.Second)
		err := repeat(s.scaled(12_000), 256, func(int) error {
			_, err := leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: int64(time.Until(together) / time.Second)})
			return err
		})
		if err != nil {
			return err
		}

		const lockTTL = 2 * time.Second
		if !deadline.Sleep(ctx, time.Until(together.Add(-lockTTL))) || time.Until(together) < lockTTL/2 {
			return errors.New("the grants took too long")
		}
		late, err := c.awaitExpiry(ctx, lockTTL)
		figures = []measure.Figure{{Name: goals.LateExpiry, Unit: "s", Value: late.Seconds(), Most: 2}}
		return err
	})
	return figures, err
}

// awaitExpiry puts a key with a new lease, and returns how long after the lease's end it is deleted.
func (c *cluster) awaitExpiry(ctx context.Context, ttl time.Duration) (late time.Duration, err error) {
	kv, key := pb.NewKVClient(c.conns[0]), []byte("lock")
	end := time.Now().Add(ttl)
	lease, err := pb.NewLeaseClient(c.conns[0]).LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: int64(ttl / time.Second)})
	if err != nil {
		return 0, err
	}
	if _, err := kv.Put(ctx, &pb.PutRequest{Key: key, Lease: lease.GetID()}); err != nil {
		return 0, err
	}

	for deadline.Sleep(ctx, 20*time.Millisecond) {
		res, err := kv.Range(ctx, &pb.RangeRequest{Key: key, Serializable: true})
		if err != nil || res.GetCount() == 0 {
			return time.Since(end), err
		}
	}
	return 0, ctx.Err()
}
