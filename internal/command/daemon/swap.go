package daemon

import (
	"context"
	"fmt"
	"time"

	"github.com/dolmen-io/dolmen/internal/command"
	"github.com/dolmen-io/dolmen/internal/swap"
	"github.com/dolmen-io/dolmen/internal/swap/launch"
)

// statusUnchecked is the exit status if a check could not be made, as with "dolmen check".
const statusUnchecked = 3

// CheckSwap predicts the start of a member with etcd's settings. It is the online.SwapChecker.
func CheckSwap(ctx context.Context, from launch.Sources) (report fmt.Stringer, status int) {
	r := swap.Plan(ctx, from, time.Now())
	switch r.Verdict {
	case swap.OK:
		return r, command.StatusOK
	case swap.Failed:
		return r, command.StatusFailed
	}
	return r, statusUnchecked
}
