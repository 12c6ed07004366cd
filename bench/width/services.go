package main

import (
	"context"
	"errors"
	"fmt"
	"io"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
)

// withLease runs a call between the grant and the revocation of a lease.
func (s *subject) withLease(call func(id clientv3.LeaseID) error) error {
	lease, err := s.client.Grant(s.ctx, 60)
	if err != nil {
		return err
	}
	return errors.Join(call(lease.ID), errorOf(s.client.Revoke(s.ctx, lease.ID)))
}

func useLease(s *subject) error {
	return s.withLease(func(id clientv3.LeaseID) error {
		return errors.Join(errorOf(s.client.Put(s.ctx, s.newKey(), "value", clientv3.WithLease(id))),
			errorOf(s.client.TimeToLive(s.ctx, id, clientv3.WithAttachedKeys())))
	})
}

func renewLease(s *subject) error {
	return s.withLease(func(id clientv3.LeaseID) error {
		ctx, cancel := context.WithCancel(s.ctx)
		defer cancel()
		stream, err := pb.NewLeaseClient(s.client.ActiveConnection()).LeaseKeepAlive(ctx)
		for i := 0; i < 100 && err == nil; i++ {
			err = errors.Join(stream.Send(&pb.LeaseKeepAliveRequest{ID: int64(id)}), errorOf(stream.Recv()))
		}
		return err
	})
}

// renewLeaseOnce renews a lease 100 times, each time through a new stream.
func renewLeaseOnce(s *subject) error {
	return s.withLease(func(id clientv3.LeaseID) error {
		return repeat(100, func(s *subject) error { return errorOf(s.client.KeepAliveOnce(s.ctx, id)) })(s)
	})
}

// largeLease is the lease of fillLease.
const largeLease = 1

// fillLease writes all keys with one lease.
func fillLease(s *subject) error {
	leases := pb.NewLeaseClient(s.client.ActiveConnection())
	if _, err := leases.LeaseGrant(s.ctx, &pb.LeaseGrantRequest{ID: largeLease, TTL: 3600}); err != nil {
		return err
	}
	get := func(i int) (key, value []byte) { return []byte(keyOf(i)), newValue(100) }
	return s.fill(s.keys, 100, get, clientv3.WithLease(largeLease))
}

func listLeasedKeys(s *subject) error {
	return errorOf(s.client.TimeToLive(s.ctx, largeLease, clientv3.WithAttachedKeys()))
}

func listLeases(s *subject) error { return errorOf(s.client.Leases(s.ctx)) }

// withSession runs a call in a session of etcd's package concurrency.
func (s *subject) withSession(call func(*concurrency.Session) error) error {
	session, err := concurrency.NewSession(s.client)
	if err != nil {
		return err
	}
	return errors.Join(call(session), session.Close())
}

func lock(s *subject) error {
	return s.withSession(func(session *concurrency.Session) error {
		mutex := concurrency.NewMutex(session, "/lock")
		return errors.Join(mutex.Lock(s.ctx), mutex.Unlock(s.ctx))
	})
}

func campaign(s *subject) error {
	return s.withSession(func(session *concurrency.Session) error {
		election := concurrency.NewElection(session, "/election")
		return errors.Join(election.Campaign(s.ctx, "leader"), election.Resign(s.ctx))
	})
}

func lockByService(s *subject) error {
	return s.withLease(func(id clientv3.LeaseID) error {
		locks := v3lockpb.NewLockClient(s.client.ActiveConnection())
		held, err := locks.Lock(s.ctx, &v3lockpb.LockRequest{Name: []byte("/lock"), Lease: int64(id)})
		if err != nil {
			return err
		}
		return errorOf(locks.Unlock(s.ctx, &v3lockpb.UnlockRequest{Key: held.Key}))
	})
}

// addUsers adds a user and a permission for each 100 keys, enables authentication, and logs in.
func addUsers(s *subject) error {
	c, ctx := s.client, s.ctx
	err := errors.Join(errorOf(c.UserAdd(ctx, "root", "root")), errorOf(c.RoleAdd(ctx, "root")),
		errorOf(c.UserGrantRole(ctx, "root", "root")), errorOf(c.RoleAdd(ctx, "team")))
	for i := 0; i < s.keys/100 && err == nil; i++ {
		err = errors.Join(
			errorOf(c.UserAddWithOptions(ctx, fmt.Sprint("user", i), "", &clientv3.UserAddOptions{NoPassword: true})),
			errorOf(c.RoleGrantPermission(ctx, "team", keyOf(i), "", clientv3.PermissionType(clientv3.PermRead))))
	}
	return errors.Join(err, errorOf(c.AuthEnable(ctx)),
		s.connect(clientv3.Config{Endpoints: c.Endpoints(), Username: "root", Password: "root"}))
}

func logIn(s *subject) error     { return errorOf(s.client.Authenticate(s.ctx, "root", "root")) }
func listUsers(s *subject) error { return errorOf(s.client.UserList(s.ctx)) }

func grantAndRevoke(s *subject) error {
	return errors.Join(
		errorOf(s.client.RoleGrantPermission(s.ctx, "team", "/new", "", clientv3.PermissionType(clientv3.PermRead))),
		errorOf(s.client.RoleRevokePermission(s.ctx, "team", "/new", "")))
}

func (s *subject) maintenance() pb.MaintenanceClient {
	return pb.NewMaintenanceClient(s.client.ActiveConnection())
}

func hashKV(s *subject) error     { return errorOf(s.maintenance().HashKV(s.ctx, &pb.HashKVRequest{})) }
func readStatus(s *subject) error { return errorOf(s.maintenance().Status(s.ctx, &pb.StatusRequest{})) }
func defragment(s *subject) error {
	return errorOf(s.maintenance().Defragment(s.ctx, &pb.DefragmentRequest{}))
}
func listAlarms(s *subject) error  { return errorOf(s.client.AlarmList(s.ctx)) }
func listMembers(s *subject) error { return errorOf(s.client.MemberList(s.ctx)) }

func downloadSnapshot(s *subject) error {
	snapshot, err := s.client.SnapshotWithVersion(s.ctx)
	if err != nil {
		return err
	}
	return errors.Join(errorOf(io.Copy(io.Discard, snapshot.Snapshot)), snapshot.Snapshot.Close())
}
