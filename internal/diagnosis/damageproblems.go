package diagnosis

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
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

// damageProblems returns the problems of members with a damaged engine or raft log.
func damageProblems() []Problem {
	const page = "damage.md"
	return []Problem{{
		Key: "damaged", Severity: Warning, Alert: "DolmenEngineDamaged", Page: "runbook.md#dolmenenginedamaged",
		Sentence: "{member} has found damage in its files",
		Advice:   "It repairs itself if it can. Check its disk and its memory",
		found:    func(_ *Cluster, m *Member) bool { return m.repair().State != "" || m.hasDamagedLog() },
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
	return *cmp.Or(m.Repair, m.page().Repair, &protocol.RepairPage{})
}

func (m *Member) hasDamagedLog() bool { return m.Faults()&membership.DamagedLog != 0 }

func repairsAtStart(_ *Cluster, m *Member) bool { return m.Repair != nil }

func fetchesCopy(_ *Cluster, m *Member) bool { return m.repair().State == protocol.RepairRuns }

// mayGiveFiles reports whether a voter runs, and has no fault that would spoil a copy. It may lag.
func mayGiveFiles(v *Member) bool { return v.runs() && v.Faults().Allow(membership.GivesFiles) }

// isAboutToFetch reports whether a member lacks a source, but one has only just started.
func isAboutToFetch(c *Cluster, m *Member) bool {
	isNewSource := func(v *Member) bool {
		return v != m && mayGiveFiles(v) && !v.isEtcd() && isWithin(v.Uptime, newSourceAge)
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
	t := Text{
		Severity: severityIf(!c.HasQuorum(), Critical), Sentence: "{member} has found damage in its engine",
		reason: repair.Obstacle,
	}

	if m.hasDamagedLog() {
		t.Sentence, t.reason = "{member} has found damage in its raft log, and could not start again", ""
		t.Advice = "Do not stop it. It replaces the damaged part by itself while the cluster takes writes, " +
			"and its disk has room. Check its disk and its memory"
		return t
	}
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
		explainLoss(&t, m, "No other voter has the data. ")
	default:
		if t.Advice, t.Command = adviseWithoutRepair(c, m); t.Advice == "" {
			explainLoss(&t, m, "No voter is known to be sound, so keep all data directories. ")
		}
	}
	return t
}

// explainLoss completes the text for damage that no member can repair. lead says why.
func explainLoss(t *Text, m *Member, lead string) {
	const rebuild = "save a snapshot, and restore it into an empty directory. " +
		"Keep the member running until then, because it may not start again"
	lost, lastFull := m.repair().Lost, m.Metrics.Value("dolmen_backup_last_full_timestamp_seconds")
	t.Severity, t.reason = Critical, cmp.Or(describeLost(lost), t.reason)

	switch {
	case m.Repair != nil: // it cannot start
		t.Advice = lead + "Restore a backup"
	case lastFull > 0 && (lost == nil || lost.Keys > 0):
		t.Advice = lead + "The continuous backup has the values. Stop the clients, wait until the backup has no lag, " +
			"and restore it into an empty directory"
	case lost == nil:
		t.Advice = lead + "It serves all values that it can read, and is looking for the others. Run this again soon"
	case lost.Keys > 0 && lastFull == 0: // as after a start, or while the target cannot be reached
		t.Advice = lead + "If the continuous backup has a full snapshot, restore it. " +
			"Only otherwise overwrite or delete the keys whose values are lost, compact, " + rebuild
	case lost.Keys > 0:
		t.Advice = lead + "Overwrite or delete the keys whose values are lost. Then compact, " + rebuild
	case lost.OldVersions > 0:
		t.Advice, t.Command = lead+"Compact with this command. Then "+rebuild, "{ctl} compaction {revision}"
	default:
		t.Advice = lead + "To get rid of the damaged file, stop the clients, " + rebuild
		t.Command = "{ctl} snapshot save rescued-" + timestamp + ".db"
	}
}

// describeLost names the keys whose values are lost. It returns "" if that is not known yet.
func describeLost(lost *protocol.LostValues) string {
	switch {
	case lost == nil:
		return ""
	case lost.Keys == 0 && lost.OldVersions == 0:
		return "no value is lost"
	case lost.Keys == 0:
		return "only old versions of keys are lost"
	case len(lost.Names) == 0:
		return fmt.Sprintf("lost values: %d; only an administrator sees their keys", lost.Keys)
	case len(lost.Names) < lost.Keys:
		return fmt.Sprintf("lost values: %d, among them those of %s", lost.Keys, strings.Join(lost.Names, ", "))
	}
	return fmt.Sprintf("lost values: %d, of %s", lost.Keys, strings.Join(lost.Names, ", "))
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

// adviseWithoutRepair is for a member that gets no copy, or takes none. It has no advice if no
// voter is sound.
func adviseWithoutRepair(c *Cluster, m *Member) (advice, command string) {
	lead := "It is not repaired, and its log says why. "
	if m.repair().State == protocol.RepairLacksSource {
		lead = "No other voter gives it a copy, which takes a sound member of Dolmen with the same engine. "
	}

	isMissing := func(v *Member) bool { return v != m && v.Repair == nil && slices.Contains(c.Missing(), v) }
	isSound := func(v *Member) bool {
		return v != m && (mayGiveFiles(v) || v.Faults().Allow(membership.KeepsData))
	}

	switch voters := c.Voters(); {
	case m.Listed == nil:
		return lead + "Keep its data. To see why, give the addresses of the other members as --endpoints", ""
	case slices.ContainsFunc(voters, isMissing):
		return lead + "Keep its data, and first start the voters that are down", ""
	case !slices.ContainsFunc(voters, isSound):
		return "", ""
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
