package reader

import (
	"context"
	"fmt"
	"time"

	"github.com/dolmen-io/dolmen/internal/backup/replay"
	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// A standby marks the revision of its source every 10 seconds. A longer time than maxMarkGap
// without a mark that it had reached is a break of the link, or a lag.
const maxMarkGap = 15 * time.Second

// contact decides from a standby's marks whether its source may have been ahead of a state.
type contact struct {
	revision int64     // of the state
	at       time.Time // for which the user has asked

	current time.Time // the last mark at which the source had no later revision; zero if none
	ahead   time.Time // the next mark, or the end of the time in which one is missing
}

// add takes the next mark, and reports whether later ones matter.
func (c *contact) add(m site.Mark) bool {
	if m.Revision > c.revision {
		c.ahead = m.Time
		return false
	}
	c.current = m.Time
	return m.Time.Before(c.at)
}

// isBehind reports whether the source may have had more than the usual lag explains.
func (c *contact) isBehind() bool {
	if !c.current.Before(c.at) {
		return false
	}
	return c.at.Sub(c.current) > maxMarkGap || c.ahead.Sub(c.current) > maxMarkGap
}

// warnOfBreak warns if p is the state of a standby at a time at which it was not up to date.
func (a *Archive) warnOfBreak(ctx context.Context, p *Point, at time.Time) {
	if p.isLatest { // the newest marks may still be on their way to the archive
		at = time.Now().Add(-maxMarkGap)
	}
	timeline := a.findTimeline(p.ID.Timeline)
	until, wasStandby := timeline.StandbyUntil(at)
	if at.IsZero() || !wasStandby {
		return
	}

	// The timeline begins with a copy of the source, which serves as its first mark.
	c, since := contact{revision: p.Revision, at: at, ahead: until}, p.Time.Add(-maxMarkGap)
	if len(timeline.Segments) > 0 && timeline.Segments[0].Time.After(since) {
		c.current = timeline.Segments[0].Time
	}
	err := replay.ReadMarks(ctx, a.Target, timeline, since, c.add)
	if p.isBehind = err != nil || c.isBehind(); !p.isBehind {
		return
	}

	text := "it was behind its source then"
	switch {
	case err != nil:
		text = fmt.Sprintf("its contact with its source then is unknown (%v)", err)
	case !c.current.IsZero():
		text = fmt.Sprintf("it was last known to be up to date at %s", when.When{Time: c.current.Local()})
	}
	fmt.Fprintf(a.Warnings, "Warning: this is the state of a standby, and %s. The source may have had later "+
		"changes by %s. The standby has them at the time at which they arrived; choose those by revision\n",
		text, when.When{Time: at.Local()})
}
