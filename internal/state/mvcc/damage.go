package mvcc

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sort"
	"strings"

	"github.com/dolmen-io/dolmen/internal/base/bulk"
	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/engine"
)

// A scan of the engine fails at any damaged block, even one that has only deleted revisions or the
// marks of their deletion. The functions in this file read single revisions that the key index
// names. So they fail only if a value that the store still has is unreadable.

// IsDamaged reports whether the engine is known to be damaged.
func (v *View) IsDamaged() bool { return v.isDamaged != nil && v.isDamaged() }

// getter is an engine or one of its snapshots.
type getter interface {
	Get(key []byte) ([]byte, error)
}

// readRevision reads the value of a revision's engine key from source, which belongs to eng. If
// that meets damage, the engine may still find the value in another table.
func readRevision(eng engine.Engine, source getter, key []byte) ([]byte, error) {
	value, err := source.Get(key)
	if finder, able := eng.(engine.Finder); err != nil && able && errors.Is(err, engine.ErrCorrupt) {
		finder.FindRevisions([][]byte{key}, func(_ int, found []byte) bool {
			value, err = bytes.Clone(found), nil
			return false
		})
	}
	return value, err
}

// indexedRevision is a revision that the key index has.
type indexedRevision struct {
	removedVersion
	item      *item
	isCurrent bool // no later version of the key is listed
}

// listRevisions returns the revisions of some keys in a range that survive the last accepted
// compaction, oldest first.
func (v *View) listRevisions(keys span, in revisionRange) (list []indexedRevision) {
	v.root.ascend(keys, includeDeleted, func(it *item) bool {
		filter, isCurrent := compactionFilter{revision: v.compacted}, true
		for ver := range v.log.versionsUpTo(it, min(in.last, v.current)) {
			info := versionInfo{rev: ver.rev(), size: uint32(ver.size()), tombstone: ver.tombstone()}
			if info.rev.Main < in.first || !filter.keeps(&info) {
				break
			}
			list, isCurrent = append(list, indexedRevision{info.asRemoved(), it, isCurrent}), false
		}
		return true
	})
	slices.SortFunc(list, func(a, b indexedRevision) int { return compareRevisions(a.rev, b.rev) })
	return list
}

// IndexedSnapshot is a snapshot of an engine whose scans return exactly the revisions of a key
// index. Its other methods are those of the engine's snapshot.
type IndexedSnapshot struct {
	engine.Snapshot
	eng       engine.Engine
	revisions []indexedRevision
}

// ByIndex returns the IndexedSnapshot of a view. sn must be a snapshot of the view's engine that was
// taken at the same revision and compaction, or while the view was in use. The result does not need
// the view. It takes 40 bytes for each revision.
func (v *View) ByIndex(sn engine.Snapshot) *IndexedSnapshot {
	return &IndexedSnapshot{sn, v.eng, v.listRevisions(span{open: true}, revisionRange{0, v.current})}
}

// read returns the stored bytes of a revision.
func (s *IndexedSnapshot) read(r indexedRevision) ([]byte, error) {
	if r.tombstone || r.size == 0 { // these records have at most their key, see Store.Jump
		return (&KeyValue{Key: r.item.key()}).Encode(), nil
	}
	value, err := readRevision(s.eng, s.Snapshot, r.engineKey())
	if isNotFound(err) {
		return nil, ErrCompacted
	}
	return value, err
}

// Scan implements engine.Snapshot. It refuses a scan of revisions that is in reverse, or that
// includes other tables.
func (s *IndexedSnapshot) Scan(lo, hi []byte, reverse bool, fn func(key, value []byte) bool) error {
	switch {
	case bytes.Compare(lo, engine.RevisionsEnd) >= 0:
		return s.Snapshot.Scan(lo, hi, reverse, fn)
	case reverse, hi == nil, bytes.Compare(hi, engine.RevisionsEnd) > 0:
		return fmt.Errorf("mvcc: scan by the key index: %w", errors.ErrUnsupported)
	}

	first := sort.Search(len(s.revisions), func(i int) bool {
		return bytes.Compare(s.revisions[i].engineKey(), lo) >= 0
	})
	for _, r := range s.revisions[first:] {
		key := r.engineKey()
		if bytes.Compare(key, hi) >= 0 {
			break
		}
		if value, err := s.read(r); err != nil || !fn(key, value) {
			return err
		}
	}
	return nil
}

// maxNamedKeys and maxNameLength bound the text that names lost keys.
const (
	maxNamedKeys  = 100
	maxNameLength = 300
)

// LostValues describes the values that a store has, but cannot read. It wraps engine.ErrCorrupt.
type LostValues struct {
	// Keys is the number of keys whose current value is lost. Names has the first ones, for display.
	Keys  int
	Names []string

	// OldVersions is the number of other lost values. A compaction removes these.
	OldVersions int
}

// Error implements error. The text says how to get rid of the lost values.
func (l *LostValues) Error() string {
	if l.Keys == 0 {
		return "dolmen: old versions of keys are damaged on this member's disk; compact to the current revision"
	}
	return fmt.Sprintf("dolmen: the values of keys are damaged on this member's disk (%d in all): %s; "+
		"overwrite or delete these keys, and compact to the current revision", l.Keys, strings.Join(l.Names, ", "))
}

// Unwrap returns engine.ErrCorrupt.
func (l *LostValues) Unwrap() error { return engine.ErrCorrupt }

// CheckValues reads all revisions, and returns a *LostValues if some are damaged.
func (s *IndexedSnapshot) CheckValues(ctx context.Context) error {
	var lost LostValues
	var pacer bulk.Pacer
	for _, r := range s.revisions {
		if err := pacer.Add(ctx, hashRecordCost+int(r.size)); err != nil {
			return err
		}

		switch _, err := s.read(r); {
		case err == nil:
		case !errors.Is(err, engine.ErrCorrupt):
			return err
		case !r.isCurrent:
			lost.OldVersions++
		default:
			if lost.Keys++; lost.Keys <= maxNamedKeys {
				name := display.QuoteUnprintable(string(r.item.key()))
				lost.Names = append(lost.Names, display.CutText(name, maxNameLength))
			}
		}
	}

	if lost.Keys+lost.OldVersions == 0 {
		return nil
	}
	slices.Sort(lost.Names)
	return &lost
}

// scanSparingDamage scans the revisions of a range. After damage, it continues with those that the
// index has for some keys.
func (v *View) scanSparingDamage(
	sn engine.Snapshot, in revisionRange, keys span, fn func(key, value []byte) bool,
) error {
	next, end := mainRevisionKey(in.first), mainRevisionKey(in.last+1)
	wantsMore := true
	err := sn.Scan(bytes.Clone(next), end, false, func(key, value []byte) bool {
		next, wantsMore = append(append(next[:0], key...), 0), fn(key, value)
		return wantsMore
	})
	if !errors.Is(err, engine.ErrCorrupt) || !wantsMore {
		return err
	}
	return (&IndexedSnapshot{sn, v.eng, v.listRevisions(keys, in)}).Scan(next, end, false, fn)
}

// CheckReadable returns engine.ErrCorrupt if the applier could not read the current value of a key
// in a range. Unless mayRead is set, it returns ErrCold instead of using the engine.
//
// With known damage, it ignores values in memory, because a start that replays the log lacks them.
func (v *View) CheckReadable(key, end []byte, mayRead bool) (err error) {
	if !mayRead && len(end) > 0 {
		return ErrCold
	}

	r := reader{v: v, revision: v.current, isRange: len(end) > 0}
	check := func(it *item, ver *version) bool {
		switch f := (foundKey{it: it, v: ver}); {
		case !v.IsDamaged() && v.loadResident(&f):
		case !mayRead:
			err = ErrCold
		default:
			var kv []byte
			if kv, err = readKV(v.eng, ver.rev()); err == nil {
				r.keepLoaded(&f, kv) // for the applier
			}
		}
		return err == nil
	}

	if r.isRange {
		r.selectRoot()
		r.each(newSpan(key, end), check)
	} else if f, exists := r.findKey(key); exists {
		check(f.it, f.v)
	}
	return err
}

// fingerprintByIndex is engineFingerprint for an engine in which the scan has met damage. The
// checksum is 0 if the newest value is lost.
func (v *View) fingerprintByIndex(damage error) (historyFingerprint, error) {
	list := v.listRevisions(span{open: true}, revisionRange{v.current, v.current})
	if len(list) == 0 {
		return historyFingerprint{}, damage
	}

	newest := list[len(list)-1]
	f, err := historyFingerprint{rev: newest.rev, tombstone: newest.tombstone}.reread(v.eng, v.eng)
	if errors.Is(err, engine.ErrCorrupt) {
		err = nil
	}
	return f, err
}
