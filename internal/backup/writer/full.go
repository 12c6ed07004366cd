package writer

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/storage"
)

// Snapshot is all data of a member at one position, as the file that `etcdctl snapshot save`
// writes.
type Snapshot struct {
	io.ReadCloser
	Index, Term         uint64
	Revision, Compacted int64
}

// fullJob is the upload of a full snapshot, which runs in its own goroutine while rounds continue.
type fullJob struct {
	done    chan fullResult // gets one value
	cancel  context.CancelFunc
	waiting []chan<- fullResult // the calls of TakeFull that get the result
	size    int64               // the value of progress.Size when the upload began

	target *storage.BoundedTarget
	stall  error // not nil while the upload stands still
}

// fullResult is the result of an upload of a full snapshot.
type fullResult struct {
	full archive.Full
	err  error
}

// fullSnapshots has the state of the archiver's full snapshots. Only one is uploaded at a time. The
// goroutine of Archiver.Run owns it. Other goroutines only send to orders and set hasRemoved.
type fullSnapshots struct {
	orders  chan chan<- fullResult // passes the calls of TakeFull to Run
	waiting []chan<- fullResult    // the calls of TakeFull for which no upload has begun yet

	job *fullJob // the upload in progress, nil if there is none

	// hasEnded is true during the step that collects a successful upload. See reachFull.
	hasEnded bool

	// running counts the goroutines of uploads. One may outlive its job, because it does more work
	// after it has sent the result, and because dropFull does not wait for it.
	running sync.WaitGroup
	// hasRemoved is true from a removal of expired objects until the next survey begins.
	hasRemoved atomic.Bool

	retryAt time.Time // after a failure, when the next upload may begin
	err     error     // the error of the last upload, nil if it succeeded
	roomAt  time.Time // when makeRoom last removed objects
}

// answerAll sends a result to calls of TakeFull. It never blocks, because each channel has room for
// one value.
func answerAll(waiting []chan<- fullResult, r fullResult) {
	for _, w := range waiting {
		w <- r
	}
}

var (
	errMoved = errors.New("the backup target has changed meanwhile")
	errEnded = errors.New("this member has ended its backup: it is stopping, or has no backup target")
)

// fullPause is how long to wait after a full snapshot has failed. Each attempt reads all data.
const fullPause = time.Minute

// startFull begins to upload a full snapshot if one is due, this member has a timeline to write,
// and no other upload is in progress. The upload runs in a goroutine, and finishFull takes its
// result in a later step.
//
// That goroutine also removes expired objects, and archives a checksum of the data after a
// successful upload. Errors of these two tasks are only logged and counted.
func (a *Archiver) startFull(ctx context.Context, now time.Time) {
	// After a failed upload, the next one waits until retryAt, unless an administrator requests it.
	isRequested := len(a.fulls.waiting) > 0
	mustPause := now.Before(a.fulls.retryAt) && !isRequested
	if a.timeline == nil || a.fulls.job != nil || mustPause || a.hasOtherLineage() {
		return
	}

	a.measureReplay() // updates a.known.Size, the bytes of entries that a restore must replay
	reason := decideFull(a.timeline.gaplessFrom, a.timeline.end.Position, a.timeline.full, a.known.Size,
		a.settings.FullEvery, a.Clock.Time(now))

	switch {
	case isRequested:
		reason = dueOnRequest
	case a.needsRenewal() && a.timeline.end.Index > a.known.RenewAfter:
		// The encryption keys have changed, and objects up to the index RenewAfter may use the old
		// ones. A restore with only the new keys needs a full snapshot above that index, so the
		// upload is due once the timeline has passed it.
		reason = dueByKeys
	case reason == notDue && a.doubtsFull():
		reason = dueByDoubt
	case reason == notDue && a.fulls.err != nil:
		// The status reports the failure until an upload succeeds, which could take hours.
		reason = dueAsRetry
	}
	if reason == notDue {
		return
	}

	a.Logger.Info("uploading a full snapshot to the backup", zap.Stringer("target", a.target),
		zap.String("reason", string(reason)))
	ctx, cancel := context.WithCancel(ctx)
	job := &fullJob{
		done: make(chan fullResult, 1), cancel: cancel, waiting: a.fulls.waiting, size: a.known.Size, target: a.uploads,
	}
	a.fulls.job, a.fulls.waiting = job, nil

	// Expired objects are usually removed before the upload. For an urgent snapshot they are
	// removed afterwards, even if the upload has failed. A snapshot is urgent if an administrator
	// waits for it, or if the newest segments cannot be restored without it.
	u := a.newUploader(a.uploads, a.timeline, now)
	isUrgent := reason == dueOnRequest || reason == dueAsBase
	a.fulls.running.Go(func() {
		defer cancel()
		if !isUrgent {
			u.logFailure(ctx, u.removeExpired) // the upload may need the room
		}

		var r fullResult
		r.err = u.recoverPanic(func() (err error) { r.full, err = u.uploadFull(ctx); return err })

		// Send the result first, so that TakeFull does not wait for the remaining work.
		job.done <- r
		if r.err == nil {
			u.logFailure(ctx, u.uploadCheck)
		}
		if isUrgent {
			u.logFailure(ctx, u.removeExpired)
		}
	})
}

// roomInterval is how often expired objects are removed while the target takes no segments.
const roomInterval = 10 * time.Minute

// makeRoom removes expired objects when the target accepts no new ones, because it may be full.
// Usually expired objects are removed together with a full snapshot, but none is uploaded while
// segments fail.
func (a *Archiver) makeRoom(ctx context.Context, l *timeline, now time.Time) {
	// If the clock was set back, now is before roomAt, and the interval does not apply.
	isTooEarly := now.Sub(a.fulls.roomAt) < roomInterval && !now.Before(a.fulls.roomAt)
	if l == nil || isTooEarly {
		return
	}
	a.fulls.roomAt = now
	u := a.newUploader(a.target, l, now)
	u.logFailure(ctx, u.removeExpired)
}

// finishFull checks whether the upload of a full snapshot has ended. If so, it records the result.
// The caller must call answer at the end of its step, which passes the result to TakeFull.
func (a *Archiver) finishFull(now time.Time) (answer func()) {
	job := a.fulls.job
	if job == nil {
		return func() {}
	}

	var r fullResult
	select {
	case r = <-job.done:
	default:
		a.watchFull(job)
		return func() {} // the upload is still in progress
	}

	a.fulls.err = r.err
	if r.err != nil {
		a.fulls.retryAt = now.Add(fullPause)
		a.Logger.Warn("could not upload a full snapshot to the backup", zap.Error(r.err))
	} else if isSameTimeline := a.timeline != nil && a.timeline.end.Timeline == r.full.Timeline; isSameTimeline {
		// The member still writes the timeline for which it began the upload.
		a.adoptFull(&r.full, job.size)
		a.fulls.hasEnded = true

		// The snapshot has archived the changes up to its index, so the backup counts as up to
		// date. If newer changes are missing, the next round records that.
		a.recordCaughtUp(now)
	}

	a.status.setFull(r)
	a.fulls.job = nil
	return func() {
		a.fulls.hasEnded = false
		answerAll(job.waiting, r)
	}
}

// isBehindFull reports whether the snapshot that has just been uploaded has entries that the
// segments lack. Readers of the archive take these for a gap.
func (a *Archiver) isBehindFull() bool {
	return a.fulls.hasEnded && a.timeline != nil && a.timeline.full != nil &&
		a.timeline.full.Index > a.timeline.end.Index
}

// reachFull archives the entries before a new snapshot that writeSegments has left, because they
// change nothing, such as logins. A segment should end with a unique entry, so it appends one.
// Without a quorum, the gap stays until the next change.
func (a *Archiver) reachFull(ctx context.Context, now time.Time) error {
	if a.isBehindFull() && a.appendEntry(ctx) == nil {
		return a.writeSegments(ctx, now)
	}
	return nil
}

// watchFull records whether an upload in progress stands still. It logs and counts the beginning of
// such a stall, because the upload is given up only minutes later.
func (a *Archiver) watchFull(job *fullJob) {
	stall := job.target.CheckUpload()
	if stall != nil && job.stall == nil {
		a.status.addFailure()
		a.Logger.Warn("the upload of a full snapshot to the backup has stalled; it is retried unless it continues",
			zap.Error(stall))
	}
	job.stall = stall
}

// dropFull cancels the upload of a full snapshot, if there is one. The waiting calls of TakeFull
// get reason as their error.
func (a *Archiver) dropFull(reason error) {
	a.fulls.retryAt, a.fulls.err = time.Time{}, nil
	if a.fulls.job == nil {
		return
	}
	a.fulls.job.cancel()
	answerAll(a.fulls.job.waiting, fullResult{err: reason})
	a.fulls.job = nil
}

// adoptFull makes a snapshot that this member has uploaded the newest one of its timeline.
// coveredBytes is the value that known.Size had when the upload began.
func (a *Archiver) adoptFull(full *archive.Full, coveredBytes int64) {
	// If the timeline has an older full snapshot, a test restore can now replay from that one to
	// the new one.
	a.timeline.isReplayable = a.timeline.isReplayable || isNewerFull(full, a.timeline.full)
	a.timeline.full = full

	// known.Size is the size of the entries that a restore must replay. Deduct the entries that the
	// snapshot covers, unless measureReplay or an earlier upload has already done so.
	if isDeducted := a.known.Full == full.Index; !isDeducted {
		a.known.Full = full.Index
		// The snapshot of another member may have reset known.Size during the upload.
		a.known.Size = max(a.known.Size-coveredBytes, 0)
	}
}

// TakeFull uploads a full snapshot and returns when it is archived. The upload continues if ctx
// ends before. After Run has returned, TakeFull returns an error.
func (a *Archiver) TakeFull(ctx context.Context) (archive.Full, error) {
	// Run starts the upload. To request it, send Run a channel for the result.
	orders, answer := a.fulls.orders, make(chan fullResult, 1)
	for {
		select {
		case orders <- answer:
			orders = nil // a nil channel disables this case, so that the order is sent only once
		case r := <-answer:
			return r.full, r.err
		case <-a.ended:
			return archive.Full{}, errEnded
		case <-ctx.Done():
			return archive.Full{}, ctx.Err()
		}
	}
}

// uploader uploads a full snapshot and removes expired objects. It has copies of the archiver's
// state, because rounds change that state meanwhile. Of the embedded Archiver it may use only
// ArchiverConfig, status and fulls.hasRemoved.
type uploader struct {
	*Archiver

	target   archive.Target
	keep     time.Duration   // see wantedKeep
	cluster  string          // its ID in the archive
	end      archive.Segment // the newest segment of the timeline
	began    time.Time       // the time of Archiver.Clock when the uploader was created
	previous *archive.Full   // the newest full snapshot so far, nil if the timeline has none
	lineage  uint64          // see site.Record
}

func (a *Archiver) newUploader(target archive.Target, l *timeline, now time.Time) uploader {
	return uploader{
		Archiver: a,
		target:   target,
		keep:     a.wantedKeep(),
		cluster:  l.origin.Cluster,
		end:      l.end,
		began:    a.Clock.Time(now),
		previous: l.full,
		lineage:  l.site.Lineage,
	}
}

// recoverPanic calls f and returns its error. It also returns an error if f panics, because a fault
// in the backup must not end the member.
func (u *uploader) recoverPanic(f func() error) (err error) {
	defer func() {
		if p := recover(); p != nil {
			u.Logger.Error(
				"the upload of a full snapshot to the backup has panicked and will be retried; report this with its stack",
				zap.Any("panic", p), zap.Stack("stack"))
			err = fmt.Errorf("panic: %v", p)
		}
	}()
	return f()
}

// uploadFull uploads a full snapshot of the member's data, and returns its description. After an
// error, the description may be incomplete and must not be used.
func (u *uploader) uploadFull(ctx context.Context) (full archive.Full, err error) {
	if err := u.checkData(ctx); err != nil {
		return full, err
	}
	data, err := u.Member.Snapshot(ctx)
	if err != nil {
		return full, err
	}
	defer func() { err = errors.Join(err, data.Close()) }()

	if u.Member.IsCorrupt() { // the alarm may have come during the comparison
		return full, errCorrupt
	}
	if u.Member.Site().Lineage != u.lineage {
		return full, errCopied
	}
	if full, err = u.newFull(data); err != nil {
		return full, err
	}

	size, err := u.uploadCompressed(ctx, full.Name(), data)
	u.status.addUpload(size) // the bytes of a failed upload count too

	// If the object exists, the archive already has a full snapshot of this state.
	if err != nil && !errors.Is(err, archive.ErrExists) {
		return full, fmt.Errorf("upload %s: %w", full.Name(), err)
	}
	return full, nil
}

// newFull returns the description of a snapshot, from which its name in the archive follows.
func (u *uploader) newFull(data *Snapshot) (archive.Full, error) {
	full := archive.Full{
		Timeline: u.end.Timeline,
		Position: archive.Position{
			Index:    data.Index,
			Term:     data.Term,
			Revision: data.Revision,
			Time:     u.Clock.Time(time.Now()),
		},
		Compacted: max(data.Compacted, 0), // -1 means no compaction, but a name has no negative numbers
		Member:    u.Header.Member,
	}

	// Take the time and the checksum of the snapshot's last entry from the spool. If the spool no
	// longer has that entry, the snapshot keeps the present time and the checksum 0, which means
	// unknown.
	u.Spool.Sync()     // the entry may still be in the spool's queue
	const oneEntry = 1 // a limit in bytes; Read returns at least one entry
	entries, err := u.Spool.Read(data.Index, oneEntry)
	if err != nil {
		return full, err
	}

	if len(entries) > 0 {
		full.Time, full.Checksum = entries[0].Time, archive.EntryChecksum(&entries[0])
	}
	// Times never run backwards in a timeline.
	if full.Time.Before(u.end.Time) {
		full.Time = u.end.Time
	}
	return full, nil
}

// uploadCompressed stores data in the target under the given name. It returns the number of
// compressed bytes that it has passed to the target, even if the upload then failed.
//
// A goroutine compresses the data and writes it into a pipe, from which the upload reads, so the
// snapshot needs no disk space.
func (u *uploader) uploadCompressed(ctx context.Context, name string, data io.Reader) (int64, error) {
	r, w := io.Pipe()
	var size byteCount
	compressed := make(chan struct{})
	go func() {
		defer close(compressed)

		// CloseWithError never fails.
		_ = w.CloseWithError(u.recoverPanic(func() error {
			return archive.WriteFull(io.MultiWriter(w, &size), name, data)
		}))
	}()

	// Stop the goroutine even if the upload panics, because the caller then closes data.
	defer func() {
		_ = r.Close()
		<-compressed
	}()

	err := u.target.Create(ctx, name, r)

	// Closing the pipe unblocks the goroutine if the upload ended early. size may be read only
	// after the goroutine has ended. CloseWithError never fails.
	_ = r.CloseWithError(errors.Join(errors.New("the upload has ended"), err))
	<-compressed
	return int64(size), err
}

// byteCount counts the bytes that are written to it.
type byteCount int64

// Write implements io.Writer.
func (c *byteCount) Write(p []byte) (int, error) {
	*c += byteCount(len(p))
	return len(p), nil
}

// logFailure does work that belongs to a full snapshot, such as the removal of expired objects. It
// only logs and counts an error, because the next full snapshot repeats the work.
func (u *uploader) logFailure(ctx context.Context, work func(context.Context) error) {
	if err := u.recoverPanic(func() error { return work(ctx) }); err != nil && ctx.Err() == nil {
		u.status.addFailure()
		u.Logger.Warn(
			"could not complete the maintenance for a full snapshot of the backup; the next snapshot retries it",
			zap.Error(err))
	}
}

// uploadCheck archives a checksum of the member's present data. A restore that replays the entries
// up to this state compares its data with it.
func (u *uploader) uploadCheck(ctx context.Context) error {
	check, err := u.Member.HashKV(ctx)
	if err != nil {
		return fmt.Errorf("compute the checksum of the data: %w", err)
	}
	if u.Member.IsCorrupt() {
		return errCorrupt
	}
	check.Timeline, check.Member = u.end.Timeline, u.Header.Member
	return createNote(ctx, u.target, check.Name(), "")
}

// removeExpired removes the objects that are no longer needed to restore the states within the
// retention period. If the credentials do not permit removals, it only logs that: an operator can
// remove the objects with other credentials.
//
// The retention period is counted back from the time of the previous full snapshot, and not from
// the present time. Otherwise a clock that has jumped into the future since that snapshot would let
// objects expire too early.
func (u *uploader) removeExpired(ctx context.Context) error {
	// Nothing expires without a retention period, without an earlier full snapshot, or while the
	// time is uncertain.
	if u.keep <= 0 || u.previous == nil || u.Clock.IsDisputed() {
		return nil
	}

	// until is the time from which the retention period is counted back. It must not be after the
	// present time, u.began, even if a wrong clock has dated the previous snapshot in the future.
	until := u.previous.Time
	if u.began.Before(until) {
		until = u.began
	}

	catalog, err := archive.ReadOutline(ctx, u.target)
	if err != nil {
		return err
	}
	cluster := catalog.ClusterOf(u.end.Timeline)
	if cluster == nil {
		return nil // the archive no longer has the timeline
	}

	notes, err := archive.ReadKeepNotes(ctx, u.target, u.cluster)
	if err != nil {
		return err
	}
	keep, _ := notes.InForce(u.keep, until)

	names, err := cluster.ReadExpired(ctx, u.target, keep, until, u.end.Timeline)
	if err != nil {
		return err
	}
	for i, name := range names {
		err := u.target.Remove(ctx, name)
		switch {
		case errors.Is(err, archive.ErrForbidden):
			u.Logger.Info(
				"the credentials of the backup may not remove expired objects; run 'dolmen backup prune' with "+
					"credentials that may",
				zap.Int("objects", len(names)-i))
			return nil
		case err != nil && !errors.Is(err, archive.ErrNotFound):
			return fmt.Errorf("remove %s: %w", name, err)
		}
	}

	if len(names) > 0 {
		u.fulls.hasRemoved.Store(true)
		u.Logger.Info("removed expired objects from the backup", zap.Int("objects", len(names)),
			zap.Duration("keep", keep))
	}
	return nil
}
