package replay

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sort"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/history"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// Range is a range of keys as in etcd's API: a single key if End is empty, and all keys from Key on
// if End is one zero byte.
type Range struct{ Key, End []byte }

// contains reports whether a key is in the range.
func (r Range) contains(key []byte) bool {
	if len(r.End) == 0 {
		return bytes.Equal(key, r.Key)
	}
	return bytes.Compare(key, r.Key) >= 0 && (request.IsOpenEnd(r.End) || bytes.Compare(key, r.End) < 0)
}

const (
	// readKeys and readBytes limit the number and the size of the keys that ReadKeys reads at a
	// time.
	readKeys  = 1000
	readBytes = 8 << 20
)

// ReadKeys restores the data of a plan, calls fn for the keys of a range in ascending order, and
// discards the data. The returned Point describes the state that the keys were read from.
func ReadKeys(ctx context.Context, o Options, r Range, fn func(*mvccpb.KeyValue) error) (*Point, error) {
	return o.run(ctx, func(ctx context.Context, eng engine.Engine) error {
		s, err := state.Open(eng, state.Config{LoadOptions: mvcc.LoadOptions{MaxValueBytes: residentBytes}})
		if err != nil {
			return err
		}
		v := s.AcquireView()
		defer v.Release()

		page := mvcc.RangeOptions{Key: r.Key, End: r.End, Limit: readKeys, MaxBytes: readBytes}
		for {
			res, err := v.KV.Range(page)
			if err != nil {
				return err
			}

			for _, encoded := range res.KVs {
				kv := &mvccpb.KeyValue{}
				if err := proto.Unmarshal(encoded, kv); err != nil {
					return err
				}
				if err := fn(kv); err != nil {
					return err
				}
				page.Key = append(bytes.Clone(kv.Key), 0) // the next page begins right after this key
			}

			// An empty r.End means a single key, which has no next page.
			if !res.More || len(r.End) == 0 {
				return nil
			}
			if err := ctx.Err(); err != nil {
				return err
			}
		}
	})
}

// Version is a version or a deletion of a key.
type Version struct {
	*mvccpb.Event
	Written time.Time        // zero if it is unknown
	Writer  *protocol.Writer // nil if it is unknown
}

// ReadVersions replays a plan and calls fn for each version and each deletion of the keys of a
// range, in the order of revisions. These are the versions that the full snapshot has, and all
// later ones, even if they were compacted. With previous, events have the version before. Time and
// writer are unknown for the versions of the full snapshot. fn is called during the replay, so
// ReadVersions may return an error after some calls.
func ReadVersions(ctx context.Context, o Options, r Range, previous bool, fn func(Version) error) (*Point, error) {
	plan := *o.Plan
	plan.Checks = nil // if the data differs from that of a member, its versions are still wanted
	o.Plan, o.Compare, o.history = &plan, nil, &replayedHistory{keys: r, fn: fn}

	// Entries that write nothing repeat the last revision of the snapshot, and must not date it.
	o.history.last = plan.Full.Revision
	o.history.writers.Skip(plan.Full.Revision)
	if previous {
		o.history.latest = map[string][]byte{}
	}

	return o.run(ctx, func(context.Context, engine.Engine) error { return nil })
}

// replayedHistory calls a function for each version of the wanted keys. It does so during the
// replay, before compacted versions are removed.
type replayedHistory struct {
	keys Range
	fn   func(Version) error

	// latest maps a client's key to the engine's key of its last version that was passed to fn. A
	// deleted key has no entry. The map is nil if events need no previous version.
	latest map[string][]byte

	next int64 // the first revision for which fn was not called yet
	revisionTimes
	writers history.WriterIndex // the writers of the revisions since the last call of passVersions
}

// addEntry records which revision an entry has written, when, and by which user. request is the
// decoded request of the entry, or nil if it was not decoded.
func (h *replayedHistory) addEntry(e *archive.Entry, request *pb.InternalRaftRequest) {
	// e.Revision is the revision after e, even if e has written nothing. If the archive lacks the
	// preceding entry's revision, either e or an earlier entry may have written e.Revision.
	isWriterUnknown := h.followsUnknown // read first, because the next call changes it
	mayWrite := request.GetPut() != nil || request.GetTxn() != nil || request.GetDeleteRange() != nil
	h.revisionTimes.addEntry(e, mayWrite)
	if e.Revision <= h.writers.Last() {
		return // the entry has written nothing, or its revision is unknown
	}

	if site.IsEntry(e.Data) {
		isWriterUnknown = true // a standby does not learn the writers of its source
	} else if request == nil {
		request = &pb.InternalRaftRequest{}
		if proto.Unmarshal(e.Data, request) != nil {
			isWriterUnknown = true // an entry of etcd 2, which had no users
		}
	}

	if isWriterUnknown {
		h.writers.Skip(e.Revision)
		return
	}
	h.writers.Add(e.Revision, history.WriterOf(request))
}

// passVersions calls h.fn for each version of the keys in h.keys that the engine has from revision
// h.next on. It advances h.next, so that no version is passed twice. It also clears h.writers,
// because the users that wrote these revisions are no longer needed.
//
// An error must end the replay: h.writers is cleared then too, and h.next may already be beyond
// versions that were not passed.
func (h *replayedHistory) passVersions(ctx context.Context, eng engine.Engine) (err error) {
	defer h.writers.Forget()
	sn, err := eng.Snapshot()
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, sn.Close()) }()

	// The callback of Scan cannot return an error, so it leaves one in failed.
	var failed error
	first := mvcc.Revision{Main: h.next}.EngineKey(false) // the lowest key of that revision
	const reverse = false
	err = sn.Scan(first, engine.RevisionsEnd, reverse, func(key, value []byte) bool {
		revision, tombstone, err := mvcc.ParseEngineKey(key)
		if err == nil {
			h.next = revision.Main + 1
			err = h.passVersion(eng, key, value, revision.Main, tombstone)
		}
		failed = errors.Join(err, ctx.Err())
		return failed == nil
	})
	return errors.Join(failed, err)
}

// passVersion calls h.fn for one record of the engine, if the client's key in it is among h.keys.
// engineKey encodes the revision. value has the client's key and value.
func (h *replayedHistory) passVersion(
	eng engine.Engine, engineKey, value []byte, revision int64, tombstone bool,
) error {
	stored, err := mvcc.DecodeKeyValue(value)
	if err != nil {
		return err
	}
	if !h.keys.contains(stored.Key) {
		return nil
	}

	// The event begins as a deletion, which has only the key and the revision. For a put, the type
	// is changed, and e.Kv is overwritten with the whole stored key-value.
	e := &mvccpb.Event{
		Type: mvccpb.Event_DELETE,
		Kv:   &mvccpb.KeyValue{Key: bytes.Clone(stored.Key), ModRevision: revision},
	}
	if !tombstone {
		e.Type = mvccpb.Event_PUT
		if err := proto.Unmarshal(value, e.Kv); err != nil {
			return err
		}
	}

	if wantsPrevious := h.latest != nil; wantsPrevious {
		if e.PrevKv, err = h.replaceLatest(eng, engineKey, stored.Key, tombstone); err != nil {
			return fmt.Errorf("read the version before revision %d: %w", revision, err)
		}
	}
	return h.fn(Version{e, h.timeOf(revision), h.writers.Find(revision)})
}

// replaceLatest records a new version of a client's key in h.latest, and returns the version
// before, nil if there is none. engineKey is the engine's key of the new version. tombstone says
// that the new version is a deletion, which removes the key from h.latest instead. The result is
// valid only if the error is nil.
//
// The version before is always still in the engine. The replay removes compacted versions only
// when it has passed all versions to h.fn. At that moment h.latest has the newest version of each
// key, which a compaction keeps.
func (h *replayedHistory) replaceLatest(
	eng engine.Engine, engineKey, clientKey []byte, tombstone bool,
) (*mvccpb.KeyValue, error) {
	previousEngineKey := h.latest[string(clientKey)]
	if tombstone {
		delete(h.latest, string(clientKey))
	} else {
		h.latest[string(clientKey)] = bytes.Clone(engineKey)
	}

	if previousEngineKey == nil {
		return nil, nil
	}
	value, err := eng.Get(previousEngineKey)
	if err != nil {
		return nil, err
	}
	kv := &mvccpb.KeyValue{}
	return kv, proto.Unmarshal(value, kv)
}

// revisionTimes records when revisions were written, exact to a second.
type revisionTimes struct {
	times          []revisionTime // by ascending revisions
	last           int64          // the last revision whose time was known
	followsUnknown bool           // the archive does not have the revision of the last entry
}

// revisionTime is the time of a revision and of all later ones up to the next revisionTime.
type revisionTime struct {
	revision int64
	time     time.Time // zero if it is unknown
}

// addEntry records the time of the revision that an entry has written. mayWrite is true if the
// entry is a request to change keys.
func (t *revisionTimes) addEntry(e *archive.Entry, mayWrite bool) {
	if e.Revision == 0 { // the archive does not have the revision of this entry
		// The entry may have written the revision after t.last, whose time is then unknown.
		if !t.followsUnknown {
			t.times = append(t.times, revisionTime{revision: t.last + 1})
		}
		t.followsUnknown = true
		return
	}

	// An entry that does not raise the revision has written no key, and needs no time.
	if e.Revision > t.last {
		isWriter := mayWrite || !t.followsUnknown // or else a preceding entry has written the revision

		// Revisions within a second of the last recorded time share that time. An unknown time is
		// never shared, because the zero time is far from any real one.
		if n := len(t.times); isWriter && (n == 0 || e.Time.Sub(t.times[n-1].time).Abs() >= time.Second) {
			t.times = append(t.times, revisionTime{e.Revision, e.Time})
		}
		t.last = e.Revision
	}
	t.followsUnknown = false
}

// timeOf returns when a revision was written, zero if that is unknown.
func (t *revisionTimes) timeOf(revision int64) time.Time {
	next := sort.Search(len(t.times), func(i int) bool { return t.times[i].revision > revision })
	if next == 0 {
		return time.Time{}
	}
	return t.times[next-1].time
}
