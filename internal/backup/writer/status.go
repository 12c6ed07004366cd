package writer

import (
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/storage"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

func newPoint(p archive.Position) *protocol.ArchivePoint {
	return &protocol.ArchivePoint{Index: p.Index, Revision: p.Revision, Time: p.Time.UTC()}
}

// DescribeFull returns the response of protocol.BackupNowPath for a full snapshot.
func DescribeFull(f archive.Full) protocol.TakenFull {
	return protocol.TakenFull{Timeline: f.Timeline, ArchivePoint: *newPoint(f.Position), Object: f.Name()}
}

// statusBoard has the status, which the archiver's goroutines update and any goroutine may read.
type statusBoard struct {
	// mu guards all fields. Only rounds write missingSince, so they may read it without mu.
	mu               sync.Mutex
	current          protocol.BackupStatus
	lastSegment      string    // the name of the newest segment that this member has seen
	testRestorePoint string    // the point ID of the state for a test restore, see Replayable
	missingSince     time.Time // when the oldest change that cannot be restored was applied, zero if there is none
	lacksEntries     bool      // see MemberReport
	failing          bool      // the last round has failed, and this was logged
}

// change calls f, which may change the status, with the lock held.
func (b *statusBoard) change(f func(*protocol.BackupStatus)) {
	b.mu.Lock()
	defer b.mu.Unlock()
	f(&b.current)
}

func (b *statusBoard) addFailure() { b.change(func(s *protocol.BackupStatus) { s.Failures++ }) }
func (b *statusBoard) addUpload(size int64) {
	b.change(func(s *protocol.BackupStatus) { s.UploadedBytes += size })
}

// recordGap counts a gap in the archive, and notes its time.
func (a *Archiver) recordGap() {
	a.known.LastGap = a.survey.at.UTC()
	a.status.change(func(s *protocol.BackupStatus) { s.Gaps++ })
}

// recordMissing records since when changes are missing in the archive. since is when the oldest
// change that is not archived was applied, zero if there is none.
//
// Archived segments without a full snapshot before them cannot be restored, so their changes count
// as missing too. Until there is a full snapshot, the recorded time therefore stays the same.
func (a *Archiver) recordMissing(since, now time.Time) {
	if a.timeline != nil && lacksBase(a.timeline.gaplessFrom, a.timeline.full) {
		before := a.status.missingSince // without the lock, because no other goroutine changes it
		if !before.IsZero() {
			since = before
		} else if since.IsZero() {
			since = now
		}
	}
	a.status.change(func(*protocol.BackupStatus) { a.status.missingSince = since })
}

// recordCaughtUp records that no change waits to be archived. recordMissing describes why changes
// may still count as missing.
func (a *Archiver) recordCaughtUp(now time.Time) { a.recordMissing(time.Time{}, now) }

// setFull records the result of an upload of a full snapshot.
func (b *statusBoard) setFull(r fullResult) {
	b.change(func(s *protocol.BackupStatus) {
		if r.err != nil {
			s.Failures++
			return
		}
		s.LastFull = newPoint(r.full.Position)
	})
}

// updateStatus copies the archiver's present state into the status after a round of archiving. err
// is the error of the round, nil if it succeeded. updateStatus logs when rounds begin to fail and
// when they succeed again.
func (a *Archiver) updateStatus(err error) {
	a.status.change(func(s *protocol.BackupStatus) {
		s.BackupErrors = protocol.BackupErrors{} // the errors that persist are set again below and in reportError
		s.Waiting, s.LastGap = a.duty.waiting, a.known.LastGap
		s.Writer, s.Shortening = a.wroteLast() && err == nil, a.retention.shortening
		s.UploadingFull, s.ClearText = a.fulls.job != nil, a.survey.clearText
		a.status.lastSegment, a.status.lacksEntries = a.known.Last, !a.duty.lacksEntries.since.IsZero()
		a.status.testRestorePoint = "" // no test restore is possible, unless a point is set below

		if a.timeline != nil { // the archive has a timeline that this member's log continues
			s.Cluster, s.Timeline = a.timeline.origin.Cluster, a.timeline.end.Timeline
			s.Archived = newPoint(a.timeline.end.Position)
			s.Oldest = nil
			if a.timeline.full != nil {
				s.LastFull, s.Oldest = newPoint(a.timeline.full.Position), newPoint(a.oldestFull().Position)
			}

			// A test restore loads an older full snapshot and replays up to the last
			// archived entry. On the way it compares its data with a.timeline.full, the newest full
			// snapshot. So both snapshots must exist (isReplayable), and the archived entries must
			// reach the newest one.
			if a.timeline.isReplayable && a.timeline.full.Index <= a.timeline.end.Index {
				a.status.testRestorePoint = a.timeline.point().String()
			}
		}

		if err != nil {
			s.Failures++
		}
		if job := a.fulls.job; job != nil && job.stall != nil {
			s.FullError = job.stall.Error()
		} else if a.fulls.err != nil {
			s.FullError = a.fulls.err.Error()
		}
	})
	a.reportError(err)
}

// reportError records err in the status as the reason why nothing is archived. It logs a warning
// for the first of several errors in a row. A nil err ends such a series, which is logged too. It
// does not clear BackupStatus.Error; updateStatus does that.
func (a *Archiver) reportError(err error) {
	var wasFailing bool
	a.status.change(func(s *protocol.BackupStatus) {
		if err != nil {
			s.Error = err.Error()
		}
		wasFailing, a.status.failing = a.status.failing, err != nil
	})

	switch {
	case err != nil && !wasFailing:
		a.Logger.Warn("the backup is stalled; retrying until it succeeds", zap.Error(err))
	case err == nil && wasFailing:
		a.Logger.Info("the backup has resumed")
	}
}

// reportKeep records whether --backup-keep is ignored, and warns when that begins.
func (a *Archiver) reportKeep() {
	number := a.Settings().KeepWithoutUnit
	var before string
	a.status.change(func(s *protocol.BackupStatus) { before, s.KeepWithoutUnit = s.KeepWithoutUnit, number })
	if number != "" && number != before {
		a.Logger.Warn("--backup-keep has no unit or is below an hour, so nothing is removed from the backup; "+
			"give days, as in 30d",
			zap.String("backup-keep", number))
	}
}

// reportSilence reports a target that does not answer, while the call is still in flight.
func (a *Archiver) reportSilence() { a.reportError(storage.ErrSilent) }

// Status returns the status that the archiver has last recorded. It adds the present backlog, and
// the lag and the clock's offset at the time now. Any goroutine may call it.
func (a *Archiver) Status(now time.Time) protocol.BackupStatus {
	backlog := a.Spool.Extent().Bytes

	a.status.mu.Lock()
	defer a.status.mu.Unlock()
	s := a.status.current
	s.Enabled, s.BacklogBytes = true, backlog
	if a.Clock.IsKnown() {
		s.Clock = &protocol.ClockStatus{AheadSeconds: a.Clock.Ahead(now).Seconds(), Disputed: a.Clock.IsDisputed()}
	}
	if !a.status.missingSince.IsZero() {
		s.LagSeconds = max(now.Sub(a.status.missingSince).Seconds(), 0)
	}
	return s
}

// Report returns this member's report to the others, without its test restore.
func (a *Archiver) Report() MemberReport {
	a.status.mu.Lock()
	defer a.status.mu.Unlock()
	return MemberReport{
		Target: a.status.current.Target, Newest: a.status.lastSegment, LacksEntries: a.status.lacksEntries,
	}
}

// Replayable returns the input of a test restore: the URL of the target without secrets, and the
// point ID of the last archived entry. The ID is empty while fewer than two full snapshots precede
// this entry, because a test restore replays from one to the other.
func (a *Archiver) Replayable() (target, point string) {
	a.status.mu.Lock()
	defer a.status.mu.Unlock()
	return a.status.current.Target, a.status.testRestorePoint
}

// NewMetrics returns the metrics of the backup. Each of them calls status when it is read.
func NewMetrics(status func() protocol.BackupStatus) []prometheus.Collector {
	read := func(value func(*protocol.BackupStatus) float64) func() float64 {
		return func() float64 { s := status(); return value(&s) }
	}
	gauge := func(name, help string, value func(*protocol.BackupStatus) float64) prometheus.Collector {
		return prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: "dolmen_backup_" + name, Help: help}, read(value))
	}
	counter := func(name, help string, value func(*protocol.BackupStatus) int64) prometheus.Collector {
		return prometheus.NewCounterFunc(prometheus.CounterOpts{Name: "dolmen_backup_" + name, Help: help},
			read(func(s *protocol.BackupStatus) float64 { return float64(value(s)) }))
	}

	flag := func(on bool) float64 {
		if on {
			return 1
		}
		return 0
	}

	return []prometheus.Collector{
		gauge("enabled", "Whether this member has a target for its backup (--backup-to).",
			func(s *protocol.BackupStatus) float64 { return flag(s.Enabled) }),
		// The newest part of the backup is the last archived entry, see BackupStatus.Writer.
		gauge("writer",
			"1 if this member uploaded the backup's newest changes, and the member's last upload attempt "+
				"succeeded. Normally 1 on one member of the cluster.",
			func(s *protocol.BackupStatus) float64 { return flag(s.Writer) }),
		gauge("failing",
			"1 if this member fails to write changes to the backup, or if its last full snapshot failed or is "+
				"stalled. /backup/status says why.",
			func(s *protocol.BackupStatus) float64 { return flag(s.BackupErrors != protocol.BackupErrors{}) }),
		gauge("outvoted",
			"1 if this member's data differs from that of most voters. The member then writes no full snapshots "+
				"to the backup.",
			func(s *protocol.BackupStatus) float64 { return flag(s.IsOutvoted) }),
		gauge("beside_data", "Whether the target of the backup is on the same file system as this member's data.",
			func(s *protocol.BackupStatus) float64 { return flag(s.BesideData) }),
		gauge("keep_without_unit",
			"1 if this member's --backup-keep lacks a time unit, as in 30 instead of 30d, or is below an hour. "+
				"The members then delete nothing from the backup.",
			func(s *protocol.BackupStatus) float64 { return flag(s.KeepWithoutUnit != "") }),
		gauge("keep_shortening",
			"1 on the member that writes the backup, during the week before a shorter --backup-keep takes effect.",
			func(s *protocol.BackupStatus) float64 { return flag(s.Shortening != nil) }),
		gauge("lag_seconds", "Age of the oldest change that is not in the backup yet.",
			func(s *protocol.BackupStatus) float64 { return s.LagSeconds }),
		gauge("backlog_bytes", "Size of this member's files that hold changes that the backup lacks.",
			func(s *protocol.BackupStatus) float64 {
				return float64(s.BacklogBytes)
			}),
		gauge("last_full_timestamp_seconds",
			"Unix time of the newest full snapshot in the backup, 0 if none is known.",
			func(s *protocol.BackupStatus) float64 {
				if s.LastFull == nil {
					return 0
				}
				return float64(s.LastFull.Time.Unix())
			}),
		gauge("last_verified_timestamp_seconds",
			"Unix time of the last test restore whose restored data matched the members' data, 0 if there was none.",
			func(s *protocol.BackupStatus) float64 {
				if s.TestRestore.Verified == nil {
					return 0
				}
				return float64(s.TestRestore.Verified.At.Unix())
			}),
		gauge("drill_failed",
			"1 if the last test restore of the backup failed, or if its result differed from the members' data.",
			func(s *protocol.BackupStatus) float64 { return flag(s.TestRestore.Failure != "") }),
		gauge("drill_skipped", "Whether a test restore is due but cannot run. /backup/status says why.",
			func(s *protocol.BackupStatus) float64 { return flag(s.TestRestore.Skipped != "") }),
		counter("uploaded_bytes_total", "Bytes written to the backup.", func(s *protocol.BackupStatus) int64 {
			return s.UploadedBytes
		}),
		counter("gaps_total", "Gaps in the backup, where entries are missing.", func(s *protocol.BackupStatus) int64 {
			return s.Gaps
		}),
		counter("failures_total", "Failed attempts to write the backup.", func(s *protocol.BackupStatus) int64 {
			return s.Failures
		}),
	}
}
