package diagnosis

import "slices"

// backupProblems returns the problems with the continuous backup.
func backupProblems() []Problem {
	all := []Problem{{
		Key: "no-backup", Severity: Note, Page: backupPage, OfCluster: true,
		Sentence: "the cluster has no continuous backup",
		Advice:   "Set --backup-to on all members. Until then, save snapshots",
		Command:  "{ctl} snapshot save backup-" + timestamp + ".db",
		found: func(c *Cluster, m *Member) bool {
			// m reports that its backup is off, and no member reports that its backup is on. For
			// members of etcd the metric is NaN, not 0, so a pure etcd cluster is not reported.
			return m.Metrics.Value("dolmen_backup_enabled") == 0 &&
				!slices.ContainsFunc(c.withoutReplicas(), func(other *Member) bool {
					return other.Metrics.Value("dolmen_backup_enabled") > 0
				})
		},
		follows: []condition{ofCluster((*Cluster).hasEndedBackup)},
	}, {
		Key: "backup-ended", Severity: Warning, Alert: "DolmenBackupEnded", Page: "runbook.md#dolmenbackupended",
		Sentence: "{member} has had a backup, but has no --backup-to any more",
		Advice:   "Set --backup-to again. If the backup is meant to end, set --no-backup instead",
		found:    isAbove(backupEndedMetric, 0),
	}, {
		Key: "backup-lags", Severity: Warning, Alert: "DolmenBackupLags", Page: "runbook.md#dolmenbackuplags",
		Sentence: "{member} is more than a minute behind in writing changes to the backup",
		Advice:   "See why",
		Command:  showBackup,
		found:    func(_ *Cluster, m *Member) bool { return m.BackupLag > 60 },
	}, {
		Key: "backup-fails", Severity: Warning, Alert: "DolmenBackupFails", Page: "runbook.md#dolmenbackupfails",
		Sentence: "{member} cannot write the backup",
		Advice: "Often the target is full or not mounted, refuses the credentials, " +
			"or is behind a proxy that refuses large files. See why",
		Command: showBackup,
		found: func(c *Cluster, m *Member) bool { // a silent source and wrong data are problems of their own
			return isAbove("dolmen_backup_failing", 0)(c, m) && !lacksSource(m.Site()) && !m.hasOtherData()
		},
		follows: []condition{hasLostFiles},
	}, {
		// It is only a note, because another program may copy the archive to a safe place.
		Key: "backup-beside-data", Severity: Note, Page: "backup.md#a-directory",
		Sentence: "the backup target of {member} is on the same file system as its data",
		Advice: "One failed disk loses both. If the target should be on a share, mount that. " +
			"Otherwise set --backup-to to a share or a bucket",
		found: isAbove("dolmen_backup_beside_data", 0),
	}, {
		Key: "backup-keep-unit", Severity: Note, Page: backupPage,
		Sentence: "--backup-keep of {member} has no unit or is below an hour, so nothing is removed from the backup",
		Advice:   "Give days, as in 30d, or 0 to keep all",
		found:    isAbove("dolmen_backup_keep_without_unit", 0),
	}, {
		Key: "backup-keep-shortens", Severity: Note, Page: "backup.md#retention",
		Sentence: "--backup-keep has become shorter, and {member} will remove older states a week after the change",
		Advice: "If that is a mistake, set the longer period again. To remove the states now, run " +
			"dolmen backup prune. See when the period takes effect",
		Command: showBackup,
		found:   isAbove("dolmen_backup_keep_shortening", 0),
	}, {
		Key: "backup-gap", Severity: Warning, Alert: "DolmenBackupGap", Page: "runbook.md#dolmenbackupgap",
		Sentence: "the backup has a gap, so some points in time cannot be restored",
		Advice: "The backup was off, more changes waited than --backup-backlog or the disk allows, " +
			"a member's disk lost them, or objects were removed. " +
			"You cannot restore to a time between the start of the gap and the next full snapshot",
	}, {
		Key:       "backup-unsound",
		Severity:  Critical,
		Alert:     "DolmenBackupUnsound",
		Page:      "backup.md#test-restores",
		OfCluster: true,
		Sentence:  "a test restore of the backup has failed",
		Advice:    "Write a new full snapshot. Then find out what changed the files",
		Command:   "dolmen backup now --endpoints={url}{flags}{user}",
		found:     isAbove("dolmen_backup_drill_failed", 0),
	}, {
		Key: "backup-unverified", Severity: Warning, Alert: "DolmenBackupNotVerified", Page: "backup.md#test-restores",
		Sentence: "{member} cannot test whether the backup can be restored",
		Advice:   "See why. If no member can, run dolmen backup verify elsewhere and set --backup-verify-every=0",
		Command:  showBackup,
	}}

	for i := range all {
		all[i].exempt = (*Member).IsReplica // it takes no part in the backup
	}
	return all
}

const backupEndedMetric = "dolmen_backup_ended"

// hasEndedBackup reports whether a member has lost the setting of its backup.
func (c *Cluster) hasEndedBackup() bool {
	hasEnded := func(m *Member) bool { return m.Metrics.Value(backupEndedMetric) > 0 }
	return slices.ContainsFunc(c.withoutReplicas(), hasEnded)
}
