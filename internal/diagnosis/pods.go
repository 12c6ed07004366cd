package diagnosis

import (
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// podURL matches the peer URL of a member in a pod of the Helm chart. Its groups are the release,
// the number of the pod, and the release again.
var podURL = regexp.MustCompile(`^https?://([a-z0-9-]+)-([0-9]{1,3})\.([a-z0-9-]+)-peers:2380$`)

// FindPod returns the Helm release and the number of the pod that has one of the peer URLs. The
// number is -1 if none of them belongs to a pod.
func FindPod(peerURLs []string) (release string, number int) {
	for _, url := range peerURLs {
		if parts := podURL.FindStringSubmatch(url); parts != nil && parts[1] == parts[3] {
			number, _ = strconv.Atoi(parts[2]) // it has only digits
			return parts[1], number
		}
	}
	return "", -1
}

// podNumber returns the number of a member's pod, or -1 if it is not known to run in one.
func podNumber(m *Member) int {
	_, number := FindPod(m.Listed.GetPeerURLs())
	return number
}

// refineForPods changes the advice of p if members seem to be down because the operator has reduced
// the Helm chart's value replicas without removing them first. The sign of that is that the missing
// members are those in the pods with the highest numbers. It changes only problems about a lost
// quorum or a member that is down.
func refineForPods(c *Cluster, m *Member, p *Problem) {
	missing := slices.DeleteFunc(c.withoutReplicas(), func(m *Member) bool { return m.Listed == nil || m.runs() })
	isAboutMissing := p.Key == "quorum-lost" || p.Key == "member-down" && !m.IsReplica()
	if len(missing) == 0 || !isAboutMissing || p.Page == outvotedPage {
		return
	}

	var ids []string
	var pods []int
	for _, m := range missing {
		ids, pods = append(ids, m.ID), append(pods, podNumber(m))
	}
	firstMissing, lastMissing := slices.Min(pods), slices.Max(pods)
	if firstMissing < 0 { // one of the missing members is in no pod
		return
	}

	// Pods are numbered from 0, so after a reduction, firstMissing is the new number of replicas. A
	// reduction is not the cause if that number is even, because the chart allows only odd numbers.
	// Nor is it the cause if a pod with a higher number still runs.
	runsLaterPod := func(m *Member) bool { return m.runs() && podNumber(m) > firstMissing }
	if firstMissing%2 == 0 || slices.ContainsFunc(c.own(), runsLaterPod) {
		return
	}

	// The former value of replicas was odd too, and large enough for the last missing pod.
	formerReplicas := lastMissing + 1
	if formerReplicas%2 == 0 {
		formerReplicas++
	}
	p.Page = "kubernetes.md#scaling"
	restore := fmt.Sprintf("If replicas was reduced, set it back to %d: the volumes still have all data",
		formerReplicas)
	p.IfLostAdvice, p.IfLost = "", ""
	if !c.HasQuorum() {
		p.Advice = restore + ". Delete no volume. Otherwise, see why the pods do not run. " +
			"Only if their volumes are lost, restore a backup"
		return
	}
	p.Advice = restore + ". Otherwise, see why the pod does not run"
	if c.hasCorruptVoter() { // the removal would be refused
		p.Command, p.isFirstTry = "", false
		return
	}
	p.Advice += ". To keep the cluster smaller, remove the members of the missing pods"
	p.Command = "dolmen cluster remove " + strings.Join(ids, " ") + " {access}"
	p.isFirstTry = false
}
