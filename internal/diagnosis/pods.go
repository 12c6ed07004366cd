package diagnosis

import (
	"regexp"
	"slices"
	"strconv"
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

// reduction describes members that seem to be down because the operator has reduced the Helm
// chart's value replicas without removing them first.
type reduction struct {
	formerReplicas int
	missingIDs     []string
}

// findReduction returns nil unless the missing members are in the pods with the highest numbers.
func (c *Cluster) findReduction() *reduction {
	var ids []string
	var pods []int
	for _, m := range c.withoutReplicas() {
		if m.Listed != nil && !m.runs() {
			ids, pods = append(ids, m.ID), append(pods, podNumber(m))
		}
	}
	if len(pods) == 0 || slices.Contains(pods, -1) {
		return nil
	}

	// Pods are numbered from 0, so after a reduction, firstMissing is the new number of replicas. A
	// reduction is not the cause if that number is even, because the chart allows only odd numbers.
	// Nor is it the cause if a pod with a higher number still runs.
	firstMissing := slices.Min(pods)
	runsLaterPod := func(m *Member) bool { return m.runs() && podNumber(m) > firstMissing }
	if firstMissing%2 == 0 || slices.ContainsFunc(c.own(), runsLaterPod) {
		return nil
	}

	// The former value of replicas was odd too, and large enough for the last missing pod.
	formerReplicas := slices.Max(pods) + 1
	if formerReplicas%2 == 0 {
		formerReplicas++
	}
	return &reduction{formerReplicas, ids}
}
