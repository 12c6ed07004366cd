package wal

import (
	"fmt"

	"go.etcd.io/raft/v3/raftpb"
)

// Outline describes a log as Open would find it, without the data of its entries.
type Outline struct {
	Metadata  Metadata
	HardState *raftpb.HardState // nil if the log has none

	// Entries knows the terms from the checkpoint on that Open would choose.
	Entries *LogicalLog
}

// Inspect reads the log in dir as Open does for an engine with this applied index, and fails in the
// same cases. It changes nothing and takes no lock.
func Inspect(dir string, applied uint64, opts Options) (Outline, error) {
	c, _, err := readNeededSegments(dir, applied, opts.withDefaults())
	if err != nil {
		return Outline{}, fmt.Errorf("check raft log %s: %w", dir, withAdvice(err))
	}
	return Outline{Metadata: c.owner, HardState: c.state, Entries: c.log}, nil
}
