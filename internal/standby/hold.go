package standby

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/units"
)

// While etcd sends a snapshot, it holds a read transaction. Its file then grows with each write
// despite compactions, and a defragmentation blocks all its requests. This file decides how long
// such a hold may last.

const (
	// headroomShare is the part of etcd's headroom that a hold may use up.
	headroomShare = 0.75
	// Before the first download, the link is assumed to carry usualRate bytes a second. Only a
	// download that even bestRate is too slow for is not tried.
	usualRate, bestRate = 10e6, 100e6
	// holdSlack is for TCP's slow start and for short stalls.
	holdSlack = 10 * time.Second
	// tcpTimeout is how long Linux repeats unacknowledged data by default, rounded up.
	tcpTimeout = 16 * time.Minute
	// frozenTimeout is how long after its deadline a hold may keep a frozen process alive.
	frozenTimeout = time.Minute
	// The rate of a download is measured from warmUp on, and judged after trialTime.
	warmUp, trialTime = time.Second, 4 * time.Second

	// minDownloadPause lets a series of changes to etcd's users share one snapshot.
	minDownloadPause = 10 * time.Second
	// minTrust is how long the rate of a download rules out another attempt, at least.
	minTrust = time.Minute
	// One copy that was in vain is repeated at once. Each further one adds copyPause to the wait,
	// up to maxCopyPause.
	copyPause, maxCopyPause = time.Minute, 10 * time.Minute
)

// errHoldTooShort is the error of a download that was slower, or cost etcd more, than planned.
var errHoldTooShort = errors.New("the download would take longer than etcd can afford")

// errNoHeadroom is the error of a download that was not begun.
var errNoHeadroom = errors.New("etcd could run out of space meanwhile")

var errUnknownQuota = fmt.Errorf("%w: its quota is unknown, because it serves no /metrics at this address; start "+
	"the standby's members with etcd's --quota-backend-bytes, whose default is %d", errNoHeadroom, defaultQuota)

// downloads is what the leader remembers of its snapshots.
type downloads struct {
	// rate and growth are bytes a second in the last hold: of the download, and of etcd's file.
	// They are 0 if unknown. After trustedUntil, another attempt has to measure them again.
	rate, growth float64
	trustedUntil time.Time

	// nextForUsers is the earliest time for a snapshot that only changed users need.
	nextForUsers time.Time

	// The following are zero if the standby has caught up since its last copy.
	copies        int       // that were downloaded from etcd
	nextCopy      time.Time // the earliest time for another one
	lacksRoom     bool      // the last one did not fit on the disks
	lacksHeadroom bool      // etcd could not afford the last one
}

// pause records the end of an attempt to download.
func (d *downloads) pause(now time.Time, took time.Duration) {
	d.nextForUsers = now.Add(max(idleFactor*took, minDownloadPause))
}

// expectCatchUp delays the next copy after a download, unless the standby catches up.
func (d *downloads) expectCatchUp(now time.Time) {
	d.nextCopy = now.Add(min(time.Duration(d.copies)*copyPause, maxCopyPause))
	d.copies++
}

func (d *downloads) caughtUp() {
	d.copies, d.nextCopy, d.lacksRoom, d.lacksHeadroom = 0, time.Time{}, false, false
}

// checkPause returns an error while the next copy has to wait.
func (d *downloads) checkPause(now time.Time) error {
	if wait := d.nextCopy.Sub(now); wait > 0 {
		return fmt.Errorf("the standby has not caught up after its last copy, so it spares etcd the next one for %v; "+
			"its link or disk may be too slow for etcd's writes", wait.Round(time.Second))
	}
	return nil
}

// planHold returns the deadline for a snapshot, or an error that names the quota that etcd needs.
// growth is by how many bytes a second the hold is expected to make etcd's file grow.
func (d *downloads) planHold(u usage, growth float64) (time.Duration, error) {
	expected := float64(u.size) / cmp.Or(d.rate, usualRate) // in seconds, like the other times
	limit := 2*expected + holdSlack.Seconds()
	if !u.isBounded() {
		return seconds(limit), nil
	}

	least := float64(u.size) / bestRate
	if u.at.Before(d.trustedUntil) {
		least, growth = expected, max(growth, d.growth)
	}
	affordable := headroomShare * float64(u.headroom()) / growth
	if affordable >= least+warmUp.Seconds() {
		return seconds(min(limit, affordable)), nil
	}

	if u.isGuessed {
		return 0, errUnknownQuota
	}
	expected += warmUp.Seconds()
	return 0, fmt.Errorf("%w: its %s take about %v, in which its file grows by %s, and its quota is %s; "+
		"give etcd --quota-backend-bytes=%d or more, or compact and defragment it", errNoHeadroom,
		units.FormatBytes(u.size), seconds(expected).Round(time.Second), units.FormatBytes(int64(expected*growth)),
		units.FormatBytes(u.quota), u.quotaFor(expected*growth))
}

// quotaFor returns a quota with which a hold may make the file grow by some bytes. It has a margin,
// because the rates vary.
func (u usage) quotaFor(bytes float64) int64 {
	const megabyte = 1_000_000
	quota := u.quota - u.headroom() + int64(1.5*bytes/headroomShare)
	return (quota/megabyte + 1) * megabyte
}

// checkHoldWithoutDeadline returns an error unless etcd can afford a hold that only TCP ends. The
// standby may vanish as late as at limit.
func checkHoldWithoutDeadline(u usage, growth float64, limit time.Duration) error {
	bytes := (limit + tcpTimeout).Seconds() * growth
	if !u.isBounded() || bytes <= headroomShare*float64(u.headroom()) {
		return nil
	}
	if u.isGuessed {
		return errUnknownQuota
	}
	return fmt.Errorf("%w: without its JSON gateway, it would keep the snapshot of a vanished standby open for %v; "+
		"give etcd --quota-backend-bytes=%d or more, or see docs/standby.md#what-it-costs-etcd for other ways",
		errNoHeadroom, tcpTimeout, u.quotaFor(bytes))
}

func seconds(s float64) time.Duration {
	return time.Duration(min(s, math.MaxInt32) * float64(time.Second))
}

// learn records what a hold has measured. after is the newest usage.
func (d *downloads) learn(h *hold, after usage, now time.Time) {
	rate, length := h.rate(), after.at.Sub(h.before.at)
	if rate == 0 || length < warmUp {
		return
	}
	d.rate, d.growth = rate, float64(after.inUse-h.before.inUse)/length.Seconds()
	d.trustedUntil = now.Add(max(idleFactor*now.Sub(h.began), minTrust))
	if h.isComplete { // a download that has succeeded is no reason to refuse the next one
		d.trustedUntil = time.Time{}
	}
}

// hold is one download from etcd. One goroutine may call advance while another calls checkHeadroom.
type hold struct {
	before usage
	began  time.Time
	limit  time.Duration

	warm, last progress // at the end of warmUp, and at the last part
	isComplete bool
}

type progress struct {
	after time.Duration
	bytes int64
}

// rate returns the bytes a second of the download, or 0 if that is unknown.
func (h *hold) rate() float64 {
	from := h.warm
	if h.last.after-from.after < warmUp {
		from = progress{}
	}
	if h.last.bytes == 0 {
		return 0
	}
	return float64(h.last.bytes-from.bytes) / (h.last.after - from.after).Seconds()
}

// advance records the progress. It returns errHoldTooShort as soon as the rest is unlikely to
// arrive in time, so that a hopeless download does not hold etcd until its deadline.
func (h *hold) advance(now time.Time, done, remaining int64) error {
	h.last, h.isComplete = progress{now.Sub(h.began), done}, remaining == 0
	if h.last.after <= warmUp {
		h.warm = h.last
	}
	if h.last.after >= trialTime && done > 0 && float64(remaining) > 1.1*h.rate()*(h.limit-h.last.after).Seconds() {
		return errHoldTooShort
	}
	return nil
}

// checkHeadroom returns errHoldTooShort if etcd has used up the share of its headroom early.
func (h *hold) checkHeadroom(u usage) error {
	const left = 1 - headroomShare
	isLow := float64(u.headroom()) < left*float64(h.before.headroom()) ||
		float64(u.quota-u.size) < left*float64(h.before.quota-h.before.size) // if the free pages are of no use
	if u.isBounded() && isLow {
		return errHoldTooShort
	}
	return nil
}
