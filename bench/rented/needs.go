//go:build linux

package main

import (
	"context"
	"errors"
	"time"

	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/server"
	"github.com/dolmen-io/dolmen/bench/volume"
)

// needs is a load, with the limits that docs/hardware.md recommends for it.
type needs struct {
	name   string
	rate   float64 // Kubernetes' updates a second
	volume volume.Limits
	cores  float64
}

var (
	smallCluster = needs{"small-cluster", updateRate, small, 0.5}
	busyCluster  = needs{"busy-cluster", 1500, gp3, 1}
)

func (n needs) newPart() part {
	return part{name: n.name, setup: setup{members: 3, hasVolumes: true}, measure: n.measure, isOptional: true}
}

// measure returns the latency within the limits, and how much of them the leader uses.
func (n needs) measure(ctx context.Context, c *cluster) ([]measure.Figure, error) {
	err := fill(ctx, manyPods, c.members...)
	for _, m := range c.members {
		err = errors.Join(err, m.setQuota(n.cores))
	}
	if err != nil {
		return nil, err
	}
	if err := errors.Join(c.restartMembers(ctx, c.members...), c.setLimits(n.volume)); err != nil {
		return nil, err
	}

	first := c.members[leader]
	read := func() (used time.Duration, throttled float64, err error) {
		used, err = server.ReadCPU(first.Server)
		throttled, quotaErr := first.quota.readThrottled()
		return used, throttled, errors.Join(err, quotaErr)
	}
	usedBefore, throttledBefore, err := read()
	if err != nil {
		return nil, err
	}
	figures, err := c.measureUpdates(ctx, n.name, n.rate)
	if err != nil {
		return nil, err
	}
	used, throttled, err := read()
	cores := float64(used-usedBefore) / float64(trafficTime)
	return append(figures,
		measure.Figure{Name: n.name + ": the leader's CPU", Unit: "cores", Value: cores},
		measure.Figure{Name: n.name + ": the leader's throttled periods", Value: throttled - throttledBefore},
	), err
}
