// Package selfrepair finds damage in a member's engine, and replaces the engine by the files of
// another voter. The member keeps its ID, its raft log and its vote. Damage in the raft log of a
// running member needs no other member (LogScrubber).
//
// The engine is exchanged only at a start, before raft begins (see datadir.ExchangeEngine):
//
//	the damage is found            the member
//	by the scrub, or by any read   fetches a copy and builds its key index while it serves, waits
//	                               for its turn, stops in order, and is opened again (Job)
//	by the applier, in a value     records it and exits; the next start fetches the copy
//	that decides the next state
//	while the engine opens         records it, and fetches the copy (Open)
//
// A repair must never make things worse:
//
//   - Without a source, the member starts on its old engine if it can.
//   - It restarts itself only while the other voters are a working majority, and never at the same
//     time as another member (Source).
//   - It gives up after maxDailyCopies, so that repairs hide no dying disk.
//   - An outvoted member is never repaired, because the majority can consist of copies. Its data
//     directory does not open.
package selfrepair

import (
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/errs"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/snapshots"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/wal"
)

var (
	// ErrDue means that damage has stopped the member, and that its next start repairs the engine.
	ErrDue = errors.New("the engine is damaged; the next start repairs it from another member")

	// ErrReopen means that the member has stopped in order for a repair. The caller opens it again.
	ErrReopen = errors.New("the member has stopped to exchange its damaged engine")

	// ErrTurnedOff, ErrAlone and ErrTooOften are reasons for which no repair is tried.
	ErrTurnedOff = errors.New("--self-repair is off")
	ErrAlone     = errors.New("no other voter is known")
	ErrTooOften  = errors.New("the member has fetched three whole copies within a day")

	errNoSource = errors.New("no other voter gives its files")
	errBadOffer = errors.New("cannot use its offer")
)

// maxDailyCopies is how many whole copies a member fetches in a day, whether or not they work.
const maxDailyCopies = 3

// Config configures a Repairer.
type Config struct {
	Logger  *zap.Logger
	Fetcher *snapshots.Fetcher
	IsOn    bool

	// WouldForce reports whether the start forces a new cluster. The member then keeps its own data.
	WouldForce func() bool

	// State has the settings with which the member loads its state.
	State state.Config
}

// Repairer repairs the engine in one open data directory. Any goroutine may use it.
type Repairer struct {
	Config
	dir *datadir.Directory

	// damagedEngine is the Engine of the recorded damage. Requests read it without mu.
	damagedEngine atomic.Pointer[string]

	// writing orders the writes of the record, which may wait for the disk.
	writing sync.Mutex

	mu struct {
		sync.Mutex
		record datadir.Repairs

		// state and obstacle describe the last attempt. state is empty while there is no damage.
		state    protocol.RepairState
		obstacle error

		// lost is nil unless the last search has found lost values. hasSearched is true after one.
		lost        *mvcc.LostValues
		hasSearched bool

		// nonce identifies the request for an offer that is in flight, and offer is its result.
		nonce string
		offer *snapshots.Offer
	}
}

// New returns the Repairer of the fetcher's directory.
func New(c Config) *Repairer {
	r := &Repairer{Config: c, dir: c.Fetcher.Dir}
	record, err := r.dir.ReadRepairs()
	if err != nil {
		c.Logger.Warn("cannot read the record of repairs; beginning a new one", zap.Error(err))
	}
	r.mu.record = record
	r.damagedEngine.Store(&record.Damage.Engine)
	return r
}

// Record returns the present record. The caller must not change what it refers to.
func (r *Repairer) Record() datadir.Repairs {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.mu.record
}

// update changes the record, and stores it. After an error, the change lasts until the member
// stops.
func (r *Repairer) update(change func(*datadir.Repairs)) error {
	r.writing.Lock()
	defer r.writing.Unlock()

	r.mu.Lock()
	change(&r.mu.record)
	record := r.mu.record
	r.mu.Unlock()
	r.damagedEngine.Store(&record.Damage.Engine)

	// Without its files, the directory may belong to other data.
	err := r.dir.CheckOwnFiles()
	if err == nil {
		err = r.dir.WriteRepairs(record)
	}
	if err != nil {
		return fmt.Errorf("record the state of the repair: %w", err)
	}
	return nil
}

// IsDamaged reports whether the engine in use is known to be damaged. r may be nil.
func (r *Repairer) IsDamaged() bool {
	if r == nil {
		return false
	}
	damaged := *r.damagedEngine.Load()
	return damaged != "" && damaged == r.dir.EngineName()
}

// IsDamage reports whether an error shows that the engine is damaged, missing, or older than a
// sound raft log.
func IsDamage(err error) bool {
	return !errors.Is(err, wal.ErrCorrupt) && errs.IsAny(err, engine.ErrCorrupt, mvcc.ErrCorrupt, wal.ErrNoCheckpoint)
}

// describe returns the text of an error without the advice to replace the member.
func describe(damage error) string { return engine.CutAdvice(engine.WithoutAdvice(damage).Error()) }

// recordDamage records damage to the engine in use. Earlier damage keeps its time and its reason.
func (r *Repairer) recordDamage(damage error) error {
	name := r.dir.EngineName()
	return r.update(func(record *datadir.Repairs) {
		if record.Damage.Engine != name {
			clearDamage(record)
			record.Damage = datadir.Damage{Found: time.Now(), Reason: describe(damage), Engine: name}
		}
	})
}

// clearDamage removes the damage from a record, with all that belongs to its repair.
func clearDamage(r *datadir.Repairs) {
	*r = datadir.Repairs{Copies: r.Copies, Count: r.Count, Last: r.Last, Scrubbed: r.Scrubbed}
}

// ReportDamage records damage with which the engine still works.
func (r *Repairer) ReportDamage(damage error) {
	if r.IsDamaged() {
		return
	}
	r.Logger.Error("found damage in the engine", zap.String("damage", describe(damage)))
	if err := r.recordDamage(damage); err != nil {
		r.Logger.Warn("a restart will have to find the damage again", zap.Error(err))
	}
}

// ReportDamageIn implements engine.DamageRecord. It ignores an engine that is not in use: the
// installation of a snapshot fails by itself, and a replaced engine is about to be deleted.
func (r *Repairer) ReportDamageIn(dir string, damage error) {
	if filepath.Base(dir) == r.dir.EngineName() {
		r.ReportDamage(damage)
	}
}

// HasDamageIn implements engine.DamageRecord.
func (r *Repairer) HasDamageIn(dir string) bool { return filepath.Base(dir) == *r.damagedEngine.Load() }

// RecordFailure returns the error that has stopped the member or its start. If the next start can
// repair the cause, RecordFailure records it, and returns ErrDue with the error's text instead.
func (r *Repairer) RecordFailure(failure error) error {
	if !IsDamage(failure) {
		return failure
	}
	_, err := r.checkAllowed()
	if err == nil {
		err = r.recordDamage(failure)
	}

	switch {
	case err == nil:
		return fmt.Errorf("%w: %s", ErrDue, describe(failure))
	case errors.Is(err, ErrAlone):
		return failure
	}
	return fmt.Errorf("%w; it is not repaired: %w", failure, err)
}

// checkAllowed returns the voters from which the member may fetch a copy now.
func (r *Repairer) checkAllowed() (datadir.Voters, error) {
	voters, err := r.dir.ReadVoters()
	record := r.Record()
	switch {
	case err != nil:
		return voters, fmt.Errorf("%w: read the list of voters: %w", ErrAlone, err)
	case len(voters.Others) == 0, r.dir.IsConversionPending():
		return voters, ErrAlone
	case !r.IsOn:
		return voters, ErrTurnedOff
	case isExhausted(record.Copies, time.Now()) && (record.CopyOrigin == "" || !r.IsDamaged()):
		return voters, ErrTooOften // the last copy may still be brought up to date
	}
	return voters, nil
}

// isExhausted reports whether the member has fetched maxDailyCopies within a day. The clock may
// have been set back since.
func isExhausted(copies []time.Time, now time.Time) bool {
	isOld := func(t time.Time) bool { return now.Sub(t).Abs() >= 24*time.Hour }
	return len(slices.DeleteFunc(slices.Clone(copies), isOld)) >= maxDailyCopies
}

// IsFinal reports whether further attempts cannot overcome the error of a repair.
func IsFinal(err error) bool {
	return errs.IsAny(err, ErrTurnedOff, ErrAlone, ErrTooOften, datadir.ErrUnsoundLog, membership.ErrRemoved)
}

// setState records what the repair waits for. It logs the obstacle if the state has changed.
func (r *Repairer) setState(state protocol.RepairState, obstacle error) {
	r.mu.Lock()
	isNew := r.mu.state != state
	r.mu.state, r.mu.obstacle = state, obstacle
	r.mu.Unlock()
	if isNew && obstacle != nil {
		r.Logger.Warn("cannot repair the engine at present; `dolmen status` says what to do", zap.Error(obstacle))
	}
}

// setObstacle is setState for the error of an attempt.
func (r *Repairer) setObstacle(err error) {
	switch {
	case errors.Is(err, ErrAlone):
		r.setState(protocol.RepairIsAlone, err)
	case IsFinal(err):
		r.setState(protocol.RepairRefused, err)
	case errors.Is(err, files.ErrNoRoom):
		r.setState(protocol.RepairLacksRoom, err)
	default:
		r.setState(protocol.RepairLacksSource, err)
	}
}

// Page describes the repair. Only an administrator gets its obstacle, which can name paths and
// addresses, and the names of keys.
func (r *Repairer) Page(isAdministrator bool) *protocol.RepairPage {
	r.mu.Lock()
	defer r.mu.Unlock()
	page := &protocol.RepairPage{State: r.mu.state}
	if page.State == "" && r.IsDamaged() {
		page.State = protocol.RepairRuns // it is about to begin
	}
	if page.State != "" {
		page.Fetched, page.Total = r.Fetcher.Progress()
	}
	if r.mu.obstacle != nil && isAdministrator {
		page.Obstacle = r.mu.obstacle.Error()
	}
	if page.State != "" && r.mu.hasSearched {
		page.Lost = describeLost(r.mu.lost, isAdministrator)
	}
	if last := r.mu.record.Last.Time; !last.IsZero() {
		page.Age = protocol.Number(time.Since(last).Seconds())
	}
	if *page == (protocol.RepairPage{}) {
		return nil
	}
	return page
}
