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
var podURL = regexp.MustCompile(`^https?://([a-z0-9-]+)-([0-6])\.([a-z0-9-]+)-peers:2380$`)

// podNumber returns the number of a member's pod, or -1 if it is not known to run in one.
func podNumber(m *Member) int {
	for _, url := range m.Listed.GetPeerURLs() {
		if parts := podURL.FindStringSubmatch(url); parts != nil && parts[1] == parts[3] {
			number, _ := strconv.Atoi(parts[2]) // it is a digit
			return number
		}
	}
	return -1
}

// refineForPods adapts a problem if only the last pods of the Helm chart are missing. That is the
// result of reducing the replicas without removing the members first.
func refineForPods(c *Cluster, p *Problem) {
	missing := slices.DeleteFunc(c.own(), func(m *Member) bool { return m.Listed == nil || m.runs() })
	isAboutMissing := p.Key == "quorum-lost" || p.Key == "member-down"
	if len(missing) == 0 || !isAboutMissing {
		return
	}

	first, last := podNumber(missing[0]), 0 // the lowest and the highest number of a missing pod
	var ids []string
	for _, other := range missing {
		ids = append(ids, other.ID)
		first, last = min(first, podNumber(other)), max(last, podNumber(other))
	}

	// The chart has an odd number of pods, numbered from 0. So after a reduction, the first missing
	// number is odd, and no pod above it runs. first is -1 if a missing member is in no pod.
	isAbove := func(other *Member) bool { return other.runs() && podNumber(other) > first }
	if first%2 != 1 || slices.ContainsFunc(c.own(), isAbove) {
		return
	}

	// (last+1)|1 is the smallest odd number of replicas that includes the last missing pod.
	p.Page = "kubernetes.md#scaling"
	restore := fmt.Sprintf("If replicas was reduced, set it back to %d: the volumes still have all data", (last+1)|1)
	if !c.HasQuorum() {
		p.Advice = restore + ". Delete no volume. Otherwise, see why the pods do not run. " +
			"Only if their volumes are lost, restore a backup"
		return
	}
	p.Advice = restore + ". Otherwise, see why the pod does not run. " +
		"To keep the cluster smaller, remove the members of the missing pods"
	p.Command = "dolmen cluster remove " + strings.Join(ids, " ") + " {access}"
}
