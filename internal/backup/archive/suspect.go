package archive

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"
)

// suspectDir sorts after segmentDir, so that ReadEnds lists it.
const suspectDir = "suspect"

// Suspicion says that an entry has raised or ended a CORRUPT alarm. The later removal of a member
// that the alarm concerns counts as the end of an alarm for it. It is an object without content.
// A member that leaves because a majority has other data ends an alarm that was never raised.
//
// Nobody knows since when the member's data was wrong. So all its full snapshots and checksums
// before the end of the alarm are suspect. Its segments are not, because they have the raft log.
type Suspicion struct {
	Timeline string
	Index    uint64
	Member   uint64 // the one that the alarm names; 0 stands for all members
	HasEnded bool
}

// Name returns the name of the object.
func (s Suspicion) Name() string {
	var ended uint64
	if s.HasEnded {
		ended = 1
	}
	return timelinesDir + s.Timeline + "/" + suspectDir + "/" + joinNumbers(s.Index, s.Member, ended)
}

// parseSuspicion parses the name of a Suspicion without its timeline and directory.
func parseSuspicion(timeline, text string) (s Suspicion, ok bool) {
	var n [3]uint64
	if !splitName(text, "", n[:]) || n[2] > 1 {
		return s, false
	}
	return Suspicion{Timeline: timeline, Index: n[0], Member: n[1], HasEnded: n[2] == 1}, true
}

// FindSuspicion returns the object that a timeline needs if the entry raises or ends a CORRUPT alarm.
func FindSuspicion(timeline string, e *Entry) (s Suspicion, ok bool) {
	if e.Type != raftpb.EntryNormal || !hasField(e.Data, fieldAlarm) {
		return s, false
	}
	var request pb.InternalRaftRequest
	err := proto.Unmarshal(e.Data, &request)
	alarm := request.GetAlarm()
	if err != nil || alarm.GetAlarm() != pb.AlarmType_CORRUPT || alarm.GetAction() == pb.AlarmRequest_GET {
		return s, false
	}
	hasEnded := alarm.GetAction() == pb.AlarmRequest_DEACTIVATE
	return Suspicion{Timeline: timeline, Index: e.Index, Member: alarm.GetMemberID(), HasEnded: hasEnded}, true
}

// FindRemoved returns the ID of the member whose removal the entry proposes, or 0.
func FindRemoved(e *Entry) uint64 {
	if e.Type != raftpb.EntryConfChange {
		return 0
	}
	var change raftpb.ConfChange
	if proto.Unmarshal(e.Data, &change) != nil || change.GetType() != raftpb.ConfChangeRemoveNode {
		return 0
	}
	return change.GetNodeId()
}

// Concerns reports whether the alarm names a member, or all members.
func (s Suspicion) Concerns(member uint64) bool { return s.Member == member || s.Member == 0 }

// doubt says how likely data is wrong. Less is better.
type doubt int

const (
	noDoubt       doubt = iota
	doubtOfAll          // no majority had equal data
	doubtOfMember       // an alarm has named the member, or it was removed after one
)

// findDoubt judges the data that a member had at an index.
func (l *Timeline) findDoubt(member, index uint64) doubt {
	found := noDoubt
	for _, s := range l.Suspicions {
		switch {
		case s.Member == member && index < s.Index:
			return doubtOfMember
		case s.Member != 0:
		case index < s.Index || !s.HasEnded: // members write snapshots during this alarm too
			found = doubtOfAll
		default:
			found = noDoubt
		}
	}
	return found
}

// selectTrusted returns the last one of the least doubtful full snapshots among those that fit, and
// the index of the last one that fits. Both are zero if none does.
func (l *Timeline) selectTrusted(fits func(Full) bool) (selected Full, last uint64) {
	least := doubtOfMember
	for _, f := range l.Fulls {
		if !fits(f) {
			continue
		}
		if d := l.findDoubt(f.Member, f.Index); d <= least {
			selected, least = f, d
		}
		last = f.Index
	}
	return selected, last
}
