package writer

import (
	"context"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// shorteningInterval is how often the writer reads the notes again while a shorter retention period
// waits, because "backup prune" can end the wait.
const shorteningInterval = 30 * time.Second

// retention is what the writing member has last found out about the cluster's retention period. It
// is zero while another member writes.
type retention struct {
	target  archive.Target
	cluster string
	wanted  time.Duration // the archive has a note of it

	shortening *protocol.Shortening // nil if wanted counts
	readAt     time.Time
}

// wantedKeep returns the longest retention period among the members.
func (a *Archiver) wantedKeep() time.Duration {
	keep := a.settings.Keep
	for _, other := range a.OtherKeeps() {
		keep = archive.LongerKeep(keep, other)
	}
	return keep
}

// noteKeep records a new retention period of the members in the archive, which begins the delay of
// a shorter one. A failure needs no report: the longer period stays, and the next round tries
// again.
func (a *Archiver) noteKeep(ctx context.Context, now time.Time) {
	if a.timeline == nil || a.Clock.IsDisputed() {
		return
	}
	last := a.retention
	next := retention{target: a.target, cluster: a.timeline.origin.Cluster, wanted: a.wantedKeep(), readAt: now}
	isNoted := last.target == next.target && last.cluster == next.cluster && last.wanted == next.wanted
	if isNoted && (last.shortening == nil || now.Sub(last.readAt).Abs() < shorteningInterval) {
		return
	}

	notes, err := archive.ReadKeepNotes(ctx, a.target, next.cluster)
	if err != nil {
		return
	}

	// A restored copy of the cluster may write notes too. Answering each of them would never end.
	if n := len(notes); !isNoted && (n == 0 || notes[n-1].Keep != next.wanted) {
		note := archive.KeepNote{Cluster: next.cluster, Time: a.Clock.Time(now), Keep: next.wanted}
		if n > 0 && note.Time.Sub(notes[n-1].Time) < time.Millisecond { // the names must be in order
			note.Time = notes[n-1].Time.Add(time.Millisecond)
		}
		if createNote(ctx, a.target, note.Name(), "") != nil {
			return
		}
		notes = append(notes, note)
	}

	if _, until := notes.InForce(next.wanted, a.Clock.Time(now)); !until.IsZero() {
		next.shortening = &protocol.Shortening{KeepSeconds: next.wanted.Seconds(), At: until.UTC()}
		if last.shortening == nil {
			a.Logger.Warn("--backup-keep has become shorter, which takes effect after a week",
				zap.Duration("keep", next.wanted), zap.Time("at", until))
		}
	}
	a.retention = next
}
