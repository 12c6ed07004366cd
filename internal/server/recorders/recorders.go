// Package recorders notices that a member has lost the settings of its backup or its audit log.
//
// The data directory records what the member has had. Only the operator's word takes an entry out
// of that record. Until then the member runs, but `dolmen status` fails and an alert fires.
package recorders

import (
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/backup/writer"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
)

// Lost says which recorders have ended without the operator's word.
type Lost struct {
	Backup, Audit bool

	// AuditRules is true if the level has been "none" all along, and so confirms nothing.
	AuditRules bool
}

// Describe returns a sentence for each lost recorder, with the ways out.
func (l Lost) Describe() (sentences []string) {
	if l.Backup {
		sentences = append(sentences, "the member has had a backup, but lacks --backup-to now; "+
			"set it again, or confirm with --no-backup")
	}
	if l.Audit {
		sentences = append(sentences, "the member has had an audit log, but lacks its --audit-* settings now; "+
			"set them again, or confirm with --audit-level=none or --audit-log=stdout")
	}
	if l.AuditRules {
		sentences = append(sentences, "the member has had --audit-rules, but lacks them now; "+
			"set them again, or confirm with --removed-settings=audit-rules")
	}
	return sentences
}

// compare returns the record that follows had if a member runs with cfg, and what that loses.
func compare(had datadir.Recorders, cfg *config.Config) (next datadir.Recorders, lost Lost) {
	follow := func(had, has, isWaived bool, isLost *bool) bool {
		if had && !has && !isWaived {
			*isLost = true
			return true
		}
		return has
	}

	// A level or a file can be lost while other settings keep some log going.
	a := &cfg.Audit
	isTurnedOff := a.IsLevelGiven && !a.IsOn()
	next = datadir.Recorders{
		Backup:     follow(had.Backup, cfg.Backup.To != "", cfg.NoBackup, &lost.Backup),
		Audit:      follow(had.Audit, a.IsOn(), a.IsLevelGiven, &lost.Audit),
		AuditLevel: follow(had.AuditLevel, a.Level != config.AuditNone, a.IsLevelGiven, &lost.Audit),
		AuditFile: follow(had.AuditFile, a.IsOn() && a.Path != config.AuditStdout, a.IsPathGiven || isTurnedOff,
			&lost.Audit),
		AuditRules: follow(had.AuditRules, a.IsOn() && a.IsLevelGiven && a.Level == config.AuditNone,
			a.IsOn() || cfg.IsRemoved("audit-rules"), &lost.AuditRules),
	}
	return next, lost
}

// FindLost returns what a start with cfg would lose. It only reads.
func FindLost(cfg *config.Config) Lost {
	_, lost := compare(readRecord(files.OS(), cfg.DataDir), cfg)
	return lost
}

// readRecord returns what the member has had. Releases up to 1.5 have recorded no backup, but have
// left its files.
func readRecord(fsys files.System, dataDir string) datadir.Recorders {
	record, _ := datadir.ReadTLSRecord(fsys, datadir.MemberDir(dataDir)) // start.CheckPast judges the error
	record.Backup = record.Backup || writer.HasSpoolFiles(fsys, datadir.BackupDir(dataDir))
	return record.Recorders
}

// Tracker keeps the record of a running member.
type Tracker struct {
	lg   *zap.Logger
	fsys files.System
	dir  string

	// had is the record, also if it could not be written. Only Update uses it.
	had  datadir.Recorders
	lost atomic.Pointer[Lost]

	longerUntil atomic.Int64 // as in had
}

// NewTracker returns the tracker of a member that starts with cfg.
func NewTracker(cfg *config.Config, fsys files.System, lg *zap.Logger) *Tracker {
	t := &Tracker{lg: lg, fsys: fsys, dir: datadir.MemberDir(cfg.DataDir), had: readRecord(fsys, cfg.DataDir)}
	t.Update(cfg)
	return t
}

// Update follows new settings. Calls must not overlap. A failure to write the record is only
// logged, because a member on a full disk must start.
func (t *Tracker) Update(cfg *config.Config) {
	next, lost := compare(t.had, cfg)
	followRetention(&next, t.had, &cfg.Audit, time.Now())
	t.had = next
	t.longerUntil.Store(next.LongerUntil)
	t.lost.Store(&lost)
	for _, sentence := range lost.Describe() {
		t.lg.Warn(sentence)
	}

	record, err := datadir.ReadTLSRecord(t.fsys, t.dir)
	if err == nil && record.Recorders != next {
		record.Recorders = next
		err = record.Write(t.fsys, t.dir)
	}
	if err != nil {
		t.lg.Warn("a later start will not know whether this member has had a backup or an audit log", zap.Error(err))
	}
}

// Record returns what the member has had. It must not overlap with Update.
func (t *Tracker) Record() datadir.Recorders { return t.had }

// Collectors returns the metrics that `dolmen status` and the alerts read.
func (t *Tracker) Collectors() []prometheus.Collector {
	gauge := func(name, help string, isSet func(*Lost) bool) prometheus.Collector {
		return prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help}, func() float64 {
			if isSet(t.lost.Load()) {
				return 1
			}
			return 0
		})
	}
	return []prometheus.Collector{
		gauge("dolmen_backup_ended", "1 if the member has had a backup, and now has neither --backup-to nor --no-backup.",
			func(l *Lost) bool { return l.Backup }),
		gauge("dolmen_audit_ended", "1 if the member has had an audit log, and has lost the settings for it.",
			func(l *Lost) bool { return l.Audit || l.AuditRules }),
		gauge("dolmen_audit_keep_shortening",
			"1 during the week for which the audit log still keeps its old files by earlier, longer settings.",
			func(*Lost) bool { return time.Now().Unix() < t.longerUntil.Load() }),
	}
}
