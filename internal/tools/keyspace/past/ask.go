package past

import (
	"context"
	"errors"
	"iter"
	"time"

	"github.com/dolmen-io/dolmen/internal/client/remote"
)

const (
	// hedgeDelay is how long a member may be silent before the next one is asked too. Members
	// record slightly different times, so the first one should decide while it is healthy.
	hedgeDelay = 200 * time.Millisecond
	// stragglerTimeout is how long the last members may take once another has responded.
	stragglerTimeout = 2 * time.Second
)

// reply is the page of one member, or the error of its request.
type reply[T any] struct {
	member string
	page   T
	err    error
}

// askMembers requests a page from one member after the other, and yields the replies as they
// arrive. It does not wait for a silent member before it asks the next one. path is called for each
// request. When the caller ends the loop, the open requests are canceled.
func askMembers[T any](ctx context.Context, m Members, path func() string) iter.Seq[reply[T]] {
	return func(yield func(reply[T]) bool) {
		ctx, cancel := context.WithCancel(ctx)
		replies, unasked, open := make(chan reply[T]), m.URLs, 0
		defer func() {
			cancel()
			for range open {
				<-replies
			}
		}()

		for hasResponse := false; len(unasked) > 0 || open > 0; {
			var timeout <-chan time.Time
			if len(unasked) > 0 {
				r, url := reply[T]{member: unasked[0]}, unasked[0]+path()
				unasked = unasked[1:]
				open++
				go func() {
					r.err = m.GetJSON(ctx, url, &r.page)
					replies <- r
				}()
			}
			isLast := len(unasked) == 0
			if !isLast {
				timeout = time.After(hedgeDelay)
			} else if hasResponse {
				timeout = time.After(stragglerTimeout)
			}

			select {
			case r := <-replies:
				open--
				hasResponse = hasResponse || r.err == nil || errors.Is(r.err, remote.ErrNoPage) ||
					errors.Is(r.err, remote.ErrNoAdministrator)
				if !yield(r) {
					return
				}
			case <-timeout:
				if isLast {
					cancel() // the open requests reply with errors
				}
			}
		}
	}
}
