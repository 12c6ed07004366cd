package pod

import (
	"slices"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// A restore has two phases, so that a rolling update can carry it through all pods:
//
//  1. Each pod stages the point beside its data, and does not start its member. It then reports
//     that it is ready, so that Kubernetes goes on to the next pod. If staging fails, the update
//     stops at the first pod, and the other members still serve.
//  2. When all founders, the pods of --join, have staged the point, they start from it. The other
//     pods then join them without data.
//
// A staged directory has the ID of a member, but none of its votes. So a founder starts from it
// only if each other founder confirms that this member has never run.

// verdict is what a pod does next about a restore.
type verdict int

const (
	wait       verdict = iota
	stage              // read the point from the archive or the snapshot file
	takeStaged         // start from the staged directory
	startEmpty         // move the data away, and join the restored cluster
	keepData           // start with the volume as it is, now and later
	skipPoint          // start with the volume as it is, but ask the founders again at the next start
)

// founder is the answer of another pod of --join. Only url is set if it does not answer.
type founder struct {
	url string

	// hasStaged says that the pod has staged the point, and has not started its member yet.
	hasStaged bool

	// hasFile is true if the pod serves the snapshot file of the point.
	hasFile bool

	// cluster is the ID of the restored cluster if the pod is a member of that, and otherwise 0.
	cluster uint64

	// members is the pod's list of the members of the restored cluster. It is nil unless the pod
	// runs a member of that cluster, has applied its log, and has sent the list.
	members []membership.Member
}

// situation is what a pod knows about a restore.
type situation struct {
	// self is the ID of this pod's member in the restored cluster, 0 if the pod is no founder.
	self uint64

	// dataCluster is the ID of the cluster to which the volume's data belongs, 0 for none.
	dataCluster uint64

	// clusters has the IDs that the restored cluster can have.
	clusters []uint64

	// hasStaged says that this pod has finished the first phase. A founder then has a staged
	// directory. Any other pod has only checked that the archive has the point.
	hasStaged bool

	// wasUsed says that the record, the volume or an archive knows of a cluster that has run from
	// the point.
	wasUsed bool

	// isCurrent says that the record (the release's ConfigMap) lists the point as restored, and
	// names the cluster of the volume's data. That cluster comes from this restore or a later one.
	isCurrent bool
	others    []founder
}

// decide returns this pod's next step in restoring the cluster to a point of the backup. If the
// verdict is wait, awaited has the peer URLs of the founders that this pod waits for.
//
// Pods first stage the point: a founder (a pod of --join) restores it beside its data directory,
// and any other pod only checks that the archive has it. The founders then start the restored
// cluster from their staged directories, and the other pods join it.
func (s situation) decide() (_ verdict, awaited []string) {
	isFounder := s.self != 0
	restoredClusterRuns := slices.ContainsFunc(s.others, func(f founder) bool { return f.cluster != 0 })

	// Only a founder that has staged the point has a directory to start from. It may still use that
	// directory if other founders have started first, which decideStaged checks.
	hasStagedDir := isFounder && s.hasStaged

	// Nothing is left to restore if the pod's data comes from this restore or a later one. Either
	// the ConfigMap of the Helm release says so, or the data has an ID of the restored cluster.
	hasRestoredData := s.isCurrent || slices.Contains(s.clusters, s.dataCluster)
	switch {
	case hasRestoredData:
		return keepData, nil
	case restoredClusterRuns && !hasStagedDir: // this pod can only join the restored cluster
		return startEmpty, nil
	case !s.hasStaged && s.wasUsed:
		// A cluster has already run from the point, so this pod must not begin to restore it again.
		// (A pod that has staged the point goes on to decideStaged.) No founder answers for that
		// cluster now, but one may do so later. So the next start decides again.
		return skipPoint, nil
	case !s.hasStaged:
		return stage, nil
	}
	return s.decideStaged()
}

// decideStaged returns the next step of a pod that has staged the point. The pod starts from its
// staged directory, joins the restored cluster without data, or waits for the founders in awaited.
//
// A staged directory lacks any votes that the member has cast. So a founder may start from it only
// if each other founder confirms that this member has never run. A running founder confirms that
// with its list of members. One that does not run yet confirms it by having staged the point too.
// This pod waits for each founder that has done neither.
//
// Only founders have a staged directory. Any other pod gets here only while no founder runs the
// restored cluster. It has nothing to join yet, and waits for all founders.
func (s situation) decideStaged() (_ verdict, awaited []string) {
	isFounder := s.self != 0
	isSelfBeforeFirstRun := func(m membership.Member) bool { return m.ID == s.self && !m.HasRun() }
	for _, f := range s.others {
		hasList := f.members != nil
		if hasList && !slices.ContainsFunc(f.members, isSelfBeforeFirstRun) {
			// This pod's member has already run, or is not listed. The staged data is of no use.
			return startEmpty, nil
		}
		confirms := hasList || f.hasStaged
		if !isFounder || !confirms {
			awaited = append(awaited, f.url)
		}
	}
	if len(awaited) > 0 {
		return wait, awaited
	}
	return takeStaged, nil
}
