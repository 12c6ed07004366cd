package standby

import (
	"cmp"
	"context"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/deadline"
)

const (
	// compareInterval is long, because one member of each site reads all its data.
	compareInterval = time.Hour
	// compareDelay is the time before the first comparison, and the least before a repetition.
	compareDelay = 10 * time.Second
	// hashTimeout is enough for 100 GB.
	hashTimeout = 30 * time.Minute
	// maxMismatches in a row stop the standby. A single one can come from a running compaction of etcd.
	maxMismatches = 3
)

// compareRegularly compares the checksums of both histories, and returns a partedError if they differ.
func (s *session) compareRegularly(ctx context.Context) error {
	for {
		deadline.Sleep(ctx, max(time.Until(s.nextComparison), compareDelay))
		began := time.Now()
		revision, isEqual := s.compareOnce(ctx)
		if ctx.Err() != nil {
			return ctx.Err()
		}

		s.nextComparison = time.Now().Add(min(idleFactor*time.Since(began), compareInterval))
		switch {
		case isEqual:
			s.mismatches, s.nextComparison = 0, time.Now().Add(compareInterval)
			s.reportWork(func(w *work) { w.compared = time.Now().UTC() })
		case revision != 0:
			if s.mismatches++; s.mismatches >= maxMismatches {
				return parted("the data differs from that of %s at revision %d", s.control.endpoint, revision)
			}
		}
	}
}

// compareOnce returns the revision that it has compared, or 0 if it could not compare, as when a
// compaction came in between. The other jobs of the session report a failing source.
func (s *session) compareOnce(ctx context.Context) (revision int64, isEqual bool) {
	ctx, cancel := context.WithTimeout(ctx, hashTimeout)
	defer cancel()

	source, err := pb.NewMaintenanceClient(s.control).HashKV(ctx, &pb.HashKVRequest{})
	revision = cmp.Or(source.GetHashRevision(), source.GetHeader().GetRevision()) // etcd 3.5 lacks the first
	if err != nil || s.awaitRevision(ctx, revision) != nil {
		return 0, false
	}

	v := s.State.AcquireView()
	defer v.Release()
	if max(v.KV.CompactedRevision(), 0) != max(source.GetCompactRevision(), 0) {
		return 0, false
	}
	own, err := v.KV.HashUntil(ctx, revision)
	if err != nil {
		return 0, false
	}
	return revision, own.Sum == source.GetHash()
}
