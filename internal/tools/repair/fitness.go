package repair

import (
	"context"
	"fmt"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// Survey returns the cluster as "dolmen status" finds it.
type Survey func(context.Context) *diagnosis.Cluster

// collectFaults returns the known faults of the members by ID. A survey can miss the alarms.
func collectFaults(c *diagnosis.Cluster, members []membership.Member, alarms []*pb.AlarmMember) faultsByID {
	hasAlarm := func(id uint64) bool {
		return slices.ContainsFunc(alarms, func(a *pb.AlarmMember) bool {
			return a.Alarm == pb.AlarmType_CORRUPT && a.MemberID == id
		})
	}

	faults, view := faultsByID{}, clusterView{Cluster: c}
	for _, m := range members {
		faults[m.ID] = membership.OtherData.If(hasAlarm(m.ID)) | membership.DisputedData.If(hasAlarm(0))
		if found := view.find(m.ID); found != nil {
			faults[m.ID] |= found.Faults() &^ membership.Unchecked
		}
	}
	return faults
}

type faultsByID map[uint64]membership.Faults

// checkFitness returns an error if the cluster would give up a voter that it needs. That is one with
// sound data while wrong data stays, or one that counts for a quorum which the rest would lack.
func checkFitness(members []membership.Member, leaving []removal, faults faultsByID) error {
	for _, use := range []membership.Use{membership.GivesSnapshot, membership.CountsForQuorum} {
		var unfit []string
		staying, losesFit := 0, false
		for _, m := range members {
			switch f := faults[m.ID]; {
			case m.IsLearner:
			case !isLeaving(leaving, m.ID):
				staying++
				if obstacle := (f &^ membership.Silent).Obstacle(use); obstacle != "" { // it has just answered
					unfit = append(unfit, "member "+m.Label()+" "+obstacle)
				}
			case f&membership.DisputedData != 0:
				return fmt.Errorf("no majority has equal data (CORRUPT), so member %s may have the only sound copy; "+
					"run `dolmen status`", m.Label())
			case f.Allow(use):
				losesFit = true
			}
		}

		needed := staying
		if use == membership.CountsForQuorum {
			needed = membership.Quorum(staying)
		}
		if losesFit && staying-len(unfit) < needed {
			return fmt.Errorf("%s; `dolmen status` says what to do first", strings.Join(unfit, ", and "))
		}
	}
	return nil
}
