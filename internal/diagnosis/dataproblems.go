package diagnosis

import (
	"cmp"
	"slices"
	"strconv"
	"strings"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

const (
	compactBySize = "Set --auto-compaction-mode=size on all members, which removes the oldest history in time"
	keepSoundData = "restore a backup. Or, if you know which member is right, stop all, start that one once with " +
		"--force-new-cluster, and disarm the alarm. Both can lose the last writes"

	// longTimeout is for a full file of etcd, for which the default of 5 seconds is too short.
	longTimeout = " --command-timeout=10m"
	etcdPauses  = "Each etcd member pauses while it is defragmented"
)

// dataProblems returns the problems with alarms and with the quota.
func dataProblems() []Problem {
	return []Problem{{
		Key: "cut-over", Severity: Warning, Page: "switchover.md#from-etcd", OfCluster: true,
		Sentence: "a standby or a mirror has fenced this cluster (NOSPACE), to take over from it",
		Advice: "Move the clients to the new cluster, and stop this one. Disarm the alarm only if the other cluster " +
			"accepts no writes",
		found: hasFence,
	}, {
		Key: "nospace", Severity: Critical, Page: "runbook.md#dolmenalarm", OfCluster: true,
		Sentence: "the quota is used up (NOSPACE), so writes that add data are refused",
		found: func(c *Cluster, m *Member) bool {
			return slices.ContainsFunc(c.alarms, func(a alarmOf) bool { return a.kind == "NOSPACE" }) && !hasFence(c, m)
		},
		explain: explainNoSpace,
	}, {
		Key: "corrupt", Severity: Critical, Page: "corruption.md#the-corrupt-alarm",
		Sentence: "the data of {member} differs from that of the others (CORRUPT), so changes " +
			"of keys and leases are refused",
		found:   ofMember((*Member).isNamedCorrupt),
		explain: explainOtherData,
	}, {
		Key: "outvoted", Severity: Critical, Page: outvotedPage,
		Sentence: "the data of {member} differs from that of the majority",
		found:    func(_ *Cluster, m *Member) bool { return m.hasOtherData() && !m.isNamedCorrupt() },
		explain:  explainOtherData,
	}, {
		Key: "revisions-differ", Severity: Critical, Page: "corruption.md#revisions-differ", OfCluster: true,
		Sentence: "members have different revisions after the same entry of the raft log, so their data differs",
		Advice: "Compare them, and decide which data stays. " +
			"Follow the steps in the manual before you add or remove a member",
		Command: "{ctl} endpoint status --cluster -w table",
		found:   func(c *Cluster, _ *Member) bool { return c.describeDifferentRevisions() != "" },
		explain: func(c *Cluster, _ *Member) Text { return Text{reason: c.describeDifferentRevisions()} },
	}, {
		Key:       AnyAlarm,
		Severity:  Critical,
		Alert:     "DolmenAlarm",
		Check:     "alarms",
		Page:      "runbook.md#dolmenalarm",
		OfCluster: true,
		Sentence:  "an alarm is raised, so writes are refused",
		Advice:    "See which alarm it is. Member 0 means that no majority has equal data",
		Command:   "{ctl} alarm list",
		found:     hasOtherAlarm,
		explain:   explainOtherAlarm,
	}, {
		Key: "quota", Severity: Warning, Alert: "DolmenQuotaSoonFull", Page: "space.md#the-quota", OfCluster: true,
		Sentence: "more than 85% of the quota is used",
		found: func(c *Cluster, m *Member) bool {
			return m.isNearQuota(m.quotaBytes()) && len(c.alarms) == 0 // each alarm is reported by a problem above
		},
		exempt:  (*Member).LacksVote, // only the quotas of voters limit writes
		explain: explainQuota,
	}, {
		// Near the quota, the problems "quota" and "nospace" give this advice instead.
		Key: "history-fills", Severity: Note, Page: "space.md#compaction", OfCluster: true,
		Sentence: "more than half of the quota is used, mostly by history that is not compacted",
		Advice:   compactBySize,
		found: func(c *Cluster, m *Member) bool {
			return c.gainsBySize(m) && m.Page.Compactor == protocol.CompactorNone &&
				!m.isNearQuota(m.quotaBytes()) && len(c.alarms) == 0
		},
		exempt: (*Member).LacksVote,
	}}
}

func hasFence(c *Cluster, _ *Member) bool {
	return slices.ContainsFunc(c.alarms, func(a alarmOf) bool {
		member, err := strconv.ParseUint(a.member, 16, 64)
		return err == nil && site.IsFence(member)
	})
}

// hasOtherAlarm reports whether an alarm is raised that is neither NOSPACE, nor CORRUPT for one of
// the members. Those two are problems of their own.
func hasOtherAlarm(c *Cluster, _ *Member) bool {
	return slices.ContainsFunc(c.alarms, func(a alarmOf) bool {
		return a.kind != "NOSPACE" && (a.kind != "CORRUPT" || !c.hasMember(a.member))
	})
}

// explainNoSpace returns the text of "nospace".
func explainNoSpace(c *Cluster, m *Member) Text {
	const ifItReturns = "If the alarm returns, delete keys, or raise --quota-backend-bytes on all members"
	allowWrites, timeout, shrinks := disarm, "", ""
	if defragment := c.defragmentCommand(); defragment != "" {
		allowWrites, timeout = defragment+" && "+disarm, longTimeout
		shrinks = "The command also shrinks etcd's files. " + etcdPauses
	}

	var steps string
	command := allowWrites
	switch {
	case m.compactsBySize(): // a compaction would destroy the rest of the history
		steps = "Members remove old revisions by themselves. If current data fills the store, delete keys, or " +
			"raise --quota-backend-bytes on all members. Then allow writes again. An alarm that a member has raised " +
			"also ends a minute after it is below 90%"
	case c.isCompacted():
		steps = "Old revisions are already removed. Allow writes again. " + ifItReturns
	default:
		steps = "Save a snapshot, remove old revisions, and allow writes again. " + ifItReturns
		// "compact" fails if the cluster has meanwhile been compacted to this revision or beyond.
		// The alarm must be disarmed then too, so ";" follows "compact" instead of "&&".
		command = "{ctl} snapshot save before-" + timestamp + ".db && ({ctl} compact --physical {revision}" +
			timeout + "; " + allowWrites + ")"
	}
	return Text{Advice: joinSentences(steps, c.adviseOnHistory(m), c.adviseOnGrowth(m), shrinks), Command: command}
}

// explainQuota returns the text of "quota".
func explainQuota(c *Cluster, m *Member) Text {
	steps := "Delete keys and compact, or raise --quota-backend-bytes on all members"
	if m.compactsBySize() {
		steps = "Delete keys, or raise --quota-backend-bytes on all members"
	}

	defragment, shrink := c.defragmentCommand(), ""
	if defragment != "" {
		hasMuchData := func(m *Member) bool { return m.isNearQuota(m.Metrics.Value(bytesInUse)) }
		if !slices.ContainsFunc(c.own(), hasMuchData) {
			return Text{Advice: "etcd's file counts with its free pages. Shrink it. " + etcdPauses, Command: defragment}
		}
		shrink = "After a compaction, shrink etcd's files. " + etcdPauses
	}
	return Text{Advice: joinSentences(steps, c.adviseOnHistory(m), c.adviseOnGrowth(m), shrink), Command: defragment}
}

// adviseOnHistory returns "" unless compaction by size would make room at m.
func (c *Cluster) adviseOnHistory(m *Member) string {
	if !c.gainsBySize(m) {
		return ""
	}
	return "Most of the data is history. " + compactBySize
}

// defragmentCommand returns the command that shrinks the files of the etcd members, which a
// compaction does not. It returns "" if no member runs etcd.
func (c *Cluster) defragmentCommand() string {
	// The contact goes first, because "compact --physical" has waited only for that member.
	contact := c.Contact()
	members := slices.DeleteFunc(c.own(), func(m *Member) bool { return !m.isEtcd() })
	slices.SortStableFunc(members, func(a, b *Member) int { return compareBool(b == contact, a == contact) })
	if len(members) == 0 {
		return ""
	}

	var urls []string
	for _, m := range members {
		urls = append(urls, cmp.Or(m.OwnAddress, m.Address))
	}
	endpoints := display.ShellLine(strings.Join(urls, ","))
	return "dolmen ctl --endpoints=" + endpoints + "{flags}{user} defrag" + longTimeout
}

// explainOtherData returns the text of "corrupt" and "outvoted". Only the first has an alarm.
func explainOtherData(c *Cluster, m *Member) (t Text) {
	switch {
	case m.IsReplica() && m.isNamedCorrupt():
		t.Advice, t.Command = "Stop it, and allow writes again. Move its directory away, and "+rejoin, disarm
	case m.IsReplica():
		t.Advice = "Stop it, move its directory away and keep it, and " + rejoin
	case c.mayWithholdSnapshot(m):
		return explainWithheldSnapshot(c)
	case c.needsVoteOf(m):
		return explainNeededVote(c, m)
	case m.isNamedCorrupt():
		advice, replace := c.adviseReplacement(m,
			"Stop it and move its directory away. Then allow writes again, and replace the member")
		t.Advice, t.Command = advice, disarm+" && "+replace
	default:
		t.Advice, t.Command = c.adviseReplacement(m, "Stop it, move its directory away and keep it, and replace the member")
	}
	return t
}

// explainWithheldSnapshot is for a leader with other data, for whose snapshot a voter may wait.
func explainWithheldSnapshot(c *Cluster) Text {
	const cause = "As the leader, it sends no snapshot to a member that lags. "
	for _, v := range c.Voters() {
		if v.Serves && !v.hasOtherData() {
			return Text{
				Advice:  cause + "First choose a sound leader, and then check again",
				Command: "dolmen ctl --endpoints={advertised}{flags} move-leader " + v.ID,
			}
		}
	}
	return Text{Advice: cause + "Writes stop, because no sound voter is up to date. Do not restart this member, which " +
		"could then overwrite the sound data. Start any voter that is down. If that is impossible, restore a backup"}
}

// explainNeededVote is for a corrupt voter without which the cluster has no quorum. Such a voter
// must run until it is removed, or until the missing ones are back.
func explainNeededVote(c *Cluster, m *Member) (t Text) {
	voters, missing := c.Voters(), c.Missing()
	var leaving []string
	for _, v := range voters {
		if v.corrupt || slices.Contains(missing, v) {
			leaving = append(leaving, v.ID)
		}
	}
	remove := "dolmen cluster remove " + strings.Join(leaving, " ") + " {access}"
	if m.isNamedCorrupt() {
		remove += " && " + disarm
	}

	const isNeeded = "The cluster needs its vote, so keep the member and its directory for now. "
	switch canRemove := c.HasQuorum() && len(leaving) < len(voters); {
	case len(missing) > 0:
		t.Advice = isNeeded + "First start {missing}"
		if canRemove {
			t.IfLostAdvice = "Only if that is impossible, keep only the sound members that run, and then add new ones"
			t.IfLost = remove
		}
	case canRemove:
		t.Advice, t.Command = isNeeded+"Remove it while it runs, and then add a new member", remove
	default:
		t.Advice, t.Command = "No voter is known to have sound data, so "+keepSoundData, compareHashes
	}
	return t
}

// explainOtherAlarm has the advice for a CORRUPT alarm that names member 0 or a removed member. As
// in etcd, a removal ends no alarm.
func explainOtherAlarm(c *Cluster, _ *Member) (t Text) {
	isNeeded := func(a alarmOf) bool { return a.kind != "CORRUPT" || c.hasMember(a.member) }
	switch {
	case slices.Contains(c.alarms, alarmOf{"0", "CORRUPT"}):
		t.Advice = "A check found no majority with equal data (CORRUPT for member 0). Start any member that is " +
			"down, and compare the hashes. If a majority of all voters has the same, stop any that differ, disarm the " +
			"alarm, and replace them. Otherwise, " + keepSoundData
		t.Command = compareHashes
	case c.isListed() && !slices.ContainsFunc(c.alarms, isNeeded): // the command ends all alarms
		t.Advice, t.Command = "The member whose data differed (CORRUPT) has left the cluster. Allow writes again", disarm
	}
	return t
}
