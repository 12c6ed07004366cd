package repair

import (
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// checkCorruption returns an error if a sound voter would leave while a corrupt one
// stays. The wrong data could then become that of the majority, or the only copy. If the alarm
// names no member, any voter may be the sound one.
func checkCorruption(members []membership.Member, leaving []removal, alarms []*pb.AlarmMember) error {
	hasAlarm := func(id uint64) bool {
		return slices.ContainsFunc(alarms, func(a *pb.AlarmMember) bool {
			return a.Alarm == pb.AlarmType_CORRUPT && a.MemberID == id
		})
	}

	var obstacle string
	soundVoterLeaves := false
	for _, m := range members {
		isCorrupt := hasAlarm(m.ID)
		switch leaves := isLeaving(leaving, m.ID); {
		case m.IsLearner:
		case leaves && hasAlarm(0):
			return fmt.Errorf("no majority has equal data (CORRUPT), so member %s may have the only sound copy; "+
				"run `dolmen status`", m.Label())
		case isCorrupt && !leaves:
			obstacle = m.Label() + " has a CORRUPT alarm"
		case !isCorrupt && leaves:
			soundVoterLeaves = true
		}
	}
	if soundVoterLeaves && obstacle != "" {
		return fmt.Errorf("member %s; `dolmen status` says what to do first", obstacle)
	}
	return nil
}
