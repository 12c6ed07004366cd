package diskspace

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// Level says how full the disk of a member is.
type Level int

const (
	// DiskAmple says that there is room.
	DiskAmple Level = iota

	// DiskLow says that less than the reserve is free. The member keeps working, but another one
	// should lead.
	DiskLow

	// DiskFull says that the next segment of the raft log and a flush of the engine do not fit. The
	// member takes no more data.
	DiskFull
)

// levelOf returns the level for the free space.
func levelOf(s files.Space) Level {
	switch {
	case s.IsFull():
		return DiskFull
	case s.IsLow():
		return DiskLow
	}
	return DiskAmple
}

// Report tells the other members how full a member's disk is.
type Report struct {
	Member uint64 `json:"member"`
	Level  Level  `json:"level"`
	// Room is files.Space.DataRoom. It is 0 if that is unknown, as for older versions.
	Room int64 `json:"room,omitempty"`
	// Cause is the one of protocol.DiskFaults that explains Level, "" for too few free bytes.
	Cause string `json:"cause,omitempty"`
}

const (
	// ReportInterval is how often a member sends its Report while its level is not DiskAmple.
	ReportInterval = time.Second

	// reportLifetime is how long a report is valid. A member that has gone silent may have room
	// again.
	reportLifetime = 5 * ReportInterval
)

// Levels has the disk levels of a cluster, as one member knows them. Members that have not
// reported count as DiskAmple. Members of etcd and of older versions never report. Levels takes
// the time as an argument, and is not safe for concurrent use.
type Levels struct {
	self     uint64
	measured Level // of this member's disk

	// lacksSnapshot says that this member needs a snapshot that does not fit its disk.
	lacksSnapshot bool

	// others has the last report of each other member, unless that report was DiskAmple.
	others map[uint64]heard
}

// heard is the last report of another member.
type heard struct {
	level Level
	cause string
	until time.Time // when the report expires
}

// NewLevels returns Levels in which all members are DiskAmple.
func NewLevels(self uint64) *Levels {
	return &Levels{self: self, others: map[uint64]heard{}}
}

// Own returns the level of this member's disk.
func (l *Levels) Own() Level {
	if l.lacksSnapshot {
		return DiskFull
	}
	return l.measured
}

// Measure sets the level of this member's disk. A disk that was full counts as full until the whole
// reserve is free. Otherwise the member would halt and resume for each segment.
func (l *Levels) Measure(s files.Space) {
	next := levelOf(s)
	if next == DiskLow && l.measured == DiskFull {
		next = DiskFull
	}
	l.measured = next
}

// Record records the report of another member. The caller must know that there is such a member.
func (l *Levels) Record(r Report, now time.Time) {
	if r.Level == DiskAmple {
		delete(l.others, r.Member)
	} else if r.Member != l.self {
		l.others[r.Member] = heard{r.Level, r.Cause, now.Add(reportLifetime)}
	}
}

// Of returns the level of a member's disk.
func (l *Levels) Of(id uint64, now time.Time) Level {
	if id == l.self {
		return l.Own()
	}
	if h, found := l.others[id]; found && now.Before(h.until) {
		return h.level
	}
	return DiskAmple
}

// Decision says how a member reacts to the disk levels of its cluster.
type Decision struct {
	// RefuseData says that writes that add data are refused, because no majority of the voters is
	// at DiskAmple, or because RefuseAll is set.
	RefuseData bool

	// RefuseAll says that all writes are refused: a voter's disk is full, and the connected voters
	// whose disks are not full form no majority. The only voter of a cluster never sets it.
	RefuseAll bool

	// AwaitMembers says that such a majority will exist when disconnected members reconnect. It
	// implies RefuseAll.
	AwaitMembers bool

	// Halt says that this member takes no more data, because its disk is full. The only voter of a
	// cluster never halts.
	Halt bool

	// MayLead says that this member may lead. With a full disk it may lead only if the
	// connected voters whose disks are not full form no majority.
	MayLead bool

	// Successors are the connected voters that should lead in place of this member, because their
	// disk level is lower. It is empty if Halt and MayLead are both set.
	Successors []uint64

	// FullMembers are the other members that are connected and whose disks are full.
	FullMembers []uint64
}

// Decide determines from the disk levels of all voters which writes this member refuses, and
// whether it may lead. Disconnected voters alone are no reason to refuse writes.
func (l *Levels) Decide(voters []uint64, isConnected func(id uint64) bool, now time.Time) (d Decision) {
	if len(voters) == 0 { // a starting member has not applied its own addition yet
		voters = []uint64{l.self}
	}

	own := l.Own()

	// Count the voters by level; the levels rise in the order DiskAmple, DiskLow, DiskFull. Any
	// write needs a majority that accepts log entries, which voters at DiskLow still do. A write
	// that adds data also needs a majority at DiskAmple.
	var (
		ample    int // voters at DiskAmple, connected or not
		writable int // connected voters whose disks are not full
		full     int // voters whose disks are full, connected or not
	)
	for _, id := range voters {
		level := l.Of(id, now)
		connected := id == l.self || isConnected(id)
		if level < DiskLow {
			ample++
		}
		if level < DiskFull && connected {
			writable++
		}
		if level == DiskFull {
			full++
		}

		if id == l.self || !connected {
			continue
		}
		if level < own { // the voter has more room than this member
			d.Successors = append(d.Successors, id)
		}
	}

	for id := range l.others {
		if l.Of(id, now) == DiskFull && isConnected(id) {
			d.FullMembers = append(d.FullMembers, id)
		}
	}
	slices.Sort(d.FullMembers)

	// If this member is the only voter, no other can take over. So even with a full disk it must
	// lead, and accept deletes and compactions, which make room.
	if len(voters) == 1 && voters[0] == l.self {
		return Decision{RefuseData: ample == 0, MayLead: true, FullMembers: d.FullMembers}
	}

	// Without a writable majority, no write can be committed. But writes are refused here only if a
	// disk is full. Otherwise the cause is lost connections, not a lack of room.
	quorum := membership.Quorum(len(voters))
	hasWritableMajority := writable >= quorum
	hasMajorityAfterReconnect := len(voters)-full >= quorum
	d.RefuseAll = full > 0 && !hasWritableMajority
	d.AwaitMembers = d.RefuseAll && hasMajorityAfterReconnect
	d.RefuseData = ample < quorum || d.RefuseAll

	// A member with a full disk must leave the leadership to a writable majority. If there is no
	// such majority, a successor could not commit entries either. The member may then lead, so that
	// the cluster can still serve reads.
	d.Halt = own == DiskFull
	switch {
	case !d.Halt:
		d.MayLead = true
	case hasWritableMajority:
		d.MayLead = false
	default:
		d.MayLead, d.Successors = true, nil
	}
	return d
}

// causeOf returns the value of Report.Cause for a disk.
func causeOf(s files.Space) string {
	switch {
	case errors.Is(s.Obstacle, files.ErrGone):
		return protocol.FilesGone
	case s.Obstacle != nil:
		return protocol.Unwritable
	case s.LacksInodes():
		return protocol.FewInodes
	}
	return ""
}

// describe says how full the disk of a member is. cause is that of its Report.
func (l Level) describe(member, cause string) string {
	switch {
	case cause == protocol.FilesGone, cause == protocol.Unwritable, cause == protocol.FewInodes:
		return protocol.DescribeDisk(cause, member)
	case l == DiskFull:
		return protocol.DescribeDisk(protocol.DiskFull, member)
	}
	return protocol.DescribeDisk(protocol.DiskLow, member)
}

// RunReports sends this member's Report to the others until ctx ends. It reports while the
// level is not DiskAmple, and once more when the level returns to DiskAmple. So a cluster with room
// exchanges no reports.
func (m *Monitor) RunReports(ctx context.Context) error {
	ticker := deadline.NewTicker(ReportInterval)
	defer ticker.Stop()
	previous := DiskAmple // the level at the previous iteration
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-m.changed:
		case <-ticker.C:
		}

		own := m.ownReport()
		if own.Level != DiskAmple || previous != DiskAmple {
			m.sendReports(ctx, own)
		}
		previous = own.Level
	}
}

func (m *Monitor) ownReport() Report {
	m.mu.Lock()
	defer m.mu.Unlock()
	return Report{
		Member: m.cfg.MemberID, Level: m.mu.levels.Own(), Room: m.room.Load(), Cause: causeOf(m.mu.space),
	}
}

// sendReports sends this member's report to all connected members in parallel. It waits for their
// responses, which are their own reports, and records them.
//
// A failed request is not retried. While this member's level is not DiskAmple, the next report
// follows soon. If a member misses the final report of DiskAmple, the previous report expires there
// after reportLifetime, which has the same effect.
func (m *Monitor) sendReports(ctx context.Context, own Report) {
	chans.Each(m.cfg.Members(), func(_ int, member membership.Member) {
		if member.ID == m.cfg.MemberID || !m.cfg.IsConnected(member.ID) {
			return
		}
		answer, err := m.cfg.SendReport(ctx, member, own)
		if err != nil {
			m.cfg.Logger.Debug("could not tell another member about the disk",
				zap.Stringer("remote-member-id", types.ID(member.ID)), zap.Error(err))
			return
		}
		if answer.Member == member.ID { // members of etcd and of older versions return no report
			m.record(member, answer)
		}
	})
}

// CheckRoomOfOthers asks the other members whether the given number of bytes fits on their disks.
// The error wraps files.ErrNoRoom, and names each member that lacks the room. Members that do not
// tell their room pass. So do read replicas, and members with a full disk, which take no entries.
func (m *Monitor) CheckRoomOfOthers(ctx context.Context, bytes int64) error {
	own, members := m.ownReport(), membership.WithoutReplicas(m.cfg.Members())
	errs := make([]error, len(members))
	chans.Each(members, func(i int, member membership.Member) {
		if member.ID == m.cfg.MemberID {
			return
		}
		r, err := m.cfg.SendReport(ctx, member, own)
		if err == nil && r.Member == member.ID && r.Level != DiskFull && 0 < r.Room && r.Room < bytes {
			errs[i] = fmt.Errorf("%w: member %s needs %s more; make room on its volume", files.ErrNoRoom,
				member.Label(), units.FormatBytes(bytes-r.Room))
		}
	})
	return errors.Join(errs...)
}

// Receive records the report of another member and returns this member's own.
func (m *Monitor) Receive(r Report) Report {
	if sender, found := membership.Find(m.cfg.Members(), r.Member); found && r.Member != m.cfg.MemberID {
		m.record(sender, r)
	}
	return m.ownReport()
}

// record records the report of another member. If that member's disk has become fuller, it logs a
// warning.
func (m *Monitor) record(from membership.Member, r Report) {
	now := time.Now()
	m.mu.Lock()
	before := m.mu.levels.Of(r.Member, now)
	m.mu.levels.Record(r, now)
	m.mu.Unlock()

	switch {
	case r.Level <= before:
	case r.Cause != "":
		m.cfg.Logger.Warn("another member is losing the use of its disk; run `dolmen status`",
			zap.String("problem", r.Level.describe("member "+from.Label(), r.Cause)))
	default:
		m.cfg.Logger.Warn("the disk of another member is filling up; free some space on it",
			zap.String("remote-member-name", from.Name),
			zap.Stringer("remote-member-id", types.ID(from.ID)), zap.Bool("takes-writes", r.Level < DiskFull))
	}
}
