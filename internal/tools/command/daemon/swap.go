package daemon

import (
	"context"
	"fmt"
	"time"

	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/migration/inplace"
	"github.com/dolmen-io/dolmen/internal/tools/migration/inplace/launch"
)

// statusUnchecked is the exit status if a check could not be made, as with "dolmen check".
const statusUnchecked = 3

// CheckSwap predicts the start of a member with etcd's settings. It is the online.SwapChecker.
func CheckSwap(ctx context.Context, from launch.Sources) (report fmt.Stringer, status int) {
	r := inplace.Plan(ctx, from, time.Now())
	switch r.Verdict {
	case inplace.OK:
		return r, command.StatusOK
	case inplace.Failed:
		return r, command.StatusFailed
	}
	return r, statusUnchecked
}
