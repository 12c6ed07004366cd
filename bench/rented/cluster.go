//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/bench/objects"
	"github.com/dolmen-io/dolmen/bench/server"
	"github.com/dolmen-io/dolmen/bench/volume"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
)

// setup describes the cluster of a part.
type setup struct {
	members int
	flags   []string

	// hasVolumes is true if each member has a volume, which has no limits at first.
	hasVolumes bool
}

// The places of the leader and of a follower among three members.
const leader, last = 0, 2

// member is a server with its connection and its limits.
type member struct {
	*server.Server
	conn   *grpc.ClientConn
	volume *volume.Volume // nil on the machine's own disk
	quota  *quota         // nil without one
}

// cluster has running members.
type cluster struct {
	dir     string
	members []*member

	// mayFail is true if a failed update is no error, and counts with the time until it has failed.
	mayFail bool
}

// start creates the members, and makes the first one lead. Call close also after an error.
func (c *cluster) start(ctx context.Context, program string, s setup) error {
	servers, err := server.NewCluster(s.members, program, c.dir, s.flags...)
	if err != nil {
		return err
	}
	for _, process := range servers {
		m := &member{Server: process}
		if m.conn, err = m.Dial(); err != nil {
			return err
		}
		c.members = append(c.members, m)
		if s.hasVolumes {
			if m.volume, err = volume.New(m.DataDir); err != nil {
				return err
			}
			m.LogPath, m.DataDir = m.DataDir+".log", filepath.Join(m.volume.Dir, "data")
		}
	}
	return c.startMembers(ctx, c.members...)
}

// startMembers starts stopped members together, and makes the cluster's first member lead.
func (c *cluster) startMembers(ctx context.Context, members ...*member) error {
	var servers []*server.Server
	for _, m := range members {
		servers = append(servers, m.Server)
	}
	if err := server.StartAll(ctx, servers); err != nil {
		return err
	}
	for _, m := range members {
		m.conn.ResetConnectBackoff()
	}

	for {
		status, err := c.readStatus(ctx)
		wanted := status.GetHeader().GetMemberId()
		if err == nil && status.GetLeader() == wanted {
			return nil
		}
		for _, m := range members { // all but the leader refuse
			_, _ = pb.NewMaintenanceClient(m.conn).MoveLeader(ctx, &pb.MoveLeaderRequest{TargetID: wanted})
		}
		if !deadline.Sleep(ctx, 100*time.Millisecond) {
			return fmt.Errorf("move the leadership: %w", errors.Join(err, ctx.Err()))
		}
	}
}

// readStatus returns the status of the member that is to lead.
func (c *cluster) readStatus(ctx context.Context) (*pb.StatusResponse, error) {
	return pb.NewMaintenanceClient(c.members[leader].conn).Status(ctx, &pb.StatusRequest{}, grpc.WaitForReady(true))
}

// close removes the members with their volumes, control groups and files.
func (c *cluster) close() (err error) {
	for _, m := range c.members {
		err = errors.Join(err, m.CheckRunning(), m.conn.Close(), m.Kill())
		if m.volume != nil {
			err = errors.Join(err, m.volume.Close())
		}
		if m.quota != nil {
			err = errors.Join(err, m.quota.remove())
		}
	}
	return errors.Join(err, os.RemoveAll(c.dir))
}

// setLimits gives all volumes the same limits.
func (c *cluster) setLimits(limits volume.Limits) (err error) {
	for _, m := range c.members {
		err = errors.Join(err, m.volume.SetLimits(limits))
	}
	return err
}

// setQuota gives a member a CPU quota from its next start on. Both programs size themselves at
// their start.
func (m *member) setQuota(cores float64) (err error) {
	if m.quota, err = newQuota(cores); err == nil {
		m.Launcher = m.quota.launcher()
	}
	return err
}

// restartMembers stops members, starts them together, and waits until they have settled.
func (c *cluster) restartMembers(ctx context.Context, members ...*member) error {
	for _, m := range members {
		if err := m.Stop(); err != nil {
			return err
		}
	}
	if err := c.startMembers(ctx, members...); err != nil {
		return err
	}
	return settle(ctx, members...)
}

// fill creates objects at full speed, and waits until members have settled.
func fill(ctx context.Context, data objects.Cluster, members ...*member) error {
	order := shuffleKeys(data)
	get := func(i int) (key, value []byte) { return data.Object(order[i]) }
	if err := members[0].PutKeys(ctx, len(order), get, func(int) {}); err != nil {
		return err
	}
	return settle(ctx, members...)
}

// fillWithFewEntries is fill with ten objects in a transaction. An etcd member that is 5,000 entries
// behind retries its first proposal without a pause, which would count as the cost of its snapshot.
func fillWithFewEntries(ctx context.Context, data objects.Cluster, members ...*member) error {
	for chunk := range slices.Chunk(shuffleKeys(data), 10) {
		var txn pb.TxnRequest
		for _, i := range chunk {
			txn.Success = append(txn.Success, newPutOp(data.Object(i)))
		}
		if _, err := pb.NewKVClient(members[0].conn).Txn(ctx, &txn); err != nil {
			return fmt.Errorf("create objects: %w", err)
		}
	}
	return settle(ctx, members...)
}

// shuffleKeys returns a random order, because the age of a pod says nothing about its name.
func shuffleKeys(data objects.Cluster) []int { return rand.New(rand.NewPCG(1, 1)).Perm(data.Keys()) }

func newPutOp(key, value []byte) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: key, Value: value}}}
}

// settle waits until running members have applied all writes, and have ended their background work.
func settle(ctx context.Context, members ...*member) error {
	var servers []*server.Server
	for _, m := range members {
		_, err := pb.NewKVClient(m.conn).Range(ctx, &pb.RangeRequest{Key: []byte("a")}, grpc.WaitForReady(true))
		if err != nil {
			return fmt.Errorf("wait for a member: %w", err)
		}
		servers = append(servers, m.Server)
	}

	// A comparison of cached data reads no file. Under the smallest quota, it still uses several
	// times idleCPU.
	const interval, idleCPU = time.Second, 20 * time.Millisecond
	used := make([]time.Duration, len(members))
	for isIdle := false; !isIdle; {
		isIdle = true
		for i, m := range members {
			before := used[i]
			var err error
			if used[i], err = server.ReadCPU(m.Server); err != nil {
				return err
			}
			isIdle = isIdle && before > 0 && used[i]-before <= idleCPU
		}
		if !isIdle && !deadline.Sleep(ctx, interval) {
			return fmt.Errorf("wait for idle members: %w", ctx.Err())
		}
	}
	err := server.Settle(ctx, servers...)

	for _, m := range members {
		if m.volume != nil {
			err = errors.Join(err, m.volume.Sync())
		}
	}
	return err
}

// count returns what reaches the member's volume during work.
func (m *member) count(work func() error) (volume.Counts, error) {
	before, err := m.volume.ReadCounts()
	if err != nil {
		return volume.Counts{}, err
	}
	if err := work(); err != nil {
		return volume.Counts{}, err
	}
	after, err := m.volume.ReadCounts()
	return after.Since(before), err
}

// checkSnapshot returns an error unless the member has received one snapshot since its start.
func (m *member) checkSnapshot() error {
	if n, err := m.CountInLog(`"applied snapshot"`); n != 1 || err != nil {
		return errors.Join(err, fmt.Errorf("the member has received %d snapshots", n))
	}
	return nil
}
