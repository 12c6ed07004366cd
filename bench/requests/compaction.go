package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// compactionLoad is a load that runs while superseded revisions are compacted, in one compaction
// after the other.
type compactionLoad struct {
	plainLoad
	t      *target
	client *clientv3.Client
	ctx    context.Context
	stop   func() error // ends the compactions
}

func startCompaction(ctx context.Context, s *scenario, o *options, t *target) (runner, error) {
	client, err := t.newClient("")
	if err != nil {
		return nil, err
	}
	c := &compactionLoad{t: t, client: client, ctx: ctx, stop: func() error { return nil }}
	c.plainLoad, err = connectCallers(ctx, s, o, t, s.caller)
	return c, err
}

// supersededPerSecond is the number of revisions to remove for each second of a run. It is more
// than a server removes in that time, so that one compaction lasts for the whole run. etcd removes
// at most a thousand in ten milliseconds.
const supersededPerSecond = 100_000

// Prepare overwrites keys, and starts to compact the superseded revisions.
func (c *compactionLoad) Prepare(long time.Duration, _ float64) error {
	if err := c.stop(); err != nil {
		return err
	}
	for left := int(long.Seconds() * supersededPerSecond); left > 0; left -= c.t.keys {
		c.t.created[pods] = 0
		if err := c.t.makeKeys(c.ctx, pods, c.t.keys); err != nil {
			return err
		}
	}
	ctx, cancel := context.WithCancel(c.ctx)
	ended := make(chan error, 1)
	go func() { ended <- c.compactRepeatedly(ctx) }()
	c.stop = func() error {
		cancel()
		if err := <-ended; ctx.Err() == nil || !errors.Is(err, context.Canceled) {
			return fmt.Errorf("compact: %w", err)
		}
		return nil
	}
	return nil
}

// compactRepeatedly compacts to the current revision, again and again until ctx ends.
func (c *compactionLoad) compactRepeatedly(ctx context.Context) error {
	for {
		got, err := c.client.Get(ctx, string(pods.key(0)))
		if err != nil {
			return err
		}
		if _, err := c.client.Compact(ctx, got.Header.Revision, clientv3.WithCompactPhysical()); err != nil {
			return err
		}
	}
}

func (c *compactionLoad) Close() error {
	return errors.Join(c.stop(), c.client.Close(), c.plainLoad.Close())
}
