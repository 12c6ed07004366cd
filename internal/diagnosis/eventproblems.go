package diagnosis

import (
	"fmt"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/units"
)

const (
	// recentAge is how long a restart or an election is noted: until an alerted operator looks.
	recentAge = 15 * time.Minute
	// recentGapAge is longer, because a gap of the night still matters in the morning.
	recentGapAge = 24 * time.Hour
)

func isWithin(age Number, limit time.Duration) bool { return age > 0 && float64(age) < limit.Seconds() }

func formatAge(seconds Number) string {
	if !seconds.IsKnown() {
		return ""
	}
	return units.FormatAge(time.Duration(seconds) * time.Second)
}

// eventProblems returns what has happened recently. These are only notes, because they are over,
// and a rolling restart causes the first two.
func eventProblems() []Problem {
	return []Problem{noteEvents(Problem{
		Key:      "recent-restarts",
		Sentence: "members have restarted recently",
		Advice:   "If that was not planned, their logs and those of their machines say why",
	}, describeRestart), noteEvents(Problem{
		Key: "recent-elections", Page: "runbook.md#dolmenleaderchanges",
		Sentence: "the leader has changed recently",
		Advice:   "If that was not planned, look for crashes, a slow disk, a busy processor or a slow network",
	}, describeElections), noteEvents(Problem{
		Key: "recent-gap", Page: "runbook.md#dolmenbackupgap",
		Sentence: "the backup has a recent gap, from which no state can be restored",
		Advice: "dolmen backup list shows its times. If the target was unavailable, " +
			"a larger --backup-backlog bridges a longer outage",
		Command: showBackup,
	}, describeGap)}
}

// noteEvents makes p a note that lists the events of all members. describe returns "" for none.
func noteEvents(p Problem, describe func(*Member) string) Problem {
	p.Severity, p.OfCluster = Note, true
	p.found = func(_ *Cluster, m *Member) bool { return describe(m) != "" }
	p.explain = func(c *Cluster, _ *Member) Text {
		var events []string
		for _, m := range c.own() {
			if event := describe(m); event != "" {
				events = append(events, m.Label()+": "+event)
			}
		}
		return Text{reason: strings.Join(events, "; ")}
	}
	return p
}

func describeRestart(m *Member) string {
	if !isWithin(m.page().Ages.Restart, recentAge) {
		return ""
	}
	return formatAge(m.page().Ages.Restart) + " ago"
}

func describeElections(m *Member) string {
	if m.IsReplica() { // it also counts each return to the same leader
		return ""
	}
	changes := m.Metrics.Value("etcd_server_leader_changes_seen_total") - 1 // it counts the first leader
	if changes > 0 && isWithin(m.page().Ages.NewLeader, recentAge) {
		return fmt.Sprintf("%s ago; leader changes since its start: %.0f", formatAge(m.page().Ages.NewLeader), changes)
	}
	return ""
}

func describeGap(m *Member) string {
	if !isWithin(m.page().Ages.BackupGap, recentGapAge) {
		return ""
	}
	return "found " + formatAge(m.page().Ages.BackupGap) + " ago"
}
