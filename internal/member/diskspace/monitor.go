// Package diskspace keeps a cluster working while disks fill up. Monitor reads the free space,
// reports it to the other members, and carries out the decisions of Levels.
//
// A member writes every entry that the cluster commits, so it saves no space by refusing the writes
// of its own clients. Writes are refused only when a majority of the members has no room. Until
// then, a member whose disk fills up transfers leadership and keeps working. When its disk is full,
// it takes no more entries and leaves the work to the other members. It catches up when there is
// room again.
//
// A member with a full disk still votes, and accepts a new leader's empty entry. The only voter of
// a cluster also accepts deletes and compactions.
//
// Too few inodes, a directory that permits no new files, and files that were deleted or replaced
// count like a full disk. With the last two, even the only voter takes no entries. Without its
// files, a member acknowledges no write, but keeps running: it may have the last copy of the data.
package diskspace

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

const (
	// pollInterval is how often the free space is checked. Less than half the reserve can be
	// written to a disk in that time.
	pollInterval = 250 * time.Millisecond

	// handOverPause is the number of election timeouts between two attempts to transfer leadership.
	// fullHandOverPause applies instead if this member cannot write. raft aborts an attempt after
	// one election timeout.
	handOverPause, fullHandOverPause = 10, 2
)

// Consensus is the part of consensus.Node that a Monitor uses.
type Consensus interface {
	Status() consensus.Status
	SetDiskFull(full, mayLead bool)
	SetFullMembers(ids []uint64)
	HandOver(to []uint64)
}

// Config configures a Monitor.
type Config struct {
	Logger          *zap.Logger
	MemberID        uint64
	Consensus       Consensus
	ElectionTimeout time.Duration

	// ReadSpace returns the free space of the disk.
	ReadSpace func() (files.Space, error)

	// IsLogGone reports without blocking whether the last entries went to a deleted file. It may be
	// nil.
	IsLogGone func() bool

	// RequestFlush asks for a flush of the engine, after which the log is cut. It does not block.
	RequestFlush func()

	// Members returns all members of the cluster.
	Members func() []membership.Member

	// IsConnected reports whether another member is connected.
	IsConnected func(id uint64) bool

	// SendReport sends a report to another member and returns that member's own.
	SendReport func(context.Context, membership.Member, Report) (Report, error)
}

// Monitor monitors the free space of a member and of the others. Its methods may be called from
// any goroutine.
type Monitor struct {
	cfg Config

	// changed wakes RunReports when the level of this member's disk changes. It has capacity 1.
	changed chan struct{}

	// These flags publish the last Decision. Only update writes them and the other atomic
	// fields.
	refusesData, refusesAll, refusesUntilReconnect atomic.Bool

	// filesGone says that the last check has found files.ErrGone.
	filesGone atomic.Bool

	// halted points to a channel that is closed while this member takes no more entries. setHalted
	// replaces the channel when the member resumes.
	halted atomic.Pointer[chan struct{}]

	// free, reserve and room (files.Space.DataRoom) are from the last check, in bytes.
	free, reserve, room atomic.Int64

	// nextHandOver is when leadership may be handed over again. Only update and its helpers use it.
	nextHandOver time.Time

	mu struct {
		sync.Mutex
		levels *Levels
		space  files.Space // of the last check

		// After a snapshot was refused for lack of space, snapshotBytes is the space that it needs.
		// The refusal expires at snapshotUntil. Both are zero without a refusal.
		snapshotBytes int64
		snapshotUntil time.Time
	}
}

// NewMonitor returns a Monitor that has checked the free space once, so that a member with
// a full disk takes no entries from the start. Run and RunReports start it.
func NewMonitor(c Config) *Monitor {
	m := &Monitor{cfg: c, changed: make(chan struct{}, 1)}
	m.mu.levels = NewLevels(c.MemberID)
	never := make(chan struct{})
	m.halted.Store(&never)
	m.update(time.Now())
	return m
}

// Run checks the free space every pollInterval until ctx ends.
func (m *Monitor) Run(ctx context.Context) error {
	deadline.Every(ctx, pollInterval, m.update)
	return nil
}

// update measures this member's free space, and reacts to the disk levels of all voters. It sets
// which writes are refused and whether this member takes entries. On the leader, it may also start
// a transfer of leadership.
//
// If the free space cannot be read, the disk counts as having room, unless this member still waits
// for room for a snapshot that it has refused.
func (m *Monitor) update(now time.Time) {
	// After an error, space is zero and is used all the same. Measure takes it for DiskAmple,
	// because the reserve is zero too. A refused snapshot does not fit into it.
	space, err := m.cfg.ReadSpace()
	spaceKnown := err == nil
	if spaceKnown {
		m.free.Store(space.Free)
		m.reserve.Store(space.Reserve)
	}
	m.room.Store(space.DataRoom())

	st := m.cfg.Consensus.Status()
	m.mu.Lock()
	before, causeBefore := m.mu.levels.Own(), causeOf(m.mu.space)
	m.mu.space = space
	m.mu.levels.Measure(space)
	m.mu.levels.lacksSnapshot = m.snapshotLacksSpaceLocked(space, now)
	after := m.mu.levels.Own()
	d := m.mu.levels.Decide(st.Voters, m.cfg.IsConnected, now)
	m.mu.Unlock()

	// The only voter of a cluster takes deletes on a full disk, because they make room. They remove
	// no obstacle.
	if space.Obstacle != nil && !d.Halt {
		d.Halt, d.RefuseAll = true, true
	}

	cause := causeOf(space)
	m.filesGone.Store(cause == protocol.FilesGone)
	if cause != causeBefore {
		m.logCause(cause, space)
	}
	if after != before {
		m.reportChange(before, after, spaceKnown)
	}

	m.cfg.Consensus.SetDiskFull(d.Halt, d.MayLead)
	m.cfg.Consensus.SetFullMembers(d.FullMembers)
	m.setHalted(d.Halt)

	m.refusesUntilReconnect.Store(d.AwaitMembers)
	m.refusesAll.Store(d.RefuseAll)
	if refusedBefore := m.refusesData.Swap(d.RefuseData); refusedBefore != d.RefuseData {
		m.logRefusal(d.RefuseData)
	}

	if isLeader := st.Lead == st.ID; isLeader {
		m.handOverIfDue(d, now)
	}
}

// handOverIfDue transfers leadership from this member to a voter with more room, if the decision
// names one and the pause after the last attempt is over.
func (m *Monitor) handOverIfDue(d Decision, now time.Time) {
	if len(d.Successors) == 0 || now.Before(m.nextHandOver) {
		return
	}

	pause := handOverPause // in election timeouts
	if d.Halt {
		// A leader with a full disk takes no writes, so it tries again sooner.
		pause = fullHandOverPause
	}
	m.nextHandOver = now.Add(time.Duration(pause) * m.cfg.ElectionTimeout)

	if m.lacksBytes() {
		m.cfg.Logger.Warn("transferring leadership because the disk is nearly full",
			zap.Int64("free-bytes", m.free.Load()), zap.Int64("reserve-bytes", m.reserve.Load()))
	}
	m.cfg.Consensus.HandOver(d.Successors)
}

// lacksBytes reports whether a level other than DiskAmple is due to the free bytes. logCause has
// the log lines for all other causes.
func (m *Monitor) lacksBytes() bool { return m.ownReport().Cause == "" }

// logCause logs a new value of Report.Cause.
func (m *Monitor) logCause(cause string, space files.Space) {
	switch cause {
	case protocol.FilesGone:
		m.cfg.Logger.Error(
			"the files of this member are gone, so it stores no more writes; save a snapshot now, do not restart: "+
				"this process may have the last copy of the data; `dolmen status` says what to do next",
			zap.Error(space.Obstacle))
	case protocol.Unwritable:
		m.cfg.Logger.Error(
			"this member cannot create files, so it stores no more writes; correct the owner, the permissions or the "+
				"mount, and it catches up by itself", zap.Error(space.Obstacle))
	case protocol.FewInodes:
		m.cfg.Logger.Warn(
			"the disk has few inodes left; remove other files from it: "+
				"without inodes, this member takes no more writes",
			zap.Int64("free-inodes", space.FreeInodes), zap.Int64("reserve-inodes", space.InodeReserve))
	}
}

// Obstacle returns the files.Space.Obstacle of the last check.
func (m *Monitor) Obstacle() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.mu.space.Obstacle
}

// AreFilesGone reports whether the last check has found files of this member deleted or replaced.
func (m *Monitor) AreFilesGone() bool { return m.filesGone.Load() }

// HaltError returns why a member that has halted takes no more entries.
func (m *Monitor) HaltError() error {
	if m.AreFilesGone() {
		return request.ErrFilesGone
	}
	return consensus.ErrDiskFull
}

// AreWritesStoppedByLostFiles reports whether no majority can commit, and a member's files are
// gone. A snapshot is urgent then, so its login must work without the log.
func (m *Monitor) AreWritesStoppedByLostFiles() (isSo bool) {
	if m.RefusesAll() {
		m.EachLevel(func(member membership.Member, level Level) {
			isSo = isSo || level == DiskFull && m.cause(member.ID) == protocol.FilesGone
		})
	}
	return isSo
}

// MayLoseEntries reports whether a restart may lack the entries that were just stored. The raft log
// notices that before the next check does.
func (m *Monitor) MayLoseEntries() bool {
	return m.AreFilesGone() || m.cfg.IsLogGone != nil && m.cfg.IsLogGone()
}

// reportChange reacts to a change of this member's disk level from before to after. It wakes
// RunReports, which tells the other members. If the disk has become fuller, it asks for a flush of
// the engine, after which the raft log can be cut.
//
// reportChange logs only changes from and to DiskAmple; setHalted logs a full disk. spaceKnown is
// false if the free space could not be read. DiskAmple is then only assumed, and is not logged.
func (m *Monitor) reportChange(before, after Level, spaceKnown bool) {
	chans.Wake(m.changed)
	free, reserve := zap.Int64("free-bytes", m.free.Load()), zap.Int64("reserve-bytes", m.reserve.Load())
	switch {
	case after > before: // the disk has become fuller
		m.cfg.RequestFlush()
		if before == DiskAmple && m.lacksBytes() {
			m.cfg.Logger.Warn(
				"the disk is nearly full; free some space on it: when it is full, this member takes no more writes",
				free, reserve)
		}
	case after == DiskAmple && spaceKnown:
		m.cfg.Logger.Info("the disk has enough free space again", free, reserve)
	}
}

// setHalted records whether this member has stopped taking entries because its disk is full, and
// logs each change. A halt closes the channel that Halted returns. The end of the halt replaces
// that channel by an open one.
func (m *Monitor) setHalted(halt bool) {
	if m.IsHalted() == halt {
		return
	}
	free, reserve := zap.Int64("free-bytes", m.free.Load()), zap.Int64("reserve-bytes", m.reserve.Load())

	if halt {
		m.nextHandOver = time.Time{} // hand over leadership at once, without the pause after the last attempt
		close(*m.halted.Load())
		if m.lacksBytes() {
			m.cfg.Logger.Warn(
				"the disk is full: this member takes no more writes and sends clients to other members; "+
					"free some space on it, and this member catches up by itself", free, reserve)
		}
		return
	}

	next := make(chan struct{})
	m.halted.Store(&next)
	m.cfg.Logger.Info("this member takes writes again", free, reserve)
}

func (m *Monitor) logRefusal(refused bool) {
	if refused && m.Obstacle() != nil {
		return // free space would not help, and logCause has said what does
	}
	if refused {
		m.cfg.Logger.Warn(
			"writes are refused because a majority of the members has no room on their disks; free some space there; "+
				"reads and deletes continue", zap.Strings("problems", m.Problems()))
		return
	}
	m.cfg.Logger.Info("writes are accepted again: a majority of the members has room on their disks")
}

// RefusesData reports whether writes that add data are refused because a majority of the members
// has no room for them.
func (m *Monitor) RefusesData() bool { return m.refusesData.Load() }

// RefusesAll reports whether all writes are refused, because full disks leave no majority that
// could take them.
func (m *Monitor) RefusesAll() bool { return m.refusesAll.Load() }

// RefusesUntilReconnect reports whether writes are refused only until disconnected members
// reconnect.
func (m *Monitor) RefusesUntilReconnect() bool { return m.refusesUntilReconnect.Load() }

// Halted returns a channel that is closed while this member takes no more entries. It applies the
// remaining entries only when its disk has room.
func (m *Monitor) Halted() <-chan struct{} { return *m.halted.Load() }

// IsHalted reports whether this member takes no more entries.
func (m *Monitor) IsHalted() bool { return chans.IsClosed(m.Halted()) }

// IsFull reports whether the disk of a member is full. The member cannot lead then, nor store a
// snapshot.
func (m *Monitor) IsFull(id uint64) bool { return m.level(id) == DiskFull }

func (m *Monitor) level(id uint64) Level {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.mu.levels.Of(id, time.Now())
}

// Usage is the free space of this member's disk, in bytes.
type Usage struct {
	Free, Reserve int64

	// Cause is that of this member's Report.
	Cause string

	// Low says that less than Reserve is free.
	Low bool
}

// IsKnown reports whether the disk has told its free space.
func (u Usage) IsKnown() bool { return u.Reserve > 0 }

// Usage returns the result of the last check.
func (m *Monitor) Usage() Usage {
	own := m.ownReport()
	return Usage{Free: m.free.Load(), Reserve: m.reserve.Load(), Cause: own.Cause, Low: own.Level != DiskAmple}
}

// IsLeftBehind reports whether the other members continue without this one because its disk is
// full. Clients should then use the other members.
func (m *Monitor) IsLeftBehind() bool { return m.IsHalted() && !m.RefusesAll() }

// Check returns an error if clients should use other members because of this member's disk.
func (m *Monitor) Check() error {
	u := m.Usage()
	var problem string
	switch obstacle := m.Obstacle(); {
	case errors.Is(obstacle, files.ErrGone): // the page is public, so it names no path
		return request.ErrFilesGone
	case m.IsLeftBehind(), obstacle != nil:
		problem = DiskFull.describe("this member", u.Cause) + ", so it takes no writes"
	case u.Low && m.RefusesData():
		problem = DiskLow.describe("this member", u.Cause) + ", so writes are refused"
	default:
		return nil
	}
	if u.Cause != "" {
		return errors.New(problem)
	}
	return fmt.Errorf("%s: %s are free, and %s must stay free", problem, units.FormatBytes(u.Free),
		units.FormatBytes(u.Reserve))
}

// CheckAll returns an error that names the members whose disks are not DiskAmple.
func (m *Monitor) CheckAll() error {
	var all []error
	for _, problem := range m.Problems() {
		all = append(all, errors.New(problem))
	}
	return errors.Join(all...)
}

// Problems names the members whose disks are not DiskAmple, this one included.
func (m *Monitor) Problems() (all []string) {
	m.EachLevel(func(member membership.Member, level Level) {
		name := cmp.Or(member.Name, types.ID(member.ID).String())
		if level != DiskAmple {
			all = append(all, level.describe("member "+name, m.cause(member.ID)))
		}
	})
	return all
}

// cause returns the Report.Cause of a member whose level is not DiskAmple.
func (m *Monitor) cause(id uint64) string {
	m.mu.Lock()
	defer m.mu.Unlock()
	if id == m.cfg.MemberID {
		return causeOf(m.mu.space)
	}
	return m.mu.levels.others[id].cause
}

// EachLevel calls fn with the level of each member's disk. It leaves out other read replicas,
// because their disks do not affect this member.
func (m *Monitor) EachLevel(fn func(member membership.Member, level Level)) {
	for _, member := range m.cfg.Members() {
		if member.ID == m.cfg.MemberID || member.Role().Can(membership.IsAwaited) {
			fn(member, m.level(member.ID))
		}
	}
}

const (
	// snapshotPatience is how long a member that has refused a snapshot for lack of space counts as
	// full. After that the leader sends another one, which may be smaller, or the entries.
	snapshotPatience = 5 * time.Minute

	// snapshotStep is how many bytes of a snapshot are written between two checks of the free
	// space.
	snapshotStep = 4 << 20
)

// AdmitSnapshot returns files.ErrNoRoom if the next part of another member's snapshot would fill
// the disk. partBytes is the size of that part, and totalBytes the space that the whole snapshot
// needs as far as it is known.
//
// After a refusal, this member counts as full until totalBytes fit, but at most for
// snapshotPatience. Meanwhile a leader of this version sends it no other snapshot.
func (m *Monitor) AdmitSnapshot(partBytes, totalBytes int64) error {
	space, err := m.cfg.ReadSpace()
	if err != nil || space.FitsData(partBytes) {
		return nil // an unknown space is no reason to refuse
	}
	free, reserve := spaceOfRefusingVolume(space)

	// Record the refusal. The next update then sets this member's level to DiskFull. If an earlier
	// refusal is still in force, the larger size counts, and snapshotPatience begins anew.
	m.mu.Lock()
	defer m.mu.Unlock()
	firstRefusal := m.mu.snapshotUntil.IsZero()
	m.mu.snapshotBytes = max(m.mu.snapshotBytes, totalBytes)
	m.mu.snapshotUntil = time.Now().Add(snapshotPatience)

	// Log only the first refusal: members of etcd and of older versions keep sending snapshots.
	if firstRefusal {
		m.cfg.Logger.Warn(
			"refused a snapshot from another member, because the disk has no room for it; free some space",
			zap.Int64("free-bytes", free), zap.Int64("reserve-bytes", reserve))
	}
	return fmt.Errorf("%w of another member: %s are free, and %s should be; free some space", files.ErrNoRoom,
		units.FormatBytes(free), units.FormatBytes(reserve))
}

// spaceOfRefusingVolume returns the free bytes and the reserve of the volume that has caused the
// refusal of a snapshot. That is the engine's volume, unless the raft log has a separate volume
// that is full.
func spaceOfRefusingVolume(s files.Space) (free, reserve int64) {
	// DataFree and DataReserve are set only if Free and Reserve describe the log's separate volume.
	describesLogVolume := s.DataReserve > 0
	if describesLogVolume && !s.IsFull() {
		return s.DataFree, s.DataReserve
	}
	return s.Free, s.Reserve
}

// snapshotLacksSpaceLocked reports whether there is still no room for a snapshot that was refused.
// The caller holds m.mu.
func (m *Monitor) snapshotLacksSpaceLocked(s files.Space, now time.Time) bool {
	// If no snapshot was refused, snapshotUntil is zero and so in the past.
	if now.After(m.mu.snapshotUntil) || s.FitsData(m.mu.snapshotBytes) {
		m.mu.snapshotBytes, m.mu.snapshotUntil = 0, time.Time{}
		return false
	}
	return true
}

// LimitSnapshot wraps the body of another member's snapshot, which the caller writes to disk. The
// returned reader fails before the disk is full.
func (m *Monitor) LimitSnapshot(body io.ReadCloser) io.ReadCloser {
	return &limitedSnapshot{ReadCloser: body, monitor: m}
}

// limitedSnapshot checks the free space after every snapshotStep bytes.
type limitedSnapshot struct {
	io.ReadCloser
	monitor       *Monitor
	read, checked int64 // bytes read in total, and up to the last check
}

// Read implements io.Reader. The snapshot needs its size twice: for its file, and for the engine
// that is made from it.
func (l *limitedSnapshot) Read(p []byte) (int, error) {
	if l.read-l.checked >= snapshotStep {
		l.checked = l.read
		if err := l.monitor.AdmitSnapshot(0, 2*l.read); err != nil {
			return 0, err
		}
	}

	n, err := l.ReadCloser.Read(p)
	l.read += int64(n)
	return n, err
}
