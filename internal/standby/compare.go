package standby

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

const (
	// compareInterval is long, because one member of each site reads all its data.
	compareInterval = time.Hour
	// compareDelay is the time before the first comparison, and the least before a repetition.
	compareDelay = 10 * time.Second
	// idleFactor keeps optional snapshots and checksums below 5% of the source's time.
	idleFactor = 20
	// compareTimeout is enough for the checksum of 100 GB.
	compareTimeout = 30 * time.Minute
	// pageKeys and pageBytes keep a range short enough not to delay etcd's writes.
	pageKeys, pageBytes = 1000, 1 << 20
)

// compareRegularly compares the data of both sites, and returns a divergedError if it differs.
// Other failures, such as a compaction in between, lead to a repetition. keepUp reports a failing
// source.
func (s *session) compareRegularly(ctx context.Context) error {
	compare := s.compareChecksums
	if s.control.isEtcd.Load() {
		compare = s.compareKeys
	}

	for {
		deadline.Sleep(ctx, max(time.Until(s.nextComparison), compareDelay))
		began := time.Now()
		switch err := compare(ctx); {
		case ctx.Err() != nil:
			return ctx.Err()
		case errors.As(err, new(*divergedError)):
			return err
		case err != nil:
			s.nextComparison = time.Now().Add(min(idleFactor*time.Since(began), compareInterval))
		default:
			s.nextComparison = time.Now().Add(compareInterval)
			s.reportWork(func(w *work) { w.compared = time.Now().UTC() })
		}
	}
}

func (s *session) differsAt(revision int64) error {
	return divergence("the data differs from that of %s at revision %d", s.control.endpoint, revision)
}

// compareChecksums compares the whole history with that of a member of Dolmen.
func (s *session) compareChecksums(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, compareTimeout)
	defer cancel()

	source, err := pb.NewMaintenanceClient(s.control).HashKV(ctx, &pb.HashKVRequest{})
	if err != nil {
		return err
	}
	if err := s.awaitRevision(ctx, source.GetHashRevision()); err != nil {
		return err
	}

	v := s.State.AcquireView()
	defer v.Release()
	if v.KV.CompactedRevision() != source.GetCompactRevision() {
		return mvcc.ErrCompacted
	}
	own, err := v.KV.HashUntil(ctx, source.GetHashRevision())
	if err == nil && own.Sum != source.GetHash() {
		return s.differsAt(own.Revision)
	}
	return err
}

// compareKeys compares the current keys with etcd's, page by page, from where the last call has
// stopped. etcd's checksum would block its writes while it reads all data.
func (s *session) compareKeys(ctx context.Context) error {
	for {
		began := time.Now()
		next, err := s.comparePage(ctx, cmp.Or(s.compareFrom, "\x00"))
		if err != nil {
			return err
		}
		if s.compareFrom = next; next == "" {
			return nil
		}
		deadline.Sleep(ctx, 4*time.Since(began)) // leaves most of the line to the watch
	}
}

// comparePage compares some keys at the standby's revision. next is empty after the last ones.
func (s *session) comparePage(ctx context.Context, from string) (next string, err error) {
	v := s.State.AcquireView()
	req := &pb.RangeRequest{Key: []byte(from), RangeEnd: []byte{0}, Revision: v.KV.CurrentRevision()}
	own, err := v.KV.Range(mvcc.RangeOptions{Key: req.Key, End: req.RangeEnd, Limit: pageKeys, MaxBytes: pageBytes})
	v.Release()
	if err != nil {
		return "", err
	}

	// With only a limit, etcd would count all following keys.
	if req.Limit = int64(len(own.KVs)) + 1; own.More {
		last, err := mvcc.DecodeKeyValue(own.KVs[len(own.KVs)-1])
		if err != nil {
			return "", err
		}
		next = string(last.Key) + "\x00"
		req.RangeEnd = []byte(next)
	}

	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	source, err := pb.NewKVClient(s.data).Range(ctx, req)
	if err == nil && !slices.EqualFunc(own.KVs, source.GetKvs(), encodes) {
		return "", s.differsAt(req.Revision)
	}
	return next, err
}

// encodes reports whether stored is an encoding of kv.
func encodes(stored []byte, kv *mvccpb.KeyValue) bool {
	var own mvccpb.KeyValue
	return proto.Unmarshal(stored, &own) == nil && proto.Equal(&own, kv)
}
