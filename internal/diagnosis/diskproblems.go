package diagnosis

import (
	"fmt"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// lostFileProblems returns the problems of members that run without their files, or beside old
// ones.
func lostFileProblems() []Problem {
	const page = "runbook.md#dolmenfilesgone"
	return []Problem{{
		Key: "last-copy", Severity: Critical, Page: page, OfCluster: true,
		Sentence: "the files of running members were deleted or replaced, " +
			"so their memory may have the last copy of the data",
		found:   func(c *Cluster, m *Member) bool { return m == c.findLastCopy() },
		explain: explainLastCopy,
	}, {
		Key: protocol.FilesGone, Severity: Critical, Alert: "DolmenFilesGone", Check: "disk_space", Page: page,
		Sentence: protocol.DescribeDisk(protocol.FilesGone, "{member}"),
		found:    hasLostFiles,
		follows:  []condition{needsRescue, fetchesCopy},
		explain: func(c *Cluster, m *Member) (t Text) {
			switch {
			case m.IsReplica() && !c.HasQuorum():
				t.Advice = "Do not restart it while the voters have no majority. If their data is gone too, " +
					"save a snapshot from it now"
			case m.IsReplica():
				t.Advice = "The voters have all data. Stop it, and " + rejoin
			case m.Role == LearnerRole:
				t.Advice, t.Command = "It has no vote. Remove it, and add it again with an empty directory", removeIt
			default:
				t.Advice, t.Command = c.adviseReplacement(m, "The other members have all data. If the files were only "+
					"moved or hidden by a mount, put them back. Otherwise, stop the member and replace it")
			}
			return t
		},
	}, {
		Key: "old-copies", Severity: Note, Page: "troubleshooting.md#a-member-was-removed",
		Advice: "No member could confirm that the cluster has all writes of that data. " +
			"If no keys are missing, delete it to free its space",
		found: func(_ *Cluster, m *Member) bool { return len(m.page().OldCopies) > 0 },
		explain: func(_ *Cluster, m *Member) Text {
			return Text{Sentence: "{member} keeps data from before it was removed and added again, in " +
				display.ReplaceUnprintable(strings.Join(m.Page.OldCopies, " and "))}
		},
	}}
}

// explainLastCopy names the members without files. It holds back the restore while a voter has not
// been heard, because that one may have its files and later writes.
func explainLastCopy(c *Cluster, _ *Member) Text {
	restore := "Otherwise, restore the cluster from that snapshot, unless a majority of the members still has its files"
	if unheard := slices.DeleteFunc(c.Voters(), (*Member).IsChecked); len(unheard) > 0 {
		restore = "Do not restore the snapshot yet: it can lack writes that others have. First start " +
			display.ReplaceUnprintable(NameMembers(unheard)) + ", or find out why there is no answer, " +
			"and run `dolmen status` again. Restore only if that data is gone for good"
	}
	return Text{
		reason: NameMembers(c.withoutFiles()),
		Advice: "Save a snapshot now, do not restart. With authentication, that needs an administrator: " +
			"give the certificate or the --user of one with the role root. " +
			"The command can fail because the member cannot confirm the last writes, but it keeps the file. " +
			"If the files were only moved or hidden by a mount, put them back. " + restore,
		Command: "dolmen ctl --endpoints={url}{flags}{user} snapshot save rescued-" + timestamp + ".db",
	}
}

// diskProblems returns the problems with disks that are full or slow, also those of the audit log.
func diskProblems() []Problem {
	const makeRoom = "Free some space there, or enlarge the volume. Delete nothing below member/"
	hasLevel := func(level Number) condition {
		return func(_ *Cluster, m *Member) bool {
			return m.Metrics.Value("dolmen_member_disk_level", "server_id", m.ID) == level && m.diskFault() == ""
		}
	}
	hasFault := func(key string) condition {
		return func(_ *Cluster, m *Member) bool { return m.diskFault() == key }
	}
	return []Problem{{
		Key: protocol.Unwritable, Severity: Critical, Alert: "DolmenCannotCreateFiles", Check: "disk_space",
		Page:     "runbook.md#dolmencannotcreatefiles",
		Sentence: protocol.DescribeDisk(protocol.Unwritable, "{member}"),
		Advice: "Its log names the directory. Correct its owner and permissions, or mount the volume for writing. " +
			"The member then catches up by itself",
		found: hasFault(protocol.Unwritable),
	}, {
		Key: protocol.FewInodes, Severity: Critical, Alert: "DolmenFewInodes", Check: "disks",
		Page:     "runbook.md#dolmenfewinodes",
		Sentence: protocol.DescribeDisk(protocol.FewInodes, "{member}"),
		Advice: "Remove other files there, or enlarge the volume; df -i shows the inodes. " +
			"Delete nothing below member/",
		found: hasFault(protocol.FewInodes),
	}, {
		Key: protocol.DiskFull, Severity: Critical, Check: "disk_space", Page: "runbook.md#dolmendiskfills",
		Sentence: protocol.DescribeDisk(protocol.DiskFull, "{member}"),
		Advice:   makeRoom, found: hasLevel(diskLevelFull),
		explain: nameNeededSpace,
	}, {
		Key:      protocol.DiskLow,
		Severity: Critical,
		Alert:    "DolmenDiskFills",
		Check:    "disks",
		Page:     "runbook.md#dolmendiskfills",
		Sentence: protocol.DescribeDisk(protocol.DiskLow, "{member}"),
		Advice:   makeRoom, found: hasLevel(diskLevelNearlyFull),
		explain: nameNeededSpace,
	}, {
		Key: DiskStalled, Severity: Critical, Alert: "DolmenDiskStalled", Check: "disk_stall",
		Sentence: "a write to the disk of {member} hangs",
		Advice:   "Check the disk, and look for other programs that write to it. A restart does not help",
		found:    isAbove("dolmen_disk_stalled", 0),
	}, {
		Key: "disk-slow", Severity: Warning, Alert: "DolmenSlowFsync", Page: "runbook.md#dolmenslowfsync",
		Sentence: "the disk of {member} is slow",
		Advice: "Writes wait for it unless a majority of the voters is faster. Look for other programs that write " +
			"to it, raise the volume's IOPS, or use a separate disk for --wal-dir",
		found: func(_ *Cluster, m *Member) bool {
			return m.Metrics.Value("dolmen_disk_slowest_write_seconds") > 0.5 ||
				m.Metrics.Value("dolmen_disk_slow_writes_ratio") > 0.5
		},
	}, {
		Key: AuditBlocks, Severity: Critical, Check: "audit_log", Page: "audit.md#when-lines-cannot-be-written",
		Sentence: "{member} cannot write its audit log, and refuses the requests that it must record",
		Advice:   "Free some space on the disk of its --audit-log. Its log has the error",
		found:    func(_ *Cluster, m *Member) bool { return m.page().AuditBlocks },
	}, {
		Key: "audit-loss", Severity: Warning, Alert: "DolmenAuditLoss", Page: "audit.md#when-lines-cannot-be-written",
		Sentence: "{member} drops lines of its audit log",
		Advice:   "The disk of the audit log is slow or full",
	}}
}

// nameNeededSpace says how much must be free on a disk that is full or nearly full. If the reserve
// is free, the member has refused a snapshot, which needs twice the live data.
func nameNeededSpace(c *Cluster, m *Member) (t Text) {
	free, needed := m.Metrics.Value("dolmen_disk_free_bytes"), m.Metrics.Value("dolmen_disk_reserve_bytes")
	purpose := ""
	if free >= needed {
		var live Number
		for _, other := range c.own() {
			if bytes := other.Metrics.Value(bytesInUse); bytes > live {
				live = bytes
			}
		}
		needed, purpose = needed+2*live, " for a snapshot of the data"
	}

	if free < needed { // false if a metric is missing
		t.reason = fmt.Sprintf("%s are free, and %s are needed%s", units.FormatBytes(int64(free)),
			units.FormatBytes(int64(needed)), purpose)
	}
	return t
}
