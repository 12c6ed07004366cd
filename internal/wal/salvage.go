package wal

import (
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/raft/v3/raftpb"
)

// Salvaged is the part of a log that continues an engine.
type Salvaged struct {
	// Entries follow the engine's applied entry without a gap.
	Entries []*raftpb.Entry

	// Damage is the reason why later entries may be missing. It is nil if Entries has all.
	Damage error

	commit uint64 // the commit index of the last hard state that was read
}

// StopAt records that the log continued beyond what was read, and drops the entries that are not
// known to be committed. The lost records may have replaced them, so that no client ever saw them.
func (s *Salvaged) StopAt(damage error) {
	s.Damage = damage
	s.Entries = slices.DeleteFunc(s.Entries, func(e *raftpb.Entry) bool { return e.GetIndex() > s.commit })
}

// Salvage reads the entries after applied, the last entry in the engine, for a new cluster. It
// changes nothing and takes no lock. It uses only the options Files, Copied and Reached.
//
// If Open would accept the log, Salvage returns all entries, including those that are not known to
// be committed: a majority may have acknowledged them. Otherwise it stops at the first damage in
// the segments that have these entries. It fails with ErrNoCheckpoint if a sound log does not fit
// the engine.
func Salvage(dir string, applied Checkpoint, opts Options) (*Salvaged, error) {
	s, err := salvage(dir, applied, opts.withDefaults())
	if err != nil {
		return nil, fmt.Errorf("read the raft log %s: %w", dir, err)
	}
	return s, nil
}

func salvage(dir string, applied Checkpoint, opts Options) (*Salvaged, error) {
	strict := Options{Files: opts.Files, Reached: opts.Reached, Retain: true}
	c, _, refusal := readNeededSegments(dir, applied.Index, strict)
	if refusal == nil {
		return c.salvageAfter(applied)
	}
	if !errors.Is(refusal, ErrCorrupt) {
		return nil, refusal
	}

	// In a copy, a start takes an unsound record near the end for a write in progress. It may be
	// damage all the same, so it is reported.
	if opts.Copied {
		if c, _, err := readNeededSegments(dir, applied.Index, opts); err == nil {
			s, err := c.salvageAfter(applied)
			if err == nil {
				s.Damage = refusal
			}
			return s, err
		}
	}

	c, damage := readUpToDamage(dir, applied.Index, strict)
	if damage != nil && !errors.Is(damage, ErrCorrupt) {
		return nil, damage
	}
	if lacksNextEntry := c.log.FirstIndex() > applied.Index+1; lacksNextEntry {
		return &Salvaged{Damage: refusal}, nil
	}

	s, err := c.salvageAfter(applied)
	if err == nil && damage != nil {
		s.StopAt(damage)
	}
	return s, err
}

// readUpToDamage reads a log from the segment that has the entry after applied. It needs neither
// metadata nor a checkpoint. With ErrCorrupt, the result has the records before the damage.
func readUpToDamage(dir string, applied uint64, opts Options) (*logContents, error) {
	c := &logContents{log: &LogicalLog{applied: applied}}
	all, err := listSegments(opts.Files, dir)
	if err != nil {
		return c, err
	}

	// When a segment began, the log ended just before the index in its name. So the newest segment
	// whose index is at most applied+1 precedes all valid entries after applied.
	c.walker = newWalker(dir, all[countReleasable(all, applied+2):], opts)
	_, err = c.walker.walk(func(at recordPos, rec record) error {
		commit := c.log.commit
		err := c.addRecord(at, rec)
		if err != nil {
			c.log.commit = commit // an invalid hard state commits nothing
		}
		return err
	})
	if err != nil {
		return c, err
	}

	if last := max(c.log.last, applied); last < opts.Reached {
		return c, fmt.Errorf("%w: it ends at index %d, but had entries up to %d", ErrCorrupt, last, opts.Reached)
	}
	return c, nil
}

// salvageAfter reads the entries after applied. The log must not begin after the first of them.
func (c *logContents) salvageAfter(applied Checkpoint) (*Salvaged, error) {
	s := &Salvaged{commit: c.log.commit}

	// An entry is durable in the log before it is applied. So a shorter log has lost its end, even
	// if that looks like the end after a crash.
	if c.log.last < applied.Index {
		s.Damage = fmt.Errorf("the raft log %s ends at index %d, before the engine at %d: it has lost its end, "+
			"or was copied before the engine", c.walker.dir, c.log.last, applied.Index)
	}
	if term, found := c.log.Term(applied.Index); found && term != applied.Term {
		if s.commit >= applied.Index {
			return nil, fmt.Errorf("%w: entry %d is of term %d in the log and of term %d in the engine",
				ErrNoCheckpoint, applied.Index, term, applied.Term)
		}
		return s, nil // the engine is newer, and has the entry that replaced these
	}

	var err error
	s.Entries, err = c.entriesAfter(applied.Index)
	return s, err
}
