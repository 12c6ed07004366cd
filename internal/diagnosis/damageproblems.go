package diagnosis

import (
	"slices"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// repairedAge is how long a repair is noted. It outlasts a weekend, because the disk may be dying.
const repairedAge = 7 * 24 * time.Hour

// newSourceAge is the uptime within which a damaged member has certainly asked a voter for its
// files.
const newSourceAge = time.Minute

// damageProblems returns the problems of members with a damaged engine.
func damageProblems() []Problem {
	const page = "damage.md"
	return []Problem{{
		Key: "damaged", Severity: Warning, Alert: "DolmenEngineDamaged", Page: "runbook.md#dolmenenginedamaged",
		Sentence: "{member} has found damage in its engine",
		Advice:   "It repairs itself from another member if it can. Check its disk and its memory",
		found:    func(_ *Cluster, m *Member) bool { return m.repair().State != "" },
		follows:  []condition{needsRescue, isLeftOver, lacksFilesAndCopy},
		explain: func(c *Cluster, m *Member) Text {
			t := explainDamage(c, m)
			t.Page = page
			return t
		},
	}, {
		Key: "repaired", Severity: Note, Page: page,
		Sentence: "{member} has replaced its damaged engine by the files of another member",
		Advice:   "Check the disk and the memory of its machine. Its log names the damage",
		found: func(_ *Cluster, m *Member) bool {
			return m.repair().State == "" && isWithin(m.repair().Age, repairedAge)
		},
		explain: func(_ *Cluster, m *Member) Text { return Text{reason: formatAge(m.repair().Age) + " ago"} },
	}}
}

// repair returns what the member says about damage and repairs. It is zero if it says nothing.
func (m *Member) repair() protocol.RepairPage {
	switch {
	case m.Repair != nil:
		return *m.Repair
	case m.Page != nil && m.Page.Repair != nil:
		return *m.Page.Repair
	}
	return protocol.RepairPage{}
}

func repairsAtStart(_ *Cluster, m *Member) bool { return m.Repair != nil }

func fetchesCopy(_ *Cluster, m *Member) bool { return m.repair().State == protocol.RepairRuns }

// mayGiveFiles reports whether a voter runs, and has no fault that would spoil a copy. It may lag.
func mayGiveFiles(v *Member) bool { return v.runs() && v.Faults().Allow(membership.GivesFiles) }

// isAboutToFetch reports whether a member lacks a source, but one has only just started.
func isAboutToFetch(c *Cluster, m *Member) bool {
	isNewSource := func(v *Member) bool {
		program := protocol.Program{Dolmen: v.Build}
		return v != m && mayGiveFiles(v) && program.Can(protocol.SharesFiles) && isWithin(v.Uptime, newSourceAge)
	}
	return m.repair().State == protocol.RepairLacksSource && slices.ContainsFunc(c.Voters(), isNewSource)
}

// lacksFilesAndCopy reports whether files of a member are gone, and no repair is bringing them
// back.
func lacksFilesAndCopy(c *Cluster, m *Member) bool { return hasLostFiles(c, m) && !fetchesCopy(c, m) }

// regainsQuorum reports whether the voters that run or are being repaired are a majority. A forced
// start would lose writes then, and gain nothing.
func regainsQuorum(c *Cluster, _ *Member) bool {
	isRepaired := func(m *Member) bool { return repairsAtStart(c, m) && (fetchesCopy(c, m) || isAboutToFetch(c, m)) }
	returning := slices.DeleteFunc(c.Voters(), func(m *Member) bool { return !m.runs() && !isRepaired(m) })
	return slices.ContainsFunc(returning, isRepaired) && len(returning) >= membership.Quorum(len(c.Voters()))
}

// explainDamage returns the text of "damaged".
func explainDamage(c *Cluster, m *Member) Text {
	repair := m.repair()
	t := Text{Severity: severityIf(!c.HasQuorum(), Critical), reason: repair.Obstacle}

	if isAboutToFetch(c, m) {
		t.Advice = "Keep its data, and wait a minute. A voter that may give it a copy has only just started"
		return t
	}

	switch repair.State {
	case protocol.RepairRuns:
		t.Sentence = "{member} is repairing its damaged engine from another member"
		t.Advice = "Wait until it is done, and stop no other member. Its disk or its memory may be faulty"
		if repair.Total > 0 {
			t.reason = "it has " + units.FormatBytes(repair.Fetched) + " of " + units.FormatBytes(repair.Total)
		}
	case protocol.RepairNeedsRestart:
		t.Sentence = "{member} has a copy for its damaged engine, and needs a restart to use it"
		t.Advice = adviseRepairRestart(c, m)
	case protocol.RepairCannotStart:
		t.Advice = "Do not restart it yet, because the start would fail. Correct the cause, which its log names. " +
			"It then repairs itself"
	case protocol.RepairLacksRoom:
		t.Advice = "Its disk has no room for a second copy of the data. Free some space, or enlarge the volume. " +
			"It then repairs itself"
	case protocol.RepairIsAlone:
		t.Severity = Critical
		t.Advice = "No other voter has the data, and the member stops when it reads the damaged part. " +
			"Export the keys that it can still read, and restore a backup"
	default:
		t.Advice, t.Command = adviseWithoutRepair(c, m)
	}
	return t
}

// adviseRepairRestart is for a member that may not restart itself.
func adviseRepairRestart(c *Cluster, m *Member) string {
	switch {
	case c.MayStop(m):
		return "Restart it"
	case len(c.Missing()) > 0:
		return "Start {missing}. It then restarts by itself. If they stay down, restart it, which pauses writes"
	}
	return "Restart it. Writes pause meanwhile, because the other voters are no majority"
}

// adviseWithoutRepair is for a member that gets no copy, or takes none.
func adviseWithoutRepair(c *Cluster, m *Member) (advice, command string) {
	lead := "It is not repaired, and its log says why. "
	if m.repair().State == protocol.RepairLacksSource {
		lead = "No other voter gives it a copy, which takes a sound member of Dolmen 1.6 or later with the same engine. "
	}

	isMissing := func(v *Member) bool { return v != m && v.Repair == nil && slices.Contains(c.Missing(), v) }
	isSound := func(v *Member) bool {
		return v != m && (mayGiveFiles(v) || v.Faults().Allow(membership.KeepsData))
	}
	isOlder := func(v *Member) bool {
		return isSound(v) && !v.isEtcd() && !protocol.Program{Dolmen: v.Build}.Can(protocol.SharesFiles)
	}
	if m.repair().State == protocol.RepairLacksSource && slices.ContainsFunc(c.Voters(), isOlder) {
		lead += "Upgrading another voter would repair it, but may pause writes. Otherwise: "
	}

	switch voters := c.Voters(); {
	case m.Listed == nil:
		return lead + "Keep its data. To see why, give the addresses of the other members as --endpoints", ""
	case slices.ContainsFunc(voters, isMissing):
		return lead + "Keep its data, and first start the voters that are down", ""
	case !slices.ContainsFunc(voters, isSound):
		return lead + "No voter is known to be sound. Keep all data directories, and restore a backup", ""
	case m.IsReplica():
		return lead + "Stop it, and " + rejoin, ""
	case m.Listed.GetIsLearner():
		return lead + "It has no vote. Remove it, and add it again with an empty directory", removeIt
	case m.Repair != nil && c.needsVoteOf(m):
		return lead + "The others are no majority without it, so continue with a sound member alone", ""
	case c.needsVoteOf(m):
		return lead + "The cluster needs its vote. Remove it while it runs, and then add a new member",
			"dolmen cluster remove {id} {access}"
	}
	return c.adviseReplacement(m, lead+"Stop it, move its directory away, and replace the member")
}
