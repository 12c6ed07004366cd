package datadir

import (
	"cmp"
	"errors"
	"fmt"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// An engine follows from the committed entries of the raft log, and all promises of a member to
// raft are in that log. So a member whose log is sound may exchange its engine for that of another
// member, and keep its ID:
//
//  1. The caller fetches the files, and records the Exchange in REPAIRS.
//  2. The damaged engine moves to member/damaged, and the files become a staged engine.
//  3. The log gets the source's term. If it lacks the last entry of the files, it gets a snapshot.
//  4. FORMAT names the staged engine, and the caller clears the record.
//
// After a crash, the record makes the next start repeat steps 2 to 4, which need no other member.

var (
	// ErrUnsoundLog means that the member may have forgotten entries or a vote. It needs a new ID.
	ErrUnsoundLog = errors.New("the raft log cannot carry a repair")

	// ErrUnfitCopy means that the raft log cannot continue the files of this source.
	ErrUnfitCopy = errors.New("the copy does not fit the raft log")
)

// CheckExchange returns an error unless the raft log is sound, belongs to a member, and can
// continue an engine at a position. It changes nothing, and also works while the member runs.
func (d *Directory) CheckExchange(owner wal.Metadata, at state.Applied) error {
	_, err := d.inspectLog(owner, at)
	return err
}

// inspectLog is CheckExchange, and reports whether the log has the entry at the position.
func (d *Directory) inspectLog(owner wal.Metadata, at state.Applied) (hasEntry bool, err error) {
	o, reached := d.WAL, d.condition.Highest
	o.Retain = !o.Inline
	switch log := d.lookout.log.Load(); {
	case log != nil:
		// A log that is being written reads like a copy.
		o.Copied, reached = true, max(reached, log.Committed())
	case d.condition.Copied:
		return false, fmt.Errorf("%w: the directory was copied while a member ran on it", ErrUnsoundLog)
	default:
		reached = max(reached, d.readOldIndex())
	}

	d.mu.Lock()
	convertedAt := d.format.ConvertedAt // etcd has applied the entries up to it, by its own rules
	d.mu.Unlock()

	log, err := wal.Inspect(d.logDir, at.Index, o)
	switch {
	case errors.Is(err, wal.ErrNoCheckpoint), at.Index < convertedAt:
		return false, fmt.Errorf("%w: it ends at index %d, before the log begins", ErrUnfitCopy, at.Index)
	case errors.Is(err, wal.ErrCorrupt):
		return false, fmt.Errorf("%w: %w", ErrUnsoundLog, err)
	case err != nil:
		return false, err
	case log.Metadata != owner:
		return false, fmt.Errorf("%w: it is of another member than the file %s", ErrUnsoundLog, votersFile)
	case log.Entries.LastIndex() < reached:
		// A start accepts a lower index, because its engine would reveal a lost end of the log. The
		// engine of another member would hide it.
		return false, fmt.Errorf("%w: %w: it ends at index %d, but had reached %d",
			ErrUnsoundLog, wal.ErrCorrupt, log.Entries.LastIndex(), reached)
	}

	term, found := log.Entries.Term(at.Index)
	if found && term != at.Term && log.HardState.GetCommit() >= at.Index {
		return false, fmt.Errorf("%w: index %d is committed in term %d there, and in term %d here",
			ErrUnfitCopy, at.Index, at.Term, term)
	}
	return found && term == at.Term, nil
}

// readOldIndex returns the index that the damaged engine has applied, 0 if it cannot tell.
func (d *Directory) readOldIndex() uint64 {
	if !d.has(d.engineDirName()) {
		return 0
	}
	eng, err := d.openReadOnly(d.engineDirName())
	if err != nil {
		return 0
	}
	defer func() { _ = eng.Close() }() // it was only read
	applied, _ := state.DurableApplied(eng)
	return applied.Index
}

// ExchangeEngine replaces the engine by the complete fetched files, and keeps the old one until
// RemoveDamaged. Neither the engine nor the log may be open. It fails like CheckExchange, and may
// be repeated after any error or crash.
func (d *Directory) ExchangeEngine(owner wal.Metadata, x Exchange) error {
	hasEntry, err := d.inspectLog(owner, x.At)
	if err != nil {
		return err
	}

	switch {
	case d.has(incomingDir):
		if err := errors.Join(d.moveEngineAside(), d.Files.RemoveAll(d.IndexFile())); err != nil {
			return err
		}
		if err := d.renameIncoming(x.At.Index); err != nil {
			return err
		}
	case !d.has(stagedName(x.At.Index)):
		return fmt.Errorf("%w: its files are gone", ErrUnfitCopy)
	}

	if err := d.fitLog(x, hasEntry); err != nil {
		return err
	}
	_, err = d.SwitchToStaged(x.At.Index) // the previous engine has been moved aside
	return err
}

// moveEngineAside frees the name of the engine in use, which the new engine may need. If the member
// has never served since an earlier repair, the engine from before that one stays instead.
func (d *Directory) moveEngineAside() error {
	engine := d.memberPath(d.engineDirName())
	if d.has(damagedDir) || !d.has(d.engineDirName()) {
		return d.Files.RemoveAll(engine)
	}
	return files.RenameDurably(d.Files, engine, d.memberPath(damagedDir))
}

// fitLog makes the raft log continue the new engine. hasEntry is the result of inspectLog.
func (d *Directory) fitLog(x Exchange, hasEntry bool) (err error) {
	log, restored, err := wal.Open(d.Logger, d.logDir, x.At.Index, d.logOptions())
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, log.Close()) }()

	// A snapshot of raft brings its sender's term too. Without it, this member would acknowledge
	// the new index to a deposed leader that lacks it. The member has not voted in a higher term.
	hs := restored.HardState
	if term := max(x.SourceTerm, x.At.Term); term > hs.GetTerm() {
		raised := &raftpb.HardState{Term: &term, Vote: new(uint64(0)), Commit: new(hs.GetCommit())}
		if err := log.Append(raised, nil); err != nil {
			return err
		}
	}

	// If the log has the engine's last entry, the later ones must stay, because this member has
	// acknowledged them. Otherwise none of them can ever be committed.
	if hasEntry {
		return nil
	}
	return log.Install(x.At.Index, x.At.Term, x.At.ConfState)
}

// RemoveDamaged removes the engine that a repair has replaced, if there is one.
func (d *Directory) RemoveDamaged() error { return d.Files.RemoveAll(d.memberPath(damagedDir)) }

// CheckRestart returns an error if Open would refuse the directory after the running member has
// stopped in order.
func (d *Directory) CheckRestart() error {
	_, conditionErr := NewLayout(d.Files, d.DataDir, d.WALDir).ReadCondition(d.Files)
	return cmp.Or(d.CheckOwnFiles(), conditionErr, CheckNotOutvoted(d.Files, d.memberDir),
		CheckAccess(d.Files, d.DataDir, d.WALDir), d.checkLog())
}
