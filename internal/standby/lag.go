package standby

import (
	"errors"
	"fmt"
	"time"
)

// maxLag is the lag from which on a standby counts as getting no changes, although its source
// answers.
const maxLag = time.Minute

// SourceLag returns for how long this member may have lacked changes of its source, or 0 if the
// site is no standby. The error says that it gets none at present. Any client may see its text.
func (s *Site) SourceLag() (time.Duration, error) {
	page := s.Page()
	if page == nil || page.Standby == nil || page.Standby.IsEmpty {
		return 0, nil
	}

	const advice = "; `dolmen status` says more"
	lag, silence := seconds(page.Standby.LagSeconds), seconds(page.Other.SilentSeconds)
	switch r := s.State.Site(); {
	case !r.Follows(): // the revisions of the source say nothing about this history
		if marked := r.Following.Mark.Time; !marked.IsZero() {
			lag = max(lag, time.Since(marked))
		}
		return lag, errors.New("this standby does not follow its source" + advice)
	case silence > requestTimeout:
		return lag, fmt.Errorf("this standby has not heard from its source for %v"+advice, silence.Round(time.Second))
	case lag > maxLag:
		return lag, fmt.Errorf("this standby is %v behind its source"+advice, lag.Round(time.Second))
	}
	return lag, nil
}
