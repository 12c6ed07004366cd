package archive

import (
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"
)

// suspectDir sorts after segmentDir, so that ReadEnds lists it.
const suspectDir = "suspect"

// Suspicion says that an entry has raised or ended a CORRUPT alarm. It is an object without content.
//
// Nobody knows since when the member's data was wrong. So all its full snapshots and checksums
// before the end of the alarm are suspect. Its segments are not, because they have the raft log.
type Suspicion struct {
	Line     string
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
	return linesDir + s.Line + "/" + suspectDir + "/" + joinNumbers(s.Index, s.Member, ended)
}

// parseSuspicion parses the name of a Suspicion without its timeline and directory.
func parseSuspicion(line, text string) (s Suspicion, ok bool) {
	var n [3]uint64
	if !splitName(text, "", n[:]) || n[2] > 1 {
		return s, false
	}
	return Suspicion{Line: line, Index: n[0], Member: n[1], HasEnded: n[2] == 1}, true
}

// FindSuspicion returns the object that a timeline needs if the entry raises or ends a CORRUPT alarm.
func FindSuspicion(line string, e *Entry) (s Suspicion, ok bool) {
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
	return Suspicion{Line: line, Index: e.Index, Member: alarm.GetMemberID(), HasEnded: hasEnded}, true
}

// Covers reports whether the alarm puts in doubt the data that a member had at an index.
func (s Suspicion) Covers(member, index uint64) bool {
	return (s.Member == member || s.Member == 0) && (index < s.Index || !s.HasEnded)
}

// isSuspect reports whether the data that a member had at an index may have been wrong. Of each
// alarm, only the newest object counts.
func (l *Line) isSuspect(member, index uint64) bool {
	return slices.ContainsFunc([]uint64{member, 0}, func(named uint64) bool {
		for _, s := range slices.Backward(l.Suspicions) {
			if s.Member == named {
				return s.Covers(member, index)
			}
		}
		return false
	})
}
