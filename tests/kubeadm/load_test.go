//go:build kubeadm

package kubeadm

import (
	"context"
	"crypto/rand"
	"fmt"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
)

const (
	prefix        = "/registry/configmaps/"
	writeInterval = 50 * time.Millisecond // at each member
	snapshotCount = 10_000                // as in kubeadm's manifests
)

// age writes until etcd has taken a snapshot, as in any cluster that has run for an hour. Before
// that, etcd can rebuild a missing database from its log, which would hide failures.
func (c *cluster) age() {
	var written atomic.Int64
	c.nodes[0].retry(func(ctx context.Context, client *clientv3.Client) error {
		var writers sync.WaitGroup
		for range 100 {
			writers.Go(func() {
				for ctx.Err() == nil && written.Load() < snapshotCount+100 {
					if _, err := client.Put(ctx, "/registry/leases/node", ""); err == nil {
						written.Add(1)
					}
				}
			})
		}
		writers.Wait()
		return ctx.Err()
	})
}

// write writes new keys at a member until the test ends. Writes fail while members are down.
func (c *cluster) write(n *node) {
	for ; c.t.Context().Err() == nil; deadline.Sleep(c.t.Context(), writeInterval) {
		_ = n.use(func(ctx context.Context, client *clientv3.Client) (err error) {
			for ; err == nil; deadline.Sleep(ctx, writeInterval) {
				err = c.put(ctx, client)
			}
			return err
		})
	}
}

func (c *cluster) put(ctx context.Context, client *clientv3.Client) error {
	key := prefix + rand.Text()
	put, err := client.Put(ctx, key, key)
	if err != nil {
		return err
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	c.acknowledged[key] = put.Header.Revision
	return nil
}

// requireNothingLost checks that each member is ready, takes a write, has all acknowledged writes
// with their revisions, and has the same history as the others.
func (c *cluster) requireNothingLost() {
	c.t.Helper()
	for _, n := range c.nodes {
		n.awaitReady()
		n.retry(c.put)
	}
	c.mu.Lock()
	due := maps.Clone(c.acknowledged)
	c.mu.Unlock()

	var revision int64
	for _, r := range due {
		revision = max(revision, r)
	}
	hashes := map[uint32]string{}
	for _, n := range c.nodes {
		lost := maps.Clone(due)
		n.retry(func(ctx context.Context, client *clientv3.Client) error {
			all, err := client.Get(ctx, prefix, clientv3.WithPrefix())
			if err != nil {
				return err
			}
			for _, kv := range all.Kvs {
				if key := string(kv.Key); lost[key] == kv.ModRevision && string(kv.Value) == key {
					delete(lost, key)
				}
			}

			sum, err := client.HashKV(ctx, n.url("2379"), revision)
			if err == nil {
				hashes[sum.Hash] = n.Name
			}
			return err
		})
		require.Empty(c.t, lost, "%s has lost acknowledged writes", n.Name)
	}
	require.Len(c.t, hashes, 1, "the members differ")
}

// awaitVersion waits until all members report a storage version, which follows the cluster's.
func (c *cluster) awaitVersion(version string) {
	c.t.Helper()
	for _, n := range c.nodes {
		n.retry(func(ctx context.Context, client *clientv3.Client) error {
			status, err := client.Status(ctx, n.url("2379"))
			if err == nil && status.StorageVersion != version {
				return fmt.Errorf("the storage version is %q, and not %s", status.StorageVersion, version)
			}
			return err
		})
	}
}
