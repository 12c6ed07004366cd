package repair

import (
	"context"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// FindOutvoted returns the IDs of the voters that report other data than the majority's, although
// they may have no alarm.
func FindOutvoted(ctx context.Context, access *remote.Access) (ids []uint64, err error) {
	client, err := remote.NewClient(access)
	if err != nil {
		return nil, err
	}
	defer client.Close()
	for _, m := range client.Survey(ctx, remote.SurveyOptions{Timeout: remote.StatusTimeout}).Voters() {
		if m.IsOutvoted() {
			ids = append(ids, m.Listed.GetID())
		}
	}
	return ids, ctx.Err()
}

// checkCorruption returns an error if a sound voter would leave while a corrupt or outvoted one
// stays. The wrong data could then become that of the majority, or the only copy. If the alarm
// names no member, any voter may be the sound one.
func checkCorruption(
	members []membership.Member, leaving []removal, alarms []*pb.AlarmMember, outvoted []uint64,
) error {
	hasAlarm := func(id uint64) bool {
		return slices.ContainsFunc(alarms, func(a *pb.AlarmMember) bool {
			return a.Alarm == pb.AlarmType_CORRUPT && a.MemberID == id
		})
	}

	var obstacle string
	soundVoterLeaves := false
	for _, m := range members {
		isCorrupt, isOutvoted := hasAlarm(m.ID), slices.Contains(outvoted, m.ID)
		switch leaves := isLeaving(leaving, m.ID); {
		case m.IsLearner:
		case leaves && hasAlarm(0):
			return fmt.Errorf("no majority has equal data (CORRUPT), so member %s may have the only sound copy; "+
				"run `dolmen status`", m.Label())
		case isCorrupt && !leaves:
			obstacle = m.Label() + " has a CORRUPT alarm"
		case isOutvoted && !leaves:
			obstacle = m.Label() + " has other data than the majority"
		case !isCorrupt && !isOutvoted && leaves:
			soundVoterLeaves = true
		}
	}
	if soundVoterLeaves && obstacle != "" {
		return fmt.Errorf("member %s; `dolmen status` says what to do first", obstacle)
	}
	return nil
}
