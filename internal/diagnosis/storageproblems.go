package diagnosis

import (
	"fmt"
	"slices"
	"strconv"

	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// hasAlarm returns a condition: an alarm is raised for any member.
func hasAlarm(kind string) func(*Cluster, *Member) bool {
	return func(c *Cluster, _ *Member) bool {
		return slices.ContainsFunc(c.alarms, func(a alarmOf) bool { return a.kind == kind })
	}
}

// diskProblems returns the problems with disks that are full or slow, also those of the audit log.
func diskProblems() []Problem {
	const makeRoom = "Free some space there, or enlarge the volume. Delete nothing below member/"
	hasLevel := func(level Number) func(*Cluster, *Member) bool {
		return func(_ *Cluster, m *Member) bool {
			return m.Metrics.Value("dolmen_member_disk_level", "server_id", m.ID) == level && m.diskFault() == ""
		}
	}
	hasFault := func(key string) func(*Cluster, *Member) bool {
		return func(_ *Cluster, m *Member) bool { return m.diskFault() == key }
	}
	return []Problem{{
		Key: Unwritable, Severity: Critical, Alert: "DolmenCannotCreateFiles", Check: "disk_space",
		Page:     "troubleshooting.md#what-can-run-out",
		Sentence: "{member} cannot create files in its data directory",
		Advice: "Its log names the directory. Correct its owner and permissions, or mount the volume for writing. " +
			"The member then catches up by itself",
		found: hasFault(Unwritable),
	}, {
		Key: FewInodes, Severity: Critical, Alert: "DolmenFewInodes", Check: "disks",
		Page:     "troubleshooting.md#what-can-run-out",
		Sentence: "the disk of {member} has few inodes left",
		Advice: "Remove other files there, or enlarge the volume; df -i shows the inodes. " +
			"Delete nothing below member/",
		found: hasFault(FewInodes),
	}, {
		Key: DiskFull, Severity: Critical, Check: "disk_space", Page: "troubleshooting.md#a-disk-is-full",
		Sentence: "the disk of {member} is full", Advice: makeRoom, found: hasLevel(diskLevelFull),
		refine: nameNeededSpace,
	}, {
		Key:      DiskLow,
		Severity: Critical,
		Alert:    "DolmenDiskFills",
		Check:    "disks",
		Page:     "troubleshooting.md#a-disk-is-full",
		Sentence: "the disk of {member} is nearly full", Advice: makeRoom, found: hasLevel(diskLevelNearlyFull),
		refine: nameNeededSpace,
	}, {
		Key: DiskStalled, Severity: Critical, Alert: "DolmenDiskStalled", Check: "disk_stall",
		Sentence: "a write to the disk of {member} hangs",
		Advice:   "Check the disk, and look for other programs that write to it. A restart does not help",
		found:    isAbove("dolmen_disk_stalled", 0),
	}, {
		Key: "disk-slow", Severity: Warning, Alert: "DolmenSlowFsync", Page: "troubleshooting.md#a-slow-disk",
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
		found:    func(_ *Cluster, m *Member) bool { return m.Page != nil && m.Page.AuditBlocks },
	}, {
		Key: "audit-loss", Severity: Warning, Alert: "DolmenAuditLoss", Page: "audit.md#when-lines-cannot-be-written",
		Sentence: "{member} drops lines of its audit log",
		Advice:   "The disk of the audit log is slow or full",
	}}
}

// nameNeededSpace says how much must be free on a disk that is full or nearly full. If the reserve
// is free, the member has refused a snapshot, which needs twice the live data.
func nameNeededSpace(c *Cluster, m *Member, p *Problem) {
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
		p.reason = fmt.Sprintf("%s are free, and %s are needed%s", units.FormatBytes(int64(free)),
			units.FormatBytes(int64(needed)), purpose)
	}
}

func hasFence(c *Cluster, _ *Member) bool {
	return slices.ContainsFunc(c.alarms, func(a alarmOf) bool {
		member, err := strconv.ParseUint(a.member, 16, 64)
		return err == nil && site.IsFence(member)
	})
}

const bytesInUse = "etcd_mvcc_db_total_size_in_use_in_bytes"

// isNearQuota reports whether a size exceeds 85% of the member's quota.
func (m *Member) isNearQuota(bytes Number) bool {
	quota := m.Metrics.Value("etcd_server_quota_backend_bytes")
	return quota > 0 && bytes/quota > 0.85
}

// isOverQuota reports whether the member is a learner that has more data than its quota.
func (m *Member) isOverQuota() bool {
	return m.Role == "learner" && m.Page != nil && m.Page.Faults&membership.OverQuota != 0
}

// dataProblems returns the problems with alarms and with the quota.
func dataProblems() []Problem {
	return []Problem{{
		Key: "cut-over", Severity: Warning, Page: standbyPage, OfCluster: true,
		Sentence: "a standby or a mirror has fenced this cluster (NOSPACE), to take over from it",
		Advice: "Move the clients to the new cluster, and stop this one. Disarm the alarm only if the other cluster " +
			"accepts no writes",
		found: hasFence,
	}, {
		Key: "nospace", Severity: Critical, Page: "troubleshooting.md#nospace-the-quota-is-used-up", OfCluster: true,
		Sentence: "the quota is used up (NOSPACE), so writes that add data are refused",
		Advice: "Save a snapshot, remove old revisions, and allow writes again. If the alarm " +
			"returns, delete keys, or raise --quota-backend-bytes on all " +
			"members",
		// "compact" fails if the cluster has meanwhile been compacted to this revision or beyond.
		// The alarm must be disarmed then too, so ";" follows "compact" instead of "&&".
		Command: "{ctl} snapshot save before-" + timestamp +
			".db && ({ctl} compact --physical {revision}; {ctl} alarm disarm)",
		found: func(c *Cluster, m *Member) bool { return hasAlarm("NOSPACE")(c, m) && !hasFence(c, m) },
		refine: func(c *Cluster, m *Member, p *Problem) {
			metric := c.Contact().Metrics.Value
			// If the cluster is compacted up to its current revision, a compaction frees nothing.
			if metric("etcd_debugging_mvcc_compact_revision") >= metric("etcd_debugging_mvcc_current_revision") {
				p.Advice = "Old revisions are already removed. Allow writes again. If the alarm " +
					"returns, delete keys, " +
					"or raise --quota-backend-bytes on all members"
				p.Command = disarm
			}
			c.adviseOnHistory(m, p)
			c.adviseOnGrowth(m, p)
		},
	}, {
		Key: "corrupt", Severity: Critical, Page: "troubleshooting.md#corrupt-members-differ",
		Sentence: "the data of {member} differs from that of the others (CORRUPT), so changes " +
			"of keys and leases are refused",
		Advice:  "Stop it and move its directory away. Then allow writes again, and replace the member",
		Command: disarmAndReplace,
		found:   func(_ *Cluster, m *Member) bool { return m.isNamedCorrupt() },
		refine:  refineCorrupt,
	}, {
		Key: "outvoted", Severity: Critical, Page: outvotedPage,
		Sentence: "the data of {member} differs from that of the majority",
		Advice:   "Stop it, move its directory away and keep it, and replace the member",
		Command:  replaceIt,
		found:    func(_ *Cluster, m *Member) bool { return m.hasOtherData() && !m.isNamedCorrupt() },
		refine:   refineCorrupt,
	}, {
		Key: "revisions-differ", Severity: Critical, Page: "troubleshooting.md#revisions-differ", OfCluster: true,
		Sentence: "members have different revisions after the same entry of the raft log, so their data differs",
		Advice: "Compare them, and decide which data stays. " +
			"Follow the steps in the manual before you add or remove a member",
		Command: "{ctl} endpoint status --cluster -w table",
		found:   func(c *Cluster, _ *Member) bool { return c.describeDifferentRevisions() != "" },
		refine:  func(c *Cluster, _ *Member, p *Problem) { p.reason = c.describeDifferentRevisions() },
	}, {
		Key:       AnyAlarm,
		Severity:  Critical,
		Alert:     "DolmenAlarm",
		Check:     "alarms",
		Page:      "troubleshooting.md#corrupt-members-differ",
		OfCluster: true,
		Sentence:  "an alarm is raised, so writes are refused",
		Advice:    "See which alarm it is. Member 0 means that no majority has equal data",
		Command:   "{ctl} alarm list",
		found:     hasOtherAlarm,
		refine:    refineOtherAlarm,
	}, {
		Key: "quota", Severity: Warning, Alert: "DolmenQuotaSoonFull", Page: "limits.md#space", OfCluster: true,
		Sentence: "more than 85% of the quota is used",
		Advice:   "Delete keys and compact, or raise --quota-backend-bytes on all members",
		found: func(c *Cluster, m *Member) bool {
			return m.isNearQuota(m.quotaBytes()) && len(c.alarms) == 0 // each alarm is reported by a problem above
		},
		refine: func(c *Cluster, m *Member, p *Problem) {
			c.adviseOnHistory(m, p)
			c.adviseOnGrowth(m, p)
		},
	}, historyProblem()}
}
