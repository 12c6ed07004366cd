package diagnosis

import (
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

const (
	disarm           = "{ctl} alarm disarm"
	disarmAndReplace = disarm + " && " + replaceIt
	outvotedPage     = "troubleshooting.md#members-differ-without-an-alarm"
	compareHashes    = "{ctl} endpoint hashkv --cluster"

	keepSoundData = "restore a backup. Or, if you know which member is right, stop all, start that one once with " +
		"--force-new-cluster, and disarm the alarm. Both can lose the last writes"
)

// isNamedCorrupt reports whether a CORRUPT alarm names the member.
func (m *Member) isNamedCorrupt() bool { return slices.Contains(m.Alarms, "CORRUPT") }

// hasOtherData reports whether the member's data is known to differ. A member of version 1.0 keeps
// running after its backup has found that.
func (m *Member) hasOtherData() bool {
	return m.isNamedCorrupt() || m.Metrics.Value("dolmen_backup_outvoted") > 0
}

// compareSoundness orders a member with other data before a sound one.
func compareSoundness(a, b *Member) int { return compareBool(!a.hasOtherData(), !b.hasOtherData()) }

// hasCorruptVoter reports whether a running voter may have wrong data. No other member can be
// replaced then.
func (c *Cluster) hasCorruptVoter() bool {
	return slices.ContainsFunc(c.Voters(), func(m *Member) bool { return m.corrupt && m.runs() })
}

// hasOtherAlarm reports whether an alarm is raised that is neither NOSPACE, nor CORRUPT for one of
// the members. Those two are problems of their own.
func hasOtherAlarm(c *Cluster, _ *Member) bool {
	return slices.ContainsFunc(c.alarms, func(a alarmOf) bool {
		return a.kind != "NOSPACE" && (a.kind != "CORRUPT" || !c.hasMember(a.member))
	})
}

// hasMember reports whether a member of the cluster has an ID.
func (c *Cluster) hasMember(id string) bool {
	return slices.ContainsFunc(c.own(), func(m *Member) bool { return m.ID == id })
}

// refineOtherAlarm has the advice for a CORRUPT alarm that names member 0 or a removed member. As
// in etcd, a removal ends no alarm.
func refineOtherAlarm(c *Cluster, _ *Member, p *Problem) {
	isNeeded := func(a alarmOf) bool { return a.kind != "CORRUPT" || c.hasMember(a.member) }
	switch {
	case slices.Contains(c.alarms, alarmOf{"0", "CORRUPT"}):
		p.Advice = "A check found no majority with equal data (CORRUPT for member 0). Start any member that is " +
			"down, and compare the hashes. If a majority of all voters has the same, stop any that differ, disarm the " +
			"alarm, and replace them. Otherwise, " + keepSoundData
		p.Command = compareHashes
	case c.isListed() && !slices.ContainsFunc(c.alarms, isNeeded): // the command ends all alarms
		p.Advice = "The member whose data differed (CORRUPT) has left the cluster. Allow writes again"
		p.Command = disarm
	}
}

// mayWithholdSnapshot reports whether m is a leader with other data, for whose snapshot a running
// voter may wait in vain. After a restart, that voter hangs at a URL that is only for gRPC.
func (c *Cluster) mayWithholdSnapshot(m *Member) bool {
	waits := func(v *Member) bool { return v != m && (v.ReadError != "" || v.Hangs) }
	return m.Role == "leader" && m.hasOtherData() && slices.ContainsFunc(c.Voters(), waits)
}

// adviseOnWithheldSnapshot sets the advice for such a leader.
func adviseOnWithheldSnapshot(c *Cluster, p *Problem) {
	const cause = "As the leader, it sends no snapshot to a member that lags. "
	for _, v := range c.Voters() {
		if v.Serves && !v.hasOtherData() {
			p.Advice = cause + "First choose a sound leader, and then check again"
			p.Command = "dolmen ctl --endpoints={advertised}{flags} move-leader " + v.ID
			return
		}
	}
	p.Advice, p.Command = cause+"Writes stop, because no sound voter is up to date. Do not restart this member, which "+
		"could then overwrite the sound data. Start any voter that is down. If that is impossible, restore a backup", ""
}

// refineCorrupt adapts the advice for a corrupt voter without which the cluster has no quorum.
// Such a voter must run until it is removed, or until the missing ones are back.
func refineCorrupt(c *Cluster, m *Member, p *Problem) {
	if c.mayWithholdSnapshot(m) {
		adviseOnWithheldSnapshot(c, p)
		return
	}

	voters, missing := c.Voters(), c.Missing()
	var leaving []string
	othersRunning := 0
	for _, v := range voters {
		isMissing := slices.Contains(missing, v)
		if isMissing || v.corrupt {
			leaving = append(leaving, v.ID)
		}
		if !isMissing && v != m {
			othersRunning++
		}
	}
	if !slices.Contains(voters, m) || othersRunning >= membership.Quorum(len(voters)) {
		return
	}

	const isNeeded = "The cluster needs its vote, so keep the member and its directory for now. "
	remove := "dolmen cluster remove " + strings.Join(leaving, " ") + " {access}"
	if m.isNamedCorrupt() {
		remove += " && " + disarm
	}
	canRemove := c.HasQuorum() && len(leaving) < len(voters)
	switch {
	case len(missing) > 0:
		p.Advice, p.Command = isNeeded+"First start {missing}", ""
		if canRemove {
			p.IfLostAdvice = "Only if that is impossible, keep only the sound members that run, and then add new ones"
			p.IfLost = remove
		}
	case canRemove:
		p.Advice, p.Command = isNeeded+"Remove it while it runs, and then add a new member", remove
	default:
		p.Advice, p.Command = "No voter is known to have sound data, so "+keepSoundData, compareHashes
	}
}
