package main

import (
	"context"
	"slices"
	"time"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/server"
)

// archived is the name of Dolmen with a continuous backup among the subjects. The backup is a
// directory on the disk of the data.
const archived = goals.WithBackup

const (
	// lagGroup has how far the backup was behind at most, and backupGroup how a scenario with a
	// backup compares with the same without it.
	lagGroup, backupGroup = "lag of the backup", "with a backup, against none"
	// maxLag and leastWithBackup are the goals: a backup that is at most 15 seconds behind, and
	// takes at most 3% of the requests.
	maxLag, leastWithBackup = 15, 0.97
)

// lagInterval is how often the lag is read.
const lagInterval = time.Second

// watchLag reads how far the backup is behind until ctx ends. The result gets one value, the
// largest.
func (t *target) watchLag(ctx context.Context) <-chan lagResult {
	result := make(chan lagResult, 1)
	go func() {
		var r lagResult
		ticker := time.NewTicker(lagInterval)
		defer ticker.Stop()
		for r.err == nil {
			var lag float64
			if lag, r.err = server.ReadMetric(t.addresses[0], "dolmen_backup_lag_seconds"); lag > r.seconds {
				r.seconds = lag
			}
			select {
			case <-ctx.Done():
				result <- r
				return
			case <-ticker.C:
			}
		}
		result <- r
	}()
	return result
}

type lagResult struct {
	seconds float64
	err     error
}

// compareBackup adds the ratio of each scenario's rate with a backup to that without it, round by
// round. If the load generator used too much of the machine, the server's CPU time counts
// instead.
func (b *bench) compareBackup(s *scenario, busy bool) {
	group, isCost := rateGroup, false
	if busy {
		group, isCost = cpuGroup, true
	}
	row := b.report.FindRow(group, s.title)
	with, without := row.Values[archived], row.Values[ours]
	if len(with) == 0 || len(with) != len(without) || slices.Contains(with, 0) || slices.Contains(without, 0) {
		return
	}
	for round := range with {
		ratio := with[round] / without[round]
		if isCost {
			ratio = 1 / ratio
		}
		b.report.Add(backupGroup, archived,
			measure.Figure{Name: s.title + ", " + group, HigherIsBetter: true, Value: ratio})
	}
	b.report.FindRow(backupGroup, s.title+", "+group).Least = leastWithBackup
}
