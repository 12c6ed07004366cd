package wal

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

// Errors of FindExcerpt.
var (
	// ErrNotInLog means that the files no longer have the entries, or that a snapshot of another
	// member has replaced some of them.
	ErrNotInLog = errors.New("the files of the raft log lack the entries")

	// ErrTooLarge means that the entries exceed Wanted.MaxBytes.
	ErrTooLarge = errors.New("the entries are larger than a snapshot")
)

// Wanted describes the entries of an Excerpt.
type Wanted struct {
	// The excerpt has the entries above the index After, up to UpTo. The log must have the entry at
	// After too, because its term is needed.
	After, UpTo uint64

	// Proof is an entry at or above UpTo that is durable in the log. It must be committed, or this
	// process must have written it as the leader of its term. The records up to it then give
	// exactly the leader's log, whatever was overwritten before or after.
	Proof Checkpoint

	// MaxBytes limits the size of the entries on disk.
	MaxBytes int64
}

// Excerpt reads consecutive entries from the files of a log that may be open for writing. It holds
// no file open between calls, and keeps none from being deleted. Its memory grows with the number
// of terms and segments, but not with the entries.
type Excerpt struct {
	fsys files.System
	dir  string

	// runs have the unread entries. The first one may begin before them.
	runs entryRuns

	// previous is the last entry that was read, or at first the entry at Wanted.After.
	previous Checkpoint
	upTo     uint64
}

// entryRun is a sequence of entries with consecutive indexes and one term. They are consecutive
// among the entries of a segment too.
type entryRun struct {
	first, last, term uint64

	// These locate the record of the first entry, as in recordPos.
	segment string
	offset  int64
	crc     uint32
}

// entryRuns are the entries of a log without a gap, in ascending order.
type entryRuns []entryRun

// add appends the single entry of e, which replaces all entries from its index on. After a gap, the
// earlier entries are of no use.
func (runs *entryRuns) add(e entryRun) {
	all := *runs
	for len(all) > 0 && all[len(all)-1].first >= e.first {
		all = all[:len(all)-1]
	}
	replaces := len(all) < len(*runs)
	if len(all) == 0 || all[len(all)-1].last+1 < e.first {
		*runs = append(all[:0], e)
		return
	}

	newest := &all[len(all)-1]
	if !replaces && newest.last+1 == e.first && newest.term == e.term && newest.segment == e.segment {
		newest.last++
		return
	}
	newest.last = e.first - 1
	*runs = append(all, e)
}

// termAt returns the term of the entry at an index.
func (runs entryRuns) termAt(index uint64) (term uint64, found bool) {
	for _, r := range slices.Backward(runs) {
		if r.first <= index && index <= r.last {
			return r.term, true
		}
	}
	return 0, false
}

// addCheckpoint drops all entries if a snapshot record may be that of an installed snapshot. One
// below all entries does no harm, because the entry after it would replace them.
func (runs *entryRuns) addCheckpoint(c Checkpoint) {
	if len(*runs) == 0 || c.Index < (*runs)[0].first {
		return
	}
	if term, found := runs.termAt(c.Index); !found || term != c.Term {
		*runs = nil
	}
}

// FindExcerpt reads the log in dir from the segment of w.After up to w.Proof, to learn which records
// later ones have replaced. It fails with ErrNotInLog, ErrTooLarge, or at any damage in that part.
func FindExcerpt(ctx context.Context, fsys files.System, dir string, w Wanted) (*Excerpt, error) {
	all, err := findFilledSegments(fsys, dir)
	if err != nil {
		return nil, err
	}

	// When a segment began, the log ended before the index in its name. So all entries from this
	// index on are in that segment or in later ones.
	begin := len(all) - 1
	for begin >= 0 && all[begin].first > w.After {
		begin--
	}
	if begin < 0 {
		return nil, ErrNotInLog
	}

	s := excerptSearch{Wanted: w}
	for _, seg := range all[begin:] {
		if err := s.readSegment(ctx, fsys, dir, seg.name); err != nil {
			return nil, fmt.Errorf("read %s: %w", filepath.Join(dir, seg.name), err)
		}
		if s.isProven {
			break
		}
	}

	term, found := s.runs.termAt(w.After)
	if !s.isProven || !found {
		return nil, ErrNotInLog
	}
	return &Excerpt{fsys: fsys, dir: dir, runs: s.runs, previous: Checkpoint{w.After, term}, upTo: w.UpTo}, nil
}

// excerptSearch is the state of FindExcerpt between two records.
type excerptSearch struct {
	Wanted
	runs     entryRuns
	bytes    int64 // of the wanted entries, including replaced ones
	isProven bool  // the entry Wanted.Proof was read

	// crc is the checksum at the end of the previous segment, if hasCRC is true.
	crc    uint32
	hasCRC bool
}

func (s *excerptSearch) readSegment(ctx context.Context, fsys files.System, dir, name string) (err error) {
	r, err := openReader(fsys, filepath.Join(dir, name))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, r.file.Close()) }()

	// The checksum at the beginning shows whether a segment or the end of one is missing.
	head, err := r.nextRecord()
	if err != nil {
		return err
	}
	if head.kind != crcType || s.hasCRC && head.crc != s.crc {
		return errChecksum
	}
	r.crc = head.crc

	for !s.isProven && ctx.Err() == nil {
		place := entryRun{segment: name, offset: r.offset, crc: r.crc}
		rec, err := r.nextRecord()
		if err == io.EOF { //nolint:errorlint // errTorn wraps another kind of end
			break
		}
		if err == nil {
			err = s.addRecord(rec, place)
		}
		if err != nil {
			return err
		}
	}
	s.crc, s.hasCRC = r.crc, true
	return ctx.Err()
}

// addRecord adds the next record. place says where it is.
func (s *excerptSearch) addRecord(rec record, place entryRun) error {
	switch rec.kind {
	case snapshotType:
		c, err := decodeCheckpoint(rec.data)
		s.runs.addCheckpoint(c)
		return err
	case entryType:
		index, term, err := decodeEntryPosition(rec.data)
		if err != nil {
			return err
		}
		place.first, place.last, place.term = index, index, term
		s.runs.add(place)
		s.isProven = Checkpoint{index, term} == s.Proof

		if s.After < index && index <= s.UpTo {
			if s.bytes += rec.size; s.bytes > s.MaxBytes {
				return ErrTooLarge
			}
		}
	}
	return nil
}

// openReader returns a reader at the beginning of a segment. The caller must close its file.
func openReader(fsys files.System, path string) (*reader, error) {
	f, err := fsys.OpenFile(path, os.O_RDONLY, 0)
	if err != nil {
		return nil, err
	}
	r, err := newReader(f, 0)
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return r, nil
}

// Read returns the next entries, and the term of the entry before them. It returns at least one,
// and stops once they take maxBytes on disk. After the last entry it returns io.EOF. It fails if a
// file was deleted or damaged since FindExcerpt, and must not be called again then.
func (x *Excerpt) Read(maxBytes int64) (previousTerm uint64, entries []*raftpb.Entry, err error) {
	if x.previous.Index >= x.upTo {
		return 0, nil, io.EOF
	}
	for x.runs[0].last <= x.previous.Index {
		x.runs = x.runs[1:]
	}

	run := &x.runs[0]
	path := filepath.Join(x.dir, run.segment)
	if entries, err = x.readRun(path, run, maxBytes); err != nil {
		return 0, nil, fmt.Errorf("read %s: %w", path, err)
	}
	previousTerm, x.previous = x.previous.Term, Checkpoint{run.first - 1, run.term}
	return previousTerm, entries, nil
}

// readRun reads unread entries from the beginning of a run, and removes them from it.
func (x *Excerpt) readRun(path string, run *entryRun, maxBytes int64) (entries []*raftpb.Entry, err error) {
	r, err := openReader(x.fsys, path)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, r.file.Close()) }()
	r.offset, r.crc = run.offset, run.crc

	for bytes := int64(0); run.first <= min(run.last, x.upTo) && bytes < maxBytes; {
		rec, err := r.nextRecord()
		if err == io.EOF { //nolint:errorlint // the caller's io.EOF is the end of the excerpt
			err = errTorn
		}
		if err != nil {
			return nil, err
		}
		if rec.kind != entryType {
			continue
		}

		e, err := decodeEntry(rec.data)
		if err != nil || e.GetIndex() != run.first || e.GetTerm() != run.term {
			return nil, errors.Join(ErrNotInLog, err)
		}
		if e.GetIndex() > x.previous.Index {
			entries, bytes = append(entries, e), bytes+rec.size
		}
		run.first, run.offset, run.crc = run.first+1, r.offset, r.crc
	}
	return entries, nil
}
