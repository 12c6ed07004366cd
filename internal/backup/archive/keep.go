package archive

import (
	"context"
	"math"
	"slices"
	"strings"
	"time"
)

// KeepNote says that the members of a cluster have had a retention period since a time. It is an
// object without content. The archive has these notes, so that a lost or mistyped setting shortens
// nothing at once, even after a restore.
type KeepNote struct {
	Cluster string
	Time    time.Time
	Keep    time.Duration // 0 keeps everything
}

// ShorteningDelay is how long a retention period still counts after a shorter one has replaced it.
const ShorteningDelay = 7 * 24 * time.Hour

const keepDir = "keep"

// Name returns the name of the object.
func (n KeepNote) Name() string {
	return timelineDir(n.Cluster) + keepDir + "/" + joinNumbers(milliseconds(n.Time), uint64(n.Keep))
}

// ReadKeepNotes returns the notes of a cluster, oldest first.
func ReadKeepNotes(ctx context.Context, t Target, cluster string) (KeepNotes, error) {
	dir := timelineDir(cluster) + keepDir + "/"
	return retryUnsorted(func() (notes KeepNotes, err error) {
		err = t.List(ctx, dir, "", func(o Object) error {
			var n [2]uint64
			if splitName(strings.TrimPrefix(o.Name, dir), "", n[:]) && n[0] <= maxTime && n[1] <= math.MaxInt64 {
				notes = append(notes, KeepNote{cluster, time.UnixMilli(int64(n[0])).UTC(), time.Duration(n[1])})
			}
			return nil
		})
		return notes, err
	})
}

// KeepNotes are the notes of one cluster, oldest first.
type KeepNotes []KeepNote

// LongerKeep returns the longer of two retention periods.
func LongerKeep(a, b time.Duration) time.Duration {
	if a == 0 || b == 0 {
		return 0
	}
	return max(a, b)
}

// InForce returns the retention period that counts at a time, if the members want the period
// wanted. until is when wanted takes effect. It is zero if wanted counts already, or if no note has
// replaced the longer period yet.
func (notes KeepNotes) InForce(wanted time.Duration, now time.Time) (keep time.Duration, until time.Time) {
	keep = wanted
	for i, n := range notes {
		if LongerKeep(n.Keep, wanted) == wanted {
			continue
		}
		if i == len(notes)-1 {
			return LongerKeep(keep, n.Keep), time.Time{}
		}
		if end := notes[i+1].Time.Add(ShorteningDelay); now.Before(end) {
			keep, until = LongerKeep(keep, n.Keep), end
		}
	}
	return keep, until
}

// Delaying returns the notes that keep a retention period from taking effect, although the members
// no longer have the periods of these notes.
func (notes KeepNotes) Delaying(keep time.Duration) KeepNotes {
	replaced := slices.Clone(notes[:max(len(notes)-1, 0)])
	return slices.DeleteFunc(replaced, func(n KeepNote) bool { return LongerKeep(n.Keep, keep) == keep })
}
