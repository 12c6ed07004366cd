//go:build !linux

package deadline

import (
	"errors"
	"time"
)

// KillAfter returns errors.ErrUnsupported, because it needs the timers of Linux.
func KillAfter(time.Duration) (cancel func(), err error) { return nil, errors.ErrUnsupported }
