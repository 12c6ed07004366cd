package wal

import (
	"bytes"
	"errors"
	"fmt"
	"path/filepath"
	"slices"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

// logContents is the result of reading a log. It has the positions of entries, but not their data,
// see entriesAfter.
type logContents struct {
	walker   *walker
	log      *LogicalLog
	metadata []byte            // the encoded owner
	owner    Metadata          // the member and the cluster of the log
	state    *raftpb.HardState // the newest hard state, nil if there is none
	end      logEnd
}

// readNeededSegments reads a log for an engine with this applied index. It also returns the
// checkpoint after which the engine needs the entries. It fails if both the log and the engine end
// before opts.Reached. After an error, the caller must ignore the other results.
//
// With opts.Retain, it skips old segments that the engine does not need, so that a member starts
// faster. Without it, or with opts.Copied, it reads all segments.
func readNeededSegments(dir string, applied uint64, opts Options) (*logContents, Checkpoint, error) {
	all, err := listSegments(opts.Files, dir)
	if err != nil {
		return nil, Checkpoint{}, err
	}

	// skippable counts the oldest segments that the engine would not need if the log had a
	// checkpoint exactly at applied.
	skippable := 0
	if opts.Retain && !opts.Copied {
		skippable = countReleasable(all, applied)
	}

	// The real checkpoint may be below applied, and so in a skippable segment. Each attempt
	// therefore begins further back, until one finds the checkpoint. extra is the number of
	// skippable segments that an attempt reads nevertheless: 0, 1, 3, 7 and so on. The loop ends
	// before an attempt would read all segments.
	for extra := 0; extra < skippable; extra = 2*extra + 1 {
		segments := all[skippable-extra:]
		c, err := readSegments(dir, segments, applied, opts)
		isDamaged := err != nil || c.checkReached(applied, opts.Reached) != nil
		if isDamaged {
			break // reading the whole log below gives a better error
		}

		checkpoint, err := c.chooseCheckpoint(applied)
		if err != nil {
			continue // these segments have no checkpoint for the engine
		}

		// The checkpoint's own entry must be in these segments too. Without that entry, LogicalLog
		// cannot tell a checkpoint from an installed snapshot.
		if checkpoint.Index >= segments[0].first {
			return c, checkpoint, nil
		}
	}

	// No segment is skippable, or no attempt has succeeded. So read the whole log.
	c, err := readSegments(dir, all, applied, opts)
	if err != nil {
		return nil, Checkpoint{}, err
	}
	checkpoint, err := c.chooseCheckpoint(applied)
	return c, checkpoint, errors.Join(err, c.checkReached(applied, opts.Reached))
}

// readLog reads all segments of a log for an engine with this applied index.
func readLog(dir string, applied uint64, opts Options) (*logContents, error) {
	all, err := listSegments(opts.Files, dir)
	if err != nil {
		return nil, err
	}
	return readSegments(dir, all, applied, opts)
}

// readSegments reads the given segments of a log, which must be consecutive. applied is the applied
// index of the engine. If the segments have a committed checkpoint at or below applied, the result
// omits the entries up to that checkpoint.
func readSegments(dir string, segments []segment, applied uint64, opts Options) (*logContents, error) {
	c := &logContents{walker: newWalker(dir, segments, opts), log: &LogicalLog{applied: applied}}
	var state []byte // the newest hard state, decoded only after the walk
	var err error
	c.end, err = c.walker.walk(func(at recordPos, rec record) error {
		if rec.kind == stateType {
			state = append(state[:0], rec.data...) // a copy, because the walker reuses rec.data
		}
		return c.addRecord(at, rec)
	})
	if err != nil {
		return nil, err
	}

	if len(c.metadata) == 0 {
		return nil, fmt.Errorf("%w: its segments have no metadata", ErrCorrupt)
	}
	if c.owner, err = decodeMetadata(c.metadata); err != nil {
		return nil, fmt.Errorf("%w: its metadata cannot be decoded: %w", ErrCorrupt, err)
	}

	// If the segments have no hard state, state is empty, and decodes to a hard state whose fields
	// are all 0. Such a hard state counts as none, so c.state stays nil.
	hs := &raftpb.HardState{}
	if err := proto.Unmarshal(state, hs); err != nil {
		return nil, fmt.Errorf("%w: its state cannot be decoded: %w", ErrCorrupt, err)
	}
	if hs.GetTerm() != 0 || hs.GetVote() != 0 || hs.GetCommit() != 0 {
		c.state = hs
	}
	return c, nil
}

// addRecord adds the next record of the log; at is its position. An error means that the record's
// content is invalid. c must then be discarded, because it may have a part of that content.
func (c *logContents) addRecord(at recordPos, rec record) error {
	switch rec.kind {
	case crcType:
		return nil // walkSegment has handled the checksum
	case metadataType:
		// Each segment repeats the same metadata.
		if c.metadata != nil && !bytes.Equal(c.metadata, rec.data) {
			return errors.New("the segment is of another member: its metadata differ")
		}
		c.metadata = bytes.Clone(rec.data)
		return nil
	case snapshotType:
		checkpoint, err := decodeCheckpoint(rec.data)
		c.log.addCheckpoint(checkpoint)
		return err
	case stateType:
		// Only the commit index is needed here, which is field 3 of raftpb.HardState.
		var commit uint64
		err := decodeFields(rec.data, []*uint64{3: &commit}, 0, nil)
		c.log.setCommit(commit)
		return err
	case entryType:
		index, term, err := decodeEntryPosition(rec.data)
		if err != nil {
			return err
		}

		// The appender later needs the highest index of each segment, see appender.replacedAbove.
		s := &c.walker.segments[at.segment]
		s.highest = max(s.highest, index)
		return c.log.addEntry(index, entryPos{recordPos: at, term: term})
	}
	return fmt.Errorf("the record is of type %d, which is not known", rec.kind)
}

// chooseCheckpoint returns the newest usable checkpoint that is not above the applied index of the
// engine. The engine needs only the entries after this checkpoint. Errors: ErrCorrupt if the
// segments have no snapshot record at all, ErrNoCheckpoint if none of these records qualifies, as
// when the log has deleted entries that the engine still needs.
func (c *logContents) chooseCheckpoint(applied uint64) (Checkpoint, error) {
	// An empty segment is damage unless it was released, which takes a checkpoint after it.
	first := c.walker.segments[0]
	releases := func(at Checkpoint) bool { return first.first <= at.Index && at.Index <= applied }
	if first.emptyBefore != "" && !slices.ContainsFunc(c.log.Checkpoints(), releases) {
		return Checkpoint{}, &CorruptionError{
			Path: filepath.Join(c.walker.dir, first.emptyBefore),
			Err:  errors.New("the segment is empty, but the engine needs its entries"),
		}
	}

	// The field checkpoints has all snapshot records. The method Checkpoints, used below, returns
	// only the usable ones: those that are committed, and from which the log can be read.
	if len(c.log.checkpoints) == 0 {
		return Checkpoint{}, fmt.Errorf("%w: it has no checkpoint, with which every log begins", ErrCorrupt)
	}

	var newest *Checkpoint
	for _, checkpoint := range c.log.Checkpoints() {
		if checkpoint.Index <= applied && (newest == nil || checkpoint.Index >= newest.Index) {
			newest = &checkpoint
		}
	}
	if newest == nil {
		return Checkpoint{},
			fmt.Errorf(
				"%w: the engine has applied the entries up to index %d, but the log begins with index %d: the engine's directory "+
					"is missing, or older than the log; put it back", ErrNoCheckpoint, applied, c.log.FirstIndex())
	}
	return *newest, nil
}

// checkReached returns ErrCorrupt if both the log and the engine end before an index that one of
// them had reached: then writes are missing.
func (c *logContents) checkReached(applied, reached uint64) error {
	last := max(c.log.last, applied)
	if last >= reached {
		return nil
	}
	return fmt.Errorf(
		"%w: it ends at index %d, but had entries up to %d that were committed; put back what is missing, or replace this member; "+
			"to start without these writes replace the content of member/PROGRESS by {}", ErrCorrupt, last, reached)
}

// entriesAfter reads the entries after an index from the segments, with their data. index must be
// that of a checkpoint from chooseCheckpoint, so that c.log has the positions of all later entries.
// entriesAfter opens one segment at a time.
func (c *logContents) entriesAfter(index uint64) (ents []*raftpb.Entry, err error) {
	log := c.log
	if index >= log.last {
		return nil, nil
	}
	// log.entries begins at log.first, and may have replaced entries above log.last.
	wanted := log.entries[index+1-log.first : log.last+1-log.first]
	ents = make([]*raftpb.Entry, 0, len(wanted))

	for len(wanted) > 0 {
		n := 1 // the number of consecutive entries that are in the same segment
		for n < len(wanted) && wanted[n].segment == wanted[0].segment {
			n++
		}
		if ents, err = c.appendFromSegment(ents, wanted[:n]); err != nil {
			return nil, err
		}
		wanted = wanted[n:]
	}
	return ents, nil
}

// appendFromSegment reads the entries at the given positions, and appends them to ents. There must
// be at least one position, and all must be in the same segment.
func (c *logContents) appendFromSegment(ents []*raftpb.Entry, positions []entryPos) (_ []*raftpb.Entry, err error) {
	f, err := files.Open(c.walker.fsys, c.walker.segmentPath(int(positions[0].segment)))
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	r, err := newReader(f, 0)
	if err != nil {
		return nil, err
	}

	for _, at := range positions {
		// Move the reader to the record. It needs the checksum of the log before the record too,
		// because the record's checksum continues it.
		r.offset, r.crc = at.offset, at.crc
		rec, err := r.nextRecord()
		if err != nil {
			return nil, c.walker.corruptionError(int(at.segment), at.offset, err)
		}
		e, err := decodeEntry(rec.data)
		if err != nil {
			return nil, c.walker.corruptionError(int(at.segment), at.offset, err)
		}
		ents = append(ents, e)
	}
	return ents, nil
}

// Checkpoints returns the checkpoints from which the log in dir can be read, oldest first. It
// changes nothing. It uses only the options Files and Copied.
func Checkpoints(dir string, opts Options) ([]Checkpoint, error) {
	c, err := readLog(dir, 0, Options{Files: opts.Files, Copied: opts.Copied}.withDefaults())
	if err != nil {
		return nil, fmt.Errorf("read the raft log %s: %w", dir, withAdvice(err))
	}
	return c.log.Checkpoints(), nil
}

// VerifyWith returns an error if Open could not open the log in dir for an engine with this applied
// index. It changes nothing and takes no lock. It uses only the options Files, Copied and Reached.
func VerifyWith(dir string, applied uint64, opts Options) error {
	opts = Options{Files: opts.Files, Copied: opts.Copied, Reached: opts.Reached}.withDefaults()
	_, err := Inspect(dir, applied, opts)
	return err
}

// Verify returns an error if Open could not open the log in dir for an engine with this applied
// index, or if the log ends before this index. It locks and reads the whole log, and changes
// nothing.
func Verify(fsys files.System, dir string, applied uint64) error {
	if err := verifyLog(fsys, dir, applied); err != nil {
		return fmt.Errorf("check raft log %s: %w", dir, withAdvice(err))
	}
	return nil
}

// verifyLog reads the whole log in dir, and returns an error if it is damaged or does not fit an
// engine with this applied index. The log fits if it has a usable checkpoint at or below applied,
// and does not end before applied.
func verifyLog(fsys files.System, dir string, applied uint64) error {
	lock, err := lockNewestSegment(fsys, dir)
	if err != nil {
		return err
	}
	c, err := readLog(dir, applied, Options{Files: fsys})
	if err = errors.Join(err, lock.Close()); err != nil {
		return err
	}

	if _, err := c.chooseCheckpoint(applied); err != nil {
		return err
	}
	if last := c.log.last; last < applied {
		return fmt.Errorf("%w: the engine has applied up to index %d, the log ends at %d: it is of another member, "+
			"or has lost its end", ErrNoCheckpoint, applied, last)
	}
	return nil
}

// LogicalLog computes which entries a log has after all its records. Its zero value is an empty
// log, to which the caller adds the records one after the other:
//
//   - An entry replaces all earlier entries from its index on.
//   - A snapshot record whose index and term are those of an entry in the log is a checkpoint.
//   - Any other snapshot record, if it is committed, is that of an installed snapshot, and replaces
//     the whole log.
//
// There is an exception for logs of old versions of Dolmen, which opened a log with etcd's reader.
// If this reader starts at a checkpoint, it ignores the entries before the checkpoint, even if they
// had replaced later ones (WAL.ReadAll in storage/wal/wal.go, v3.7.3). If no entry followed the
// checkpoint, the replaced entries came back, and the member appended new ones after them. So if an
// entry comes right after such a checkpoint and continues the replaced entries, these are valid
// again.
//
// LogicalLog keeps the terms and positions of entries, but not their data.
type LogicalLog struct {
	first, last uint64 // the indexes of the first and the last entry; first is 0 before the first record

	// baseTerm is the term of the entry before first, from the checkpoint with which the log
	// begins. baseKnown says that there is one.
	baseTerm  uint64
	baseKnown bool

	// entries[i] is the entry with index first+i. Elements above last are replaced entries, which
	// are kept for the exception above.
	entries []entryPos

	// hasSeenEntry says that an entry was read. The first entry can have any index, because older
	// segments may be deleted.
	hasSeenEntry bool

	// lastCheckpointed says that there is a checkpoint or an installed snapshot at the index last,
	// and that no entry was written since. The exception above applies only then.
	lastCheckpointed bool

	commit      uint64       // the commit index of the newest hard state
	checkpoints []Checkpoint // all snapshot records, including unusable ones; see Checkpoints

	// pendingInstall is a snapshot that may have been installed. The next record shows whether it
	// was.
	pendingInstall *Checkpoint

	// applied is the applied index of the engine. Entries up to it are dropped as soon as there is
	// a checkpoint for them.
	applied uint64
}

// entryPos is the position and the term of an entry.
type entryPos struct {
	recordPos
	term uint64
}

// AddRecord adds the next record, in the order of Scan. It returns an error if the log lacks
// entries before this one.
func (l *LogicalLog) AddRecord(r Record) error {
	switch {
	case r.Checkpoint != nil:
		l.addCheckpoint(*r.Checkpoint)
	case r.HardState != nil:
		l.setCommit(r.HardState.GetCommit())
	case r.Entry != nil:
		return l.addEntry(r.Entry.GetIndex(), entryPos{term: r.Entry.GetTerm()})
	}
	return nil
}

// LastIndex returns the index of the newest entry. If no entry follows an installed snapshot, it
// returns the index of the snapshot.
func (l *LogicalLog) LastIndex() uint64 { return l.last }

// FirstIndex returns the index of the oldest entry. It is above LastIndex if there is none.
func (l *LogicalLog) FirstIndex() uint64 { return max(l.first, 1) }

// Term returns the term of the entry at an index, false if it is not known. It is also known for
// the entry before FirstIndex if the log begins with a checkpoint.
func (l *LogicalLog) Term(index uint64) (uint64, bool) {
	switch {
	case l.first == 0:
		return 0, false
	case index+1 == l.first:
		return l.baseTerm, l.baseKnown
	case index < l.first, index > l.last:
		return 0, false
	}
	return l.entries[index-l.first].term, true
}

// addEntry adds an entry, which replaces all earlier entries from its index on. It returns an error
// if the log lacks entries before this one.
func (l *LogicalLog) addEntry(index uint64, e entryPos) error {
	// If the previous record was an uncommitted snapshot, this entry shows whether the snapshot was
	// installed. It was if the entry continues the snapshot: with the next index, and with a term
	// that is not older.
	if p := l.pendingInstall; p != nil {
		l.pendingInstall = nil
		if index == p.Index+1 && e.term >= p.Term {
			l.installSnapshot(*p)
		}
	}

	if index == 0 {
		return errors.New("there is no entry 0")
	}

	// The log begins anew with this entry in three cases:
	//
	//   - No entry or snapshot record came before it.
	//   - Its index is below that of the oldest entry, so it replaces all entries.
	//   - It is the first entry, and is detached: there is a gap between it and the snapshot record
	//     before it. The gap is no damage, because its entries may be in deleted segments.
	isFirstRecord := l.first == 0
	replacesAll := index < l.first
	isDetachedFirstEntry := !l.hasSeenEntry && index != l.last+1

	switch {
	case isFirstRecord || replacesAll || isDetachedFirstEntry:
		l.first, l.entries, l.baseTerm, l.baseKnown = index, nil, 0, false
	case index > l.last+1:
		// A gap after l.last is damage, with one exception. If the log ended with a checkpoint for
		// l.last, old versions of Dolmen revived the replaced entries above it at a restart, and
		// appended after them (see LogicalLog). l.entries still has these entries, so accept the
		// new entry if they fill the gap.
		isGapFilled := l.lastCheckpointed && index-l.first <= uint64(len(l.entries))
		if !isGapFilled {
			return fmt.Errorf("entries %d to %d are missing before it", l.last+1, index-1)
		}
	}

	// Store the entry. Any elements above it stay in l.entries, but count as replaced from now on.
	if at := index - l.first; at == uint64(len(l.entries)) {
		l.entries = append(l.entries, e)
	} else {
		l.entries[at] = e
	}
	l.last, l.hasSeenEntry, l.lastCheckpointed = index, true, false
	return nil
}

// setCommit adds a hard state with this commit index.
func (l *LogicalLog) setCommit(commit uint64) {
	l.commit = commit
	if p := l.pendingInstall; p != nil {
		l.pendingInstall = nil
		if commit >= p.Index { // the snapshot is committed, so it was installed
			l.installSnapshot(*p)
		}
	}
}

// addCheckpoint adds the snapshot record m. Such a record has one of two meanings:
//
//   - It is a checkpoint if its index and term are those of an entry in the log, or of the log's
//     base, which is the position just before the oldest entry.
//   - Otherwise it is a snapshot from the leader, which replaces the whole log if it is committed.
//     If it is not committed yet, it waits in l.pendingInstall until the next record shows whether
//     the member has finished installing it.
//
// A record with an index below the base is only listed in l.checkpoints.
func (l *LogicalLog) addCheckpoint(m Checkpoint) {
	l.checkpoints = append(l.checkpoints, m)
	if m.Index+1 < l.first {
		return // the log lacks the entry after m, so it cannot be read from m
	}

	// Make m the base if the log is still empty, or if m has the index of the base and the log
	// lacks its term. m then counts as a checkpoint below.
	isFirstRecord := l.first == 0
	givesBaseTerm := m.Index+1 == l.first && !l.baseKnown
	if isFirstRecord || givesBaseTerm {
		l.dropUpTo(m) // drops no entry here, but lets Term below find m
	}

	// An earlier snapshot record that is still undecided does not count as installed.
	l.pendingInstall = nil

	term, found := l.Term(m.Index)
	switch {
	case found && term == m.Term: // m matches an entry or the base, so it is a checkpoint
		// After a checkpoint for the last entry, the next entry may revive the replaced entries
		// above it (see LogicalLog). A later checkpoint for an older entry does not change that.
		l.lastCheckpointed = l.lastCheckpointed || m.Index == l.last

		// If the checkpoint is committed and the engine has reached it, a start needs only the
		// entries after it.
		if m.Index <= min(l.applied, l.commit) {
			l.dropUpTo(m)
		}
	case m.Index <= l.commit: // committed, but not an entry of the log: an installed snapshot
		l.installSnapshot(m)
	default:
		// The snapshot is not committed yet, so the next record decides whether it was installed.
		// If a crash has interrupted the installation here, the old log is still valid.
		l.pendingInstall = &m
	}
}

// installSnapshot replaces the whole log by a snapshot. The next entry is that after the snapshot's
// index.
func (l *LogicalLog) installSnapshot(m Checkpoint) {
	l.dropUpTo(m)
	l.last, l.lastCheckpointed = m.Index, true
}

// dropUpTo drops the entries up to a checkpoint, so that the log begins after the checkpoint.
// m.Index must be at least l.first-1.
func (l *LogicalLog) dropUpTo(m Checkpoint) {
	l.entries = l.entries[min(m.Index+1-l.first, uint64(len(l.entries))):]
	l.first, l.last = m.Index+1, max(l.last, m.Index)
	l.baseTerm, l.baseKnown = m.Term, true
}

// Checkpoints returns the checkpoints from which the log can be read, oldest first. A checkpoint
// counts only if it is committed and the log still has the entries after it.
func (l *LogicalLog) Checkpoints() []Checkpoint {
	var usable []Checkpoint
	for _, m := range l.checkpoints {
		if term, found := l.Term(m.Index); m.Index <= l.commit && found && term == m.Term {
			usable = append(usable, m)
		}
	}
	return usable
}
