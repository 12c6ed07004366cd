package protocol

import "time"

// Paths of the continuous backup on client URLs. They are for administrators only.
const (
	// BackupStatusPath answers GET with a BackupStatus.
	BackupStatusPath = "/backup/status"
	// BackupNowPath answers POST with the position of a full snapshot, as soon as the snapshot is
	// archived. The upload continues if the client leaves before.
	BackupNowPath = "/backup/now"
	// RangesParameter makes BackupStatusPath list the archive, for BackupStatus.Listing.
	RangesParameter = "ranges"
)

// BackupStatus describes the continuous backup as one member sees it. It is the response of
// BackupStatusPath.
type BackupStatus struct {
	// Enabled says that the member has a target.
	Enabled bool   `json:"enabled"`
	Target  string `json:"target,omitempty"` // without secrets

	// BesideData is true if the target is on the file system of this member's data, so that both
	// would be lost together.
	BesideData bool `json:"beside-data,omitempty"`

	// KeepWithoutUnit is the value of --backup-keep if it lacks a unit or is below an hour, so that
	// nothing expires.
	KeepWithoutUnit string `json:"keep-without-unit,omitempty"`

	// Shortening is set on the writer while a shorter retention period waits to take effect.
	Shortening *Shortening `json:"shortening,omitempty"`

	// Writer says that this member has archived the last entry that it knows of, and that its last
	// round of archiving has succeeded. It is normally true on one member of a cluster.
	Writer   bool   `json:"writer"`
	Timeline string `json:"line,omitempty"` // the ID of the timeline

	// Cluster is the ID of this cluster in the archive.
	Cluster string `json:"cluster,omitempty"`

	// Archived is the last archived entry that this member knows of, and LastFull its newest full
	// snapshot.
	Archived *ArchivePoint `json:"archived,omitempty"`
	LastFull *ArchivePoint `json:"last-full,omitempty"`

	// Oldest is the oldest state of the timeline that can be restored: its first full snapshot.
	// Gaps may follow it, and earlier timelines may have older states. It may have expired since
	// this member's last survey, a few seconds ago.
	Oldest *ArchivePoint `json:"oldest,omitempty"`

	// Listing is set only on request, and only if the member knows its cluster in the archive.
	Listing *ArchiveListing `json:"listing,omitempty"`

	// ClearText is Open if the archive has unencrypted states although this member encrypts. It is
	// empty if the member does not encrypt, or has not looked yet.
	ClearText Exposure `json:"clear-text,omitempty"`

	// UploadingFull says that the upload of a full snapshot is in progress.
	UploadingFull bool `json:"uploading-full"`

	// LagSeconds is how long the oldest change that cannot be restored from the archive has been
	// missing there. At a standby, that includes the changes that it may not have received.
	LagSeconds float64 `json:"lag-seconds"`

	// BacklogBytes is the size of the entries that this member keeps on its disk until they are
	// archived.
	BacklogBytes int64 `json:"backlog-bytes"`

	BackupCounters

	// LastGap is when this member last found a new gap in the archive, also before its start.
	LastGap time.Time `json:"last-gap,omitzero"`

	// Clock compares the clock of this member with the time of the archive.
	Clock *ClockStatus `json:"clock,omitempty"`

	// Waiting says why this member leaves writing to others for a while. It is nil if it has no
	// such reason.
	Waiting *BackupWait `json:"waiting,omitempty"`

	// TestRestore has the results of the members' test restores of the archive.
	TestRestore TestRestoreStatus `json:"drill"`

	// IsOutvoted says that the member writes no full snapshot, because most voters have other data.
	IsOutvoted bool `json:"outvoted,omitempty"`

	BackupErrors
}

// Shortening is a retention period that takes effect at a later time.
type Shortening struct {
	KeepSeconds float64   `json:"keep-seconds"`
	At          time.Time `json:"at"`
}

// AddSourceLag accounts for the changes that a standby has not received from its source. err says
// why it gets none, and may be nil.
func (s *BackupStatus) AddSourceLag(lag time.Duration, err error) {
	s.LagSeconds = max(s.LagSeconds, lag.Seconds())
	if err != nil && s.Error == "" {
		s.Error = err.Error()
	}
}

// BackupCounters are totals since the start of the member.
type BackupCounters struct {
	UploadedBytes int64 `json:"uploaded-bytes"`
	Gaps          int64 `json:"gaps"`
	Failures      int64 `json:"failures"`
}

// BackupErrors describes the current failures.
type BackupErrors struct {
	// Error says why nothing is archived.
	Error string `json:"error,omitempty"`

	// FullError says why the last full snapshot has failed, or that its upload stands still.
	// Changes may be archived nevertheless.
	FullError string `json:"full-error,omitempty"`
}

// ClockStatus compares the clock of a member with the time of the archive, on which most clocks
// agree.
type ClockStatus struct {
	AheadSeconds float64 `json:"ahead-seconds"`

	// Disputed says that no majority of clocks agrees. Then the times in the archive may be wrong,
	// and nothing expires.
	Disputed bool `json:"disputed"`
}

// BackupWait is a time for which a member leaves the archive to others.
type BackupWait struct {
	Until  time.Time `json:"until,omitzero"` // zero if only a change of settings ends the wait
	Reason string    `json:"reason"`
}

// ArchivePoint is a position in the archive.
type ArchivePoint struct {
	Index    uint64    `json:"index"`
	Revision int64     `json:"revision,omitempty"`
	Time     time.Time `json:"time"`
}

// ArchiveListing has what "dolmen backup list" shows of one cluster.
type ArchiveListing struct {
	Ranges []ArchiveRange `json:"ranges"` // of all its timelines, oldest first
	// IsOutline is true if the archive was too large to list in time. A range may then hide a gap.
	IsOutline bool   `json:"outline,omitempty"`
	Error     string `json:"error,omitempty"` // why there are no ranges
}

// ArchiveRange is a part of a timeline in which every state can be restored.
type ArchiveRange struct {
	From ArchivePoint `json:"from"`
	To   ArchivePoint `json:"to"`
	// FollowsGap is true if states since the previous range cannot be restored.
	FollowsGap bool `json:"follows-gap,omitempty"`
}

// TakenFull is a full snapshot in the archive. It is the response of BackupNowPath.
type TakenFull struct {
	Timeline string `json:"line"`
	ArchivePoint
	Object string `json:"object"`
}

// TestRestoreStatus describes the test restores in a cluster, as one member knows them.
type TestRestoreStatus struct {
	TestRestoreResult

	// Running says that this member restores the archive at present.
	Running bool `json:"running"`

	// Skipped says why no test restore takes place although one is due. It is empty if there is no
	// obstacle.
	Skipped string `json:"skipped,omitempty"`
}

// TestRestoreResult is the result of the newest test restore in a cluster.
type TestRestoreResult struct {
	// Target is the URL of the archive, without secrets.
	Target string `json:"target,omitempty"`

	// Ended is zero if there was no test restore.
	Ended time.Time `json:"ended,omitzero"`

	// Failure says why the archive could not be restored, or how it differed. It is empty after a
	// success.
	Failure string `json:"failure,omitempty"`

	// Verified is the newest state that was restored and compared, nil if there is none.
	Verified *TestRestoreState `json:"verified,omitempty"`
}

// TestRestoreState is a state that a test restore has restored.
type TestRestoreState struct {
	At       time.Time `json:"at"` // when it was restored
	Revision int64     `json:"revision"`
	Time     time.Time `json:"time"` // of the revision
}

const (
	// TestRestoreVariable is set in the environment of the command "backup verify" that a test
	// restore runs. It is no flag, because an older program, which may have replaced this one,
	// would refuse it.
	TestRestoreVariable = "DOLMEN_IN_DRILL"

	// TestRestoreUnavailable is the exit status of that command if the target is not available. It
	// is EX_TEMPFAIL of sysexits.h. Without TestRestoreVariable, the status is 1 as for any
	// failure.
	TestRestoreUnavailable = 75
)
