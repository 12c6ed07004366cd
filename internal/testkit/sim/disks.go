package sim

import (
	"cmp"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/member/diskspace"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/testkit/clientcheck"
	"github.com/dolmen-io/dolmen/internal/testkit/crashfs"
	"github.com/dolmen-io/dolmen/internal/wal"
)

const (
	// diskReserve is the space that should be free on each disk. The unit does not matter.
	diskReserve = 100
	// refusalGrace is how long other members may take a disk for full that has room again: until
	// the last report about it has expired, also if it arrived late. haltGrace is how long the log
	// may get what a member had accepted before its disk was full, also if the disk hangs and the
	// machine stands still.
	refusalGrace, haltGrace = 12 * time.Second, 20 * time.Second
	// handOverPause is the pause between two attempts to hand leadership over.
	handOverPause = 10 * electionTimeout
)

// diskMonitor is what a member's process knows about the free space, as internal/member.Monitor
// keeps it.
type diskMonitor struct {
	levels       *diskspace.Levels
	decision     diskspace.Decision
	haltedSince  time.Duration
	reported     diskspace.Level
	nextHandOver time.Duration
	// mayRefuse says that there is a reason to refuse writes.
	mayRefuse bool
}

// volumeSpace is the free space of a member's disk. It outlives the process.
type volumeSpace struct {
	missing int64 // how much of diskReserve is not free
	full    bool  // less than half has been free, and the whole reserve has not been since
	// wasFull is true from when the disk is full until the member measures the whole reserve. A
	// frozen member can miss that moment, and then rightly keeps taking its disk for full.
	wasFull bool
	// lackedUntil and fullUntil are when that ended last.
	lackedUntil, fullUntil time.Duration
}

func (v *volumeSpace) take(missing int64, now time.Duration) {
	if v.missing > 0 {
		v.lackedUntil = now
	}
	if v.seemsFull() {
		v.fullUntil = now
	}
	v.missing = missing
	v.full = missing > 0 && (v.full || missing > diskReserve/2)
	v.wasFull = v.wasFull || v.full
}

// seemsFull reports whether the disk's own member may take it for full.
func (v *volumeSpace) seemsFull() bool { return v.wasFull && v.missing > 0 }

// lacksRoom reports whether other members may take the disk for nearly full, and isFull whether
// they may take it for full.
func (v *volumeSpace) lacksRoom(now time.Duration) bool {
	return v.missing > 0 || v.lackedUntil > 0 && now < v.lackedUntil+refusalGrace
}

func (v *volumeSpace) isFull(now time.Duration) bool {
	return v.seemsFull() || v.fullUntil > 0 && now < v.fullUntil+refusalGrace
}

// startFilling begins to fill disks, in the seeds that have that.
func (w *world) startFilling() {
	if w.scenario.fills {
		w.afterFunc(w.randomDuration(2*time.Second, 10*time.Second), w.fillDisks)
	}
}

// fillDisks fills the disk of one member, now and then those of all.
func (w *world) fillDisks() {
	if w.quiescing {
		return
	}
	victims := []*simMember{w.pickVictim()}
	if w.chance(20) {
		victims = w.presentMembers()
	}
	for _, m := range victims {
		m.fillDisk()
	}
	w.afterFunc(w.randomDuration(5*time.Second, 30*time.Second), w.fillDisks)
}

// fillDisk leaves less than the reserve on the member's disk, mostly a little later even less, and
// then makes room.
func (m *simMember) fillDisk() {
	w := m.world
	if m.space.missing > 0 {
		return
	}
	take := func(bytes int64) {
		if !w.quiescing {
			m.space.take(bytes, w.now)
			w.tracef("the disk of %s has %d%% of its reserve", m.name, diskReserve-bytes)
		}
	}
	take(1)
	full := w.randomDuration(0, 5*time.Second)
	if w.chance(80) {
		less := pick(w, []int64{diskReserve * 2 / 3, diskReserve})
		w.afterFunc(full, func() { take(less) })
	}
	w.afterFunc(full+w.randomDuration(time.Second, 40*time.Second), func() {
		take(0)
		w.result.Filled++
	})
}

// monitorDisk does what internal/member.Monitor does.
func (m *simMember) monitorDisk() {
	w, d := m.world, &m.disks
	if !w.scenario.fills {
		return
	}
	m.updateStreams()
	d.mayRefuse = m.mayRefuseWrites()
	m.space.wasFull = m.space.seemsFull()
	d.levels.Measure(files.Space{Free: diskReserve - m.space.missing, Reserve: diskReserve})
	own, st, halted := d.levels.Own(), m.node.Status(), d.decision.Halt
	d.decision = d.levels.Decide(st.Voters, m.isConnected, m.now())
	m.checkFullVoters(st.Voters)
	if w.options.bugs.refuseWhenLow {
		d.decision = diskspace.Decision{RefuseData: own != diskspace.DiskAmple, MayLead: true}
	}
	if d.decision.Halt && !halted {
		d.haltedSince = w.now
		w.tracef("%s takes no more entries", m.name)
	}
	m.node.SetDiskFull(d.decision.Halt && !w.options.bugs.ignoreFull, d.decision.MayLead)
	m.node.SetFullMembers(d.decision.FullMembers)
	if st.Lead == st.ID && len(d.decision.Successors) > 0 && (w.now >= d.nextHandOver || d.decision.Halt && !halted) {
		d.nextHandOver = w.now + handOverPause
		m.node.HandOver(d.decision.Successors)
	}
	if m.ticks%uint64(diskspace.ReportInterval/tickInterval) == 0 &&
		(own != diskspace.DiskAmple || d.reported != diskspace.DiskAmple) {
		d.reported = own
		m.reportDisk(diskspace.Report{Member: m.id, Level: own})
	}
}

// reportDisk tells the other members about the member's disk. They answer with the same about
// theirs.
func (m *simMember) reportDisk(own diskspace.Report) {
	w := m.world
	for _, other := range w.presentMembers() {
		if other == m || w.net.isLost(m.id, other.id) {
			continue
		}
		w.afterFunc(w.net.messageDelay(), func() {
			other.afterFunc(0, func() {
				other.disks.levels.Record(own, other.now())
				answer := diskspace.Report{Member: other.id, Level: other.disks.levels.Own()}
				if !w.net.isLost(other.id, m.id) {
					m.afterFunc(w.net.messageDelay(), func() { m.disks.levels.Record(answer, m.now()) })
				}
			})
		})
	}
}

// mayRefuseWrites reports whether a majority of the voters has no room, or none that is full is
// left out and the others are no majority.
func (m *simMember) mayRefuseWrites() bool {
	voters, now := m.node.Status().Voters, m.world.now
	room, able, anyFull := 0, 0, false
	for _, id := range voters {
		other := m.world.memberByID(id)
		if other == nil {
			room++ // it has not begun to run
			continue
		}
		full := other.space.isFull(now)
		if !other.space.lacksRoom(now) {
			room++
		}
		if !full && (other == m || m.reaches(id)) {
			able++
		}
		anyFull = anyFull || full
	}
	return room <= len(voters)/2 || anyFull && able <= len(voters)/2
}

// admitWrite returns state.ErrNoSpace if the member refuses an operation for lack of space. That is
// a violation if a majority has room.
func (m *simMember) admitWrite(op *operation) error {
	d := &m.disks.decision
	if !d.RefuseData || !d.RefuseAll && op.Kind == clientcheck.Delete {
		return nil
	}
	if !m.disks.mayRefuse {
		m.world.reportViolation("space", "%s refuses a write although a majority of the members has room", m.name)
	}
	return state.ErrNoSpace
}

// recordRefusal records that an operation was certainly not carried out for lack of space. The
// client tries another member.
func (c *client) recordRefusal(op *operation, err error) {
	c.tracef("client %d: %s %s: %v", c.number, op.Kind, op.Key, err)
	c.retryOp, c.at = op, c.pickRunning()
}

// limitedLog is the log of a member whose disk may be full.
type limitedLog struct {
	consensus.Log
	member *simMember
}

// Append implements consensus.Log. It is a violation if a member that takes no more entries writes
// some with data.
func (l limitedLog) Append(hs *raftpb.HardState, ents []*raftpb.Entry) error {
	m := l.member
	hasData := slices.ContainsFunc(ents, func(e *raftpb.Entry) bool { return len(e.GetData()) > 0 })
	if d := &m.disks; hasData && d.decision.Halt && m.world.now-d.haltedSince > haltGrace {
		m.world.reportViolation("space", "%s writes entry %d, and its disk has been full for %v", m.name,
			ents[0].GetIndex(), m.world.now-d.haltedSince)
	}
	return l.Log.Append(hs, ents)
}

// Faults says what is wrong with a log.
type Faults struct {
	LateSyncs       bool // it reports that a write is durable when the one before it is
	ForgetInstalled bool // it does not record an installed snapshot
	KeepFollowers   bool // it keeps the entries that follow a snapshot although a newer one has replaced that
}

// BrokenLog is a log with faults.
type BrokenLog struct {
	consensus.Log
	faults Faults
	held   func() error // write that was reported and not done; nil if there is none
	// installed is the index of the newest installed snapshot and followers are the entries since
	// then. before is the index of the snapshot before it, and overtaken are the entries between
	// the two.
	installed, before    uint64
	followers, overtaken []*raftpb.Entry
}

// NewBrokenLog gives a sound log some faults.
func NewBrokenLog(log consensus.Log, faults Faults) *BrokenLog {
	return &BrokenLog{Log: log, faults: faults}
}

// OvertakenEntries returns the entries between the last two installed snapshots, if the log keeps
// them and the member has adopted neither. A member with this fault applies them before the newer
// snapshot.
func (l *BrokenLog) OvertakenEntries(adopted uint64) []*raftpb.Entry {
	if !l.faults.KeepFollowers || l.before <= adopted {
		return nil
	}
	return l.overtaken
}

// writeHeld does the write that is held back.
func (l *BrokenLog) writeHeld() error {
	held := l.held
	l.held = nil
	if held == nil {
		return nil
	}
	return held()
}

// Append implements consensus.Log.
func (l *BrokenLog) Append(hs *raftpb.HardState, ents []*raftpb.Entry) error {
	l.followers = append(l.followers, ents...)
	if err := l.writeHeld(); err != nil {
		return err
	}
	if !l.faults.LateSyncs {
		return l.Log.Append(hs, ents)
	}
	l.held = func() error { return l.Log.Append(hs, ents) }
	return nil
}

// Checkpoint implements consensus.Log.
func (l *BrokenLog) Checkpoint(index, term uint64, cs *raftpb.ConfState) error {
	if err := l.writeHeld(); err != nil {
		return err
	}
	return l.Log.Checkpoint(index, term, cs)
}

// Install implements consensus.Log.
func (l *BrokenLog) Install(index, term uint64, cs *raftpb.ConfState) error {
	if err := l.writeHeld(); err != nil || l.faults.ForgetInstalled {
		return err
	}
	l.before, l.overtaken = l.installed, l.followers
	l.installed, l.followers = index, nil
	return l.Log.Install(index, term, cs)
}

// Close implements consensus.Log.
func (l *BrokenLog) Close() error {
	if err := l.writeHeld(); err != nil {
		return err
	}
	return l.Log.Close()
}

// oldReader reads entries as members did that relied on etcd's reader (Dolmen up to commit
// 5869719). It returns all entries above a checkpoint, also those that lower entries had replaced,
// and leaves out only those from before an installed snapshot. The present log hides replaced
// entries from etcd's reader, because it begins a segment with such a checkpoint. oldReader
// therefore begins in the segment before.
type oldReader struct {
	checkpoint wal.Checkpoint
	segment    string // where etcd's reader begins
	entries    []*raftpb.Entry
	term       uint64 // of the entry at the checkpoint's index, 0 if there was none
	installed  bool   // the newest record of the checkpoint is of a snapshot that was installed
	follows    bool   // an entry above the checkpoint was written after it
}

// ReadOld reads the entries above a checkpoint from the directory of a log, as an oldReader.
func ReadOld(volume *crashfs.FS, dir string, mark wal.Checkpoint) ([]*raftpb.Entry, error) {
	all, err := volume.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	r := oldReader{checkpoint: mark}
	for _, e := range all {
		var seq, first uint64
		if n, _ := fmt.Sscanf(e.Name(), "%016x-%016x.wal", &seq, &first); n == 2 &&
			(first < mark.Index || r.segment == "") {
			r.segment = filepath.Join(dir, e.Name())
		}
	}
	if _, err := wal.Scan(dir, wal.Options{Files: volume}, r.addRecord); err != nil {
		return nil, err
	}
	if r.installed && !r.follows {
		return nil, nil
	}
	return r.entries, nil
}

func (r *oldReader) addRecord(rec wal.Record) error {
	switch {
	case rec.Entry != nil:
		index := rec.Entry.GetIndex()
		if index == r.checkpoint.Index {
			r.term = rec.Entry.GetTerm()
		}
		if index <= r.checkpoint.Index {
			return nil
		}
		r.follows = true
		if at := index - r.checkpoint.Index - 1; cmp.Compare(rec.Path, r.segment) >= 0 && at <= uint64(len(r.entries)) {
			r.entries = append(r.entries[:at:at], rec.Entry)
		}
	case rec.Checkpoint != nil && *rec.Checkpoint == r.checkpoint && r.term != r.checkpoint.Term:
		r.installed, r.follows = true, false
		r.term = r.checkpoint.Term // a flush may mark the same index later
	}
	return nil
}
