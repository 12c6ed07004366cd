//go:build !linux

package measure

import (
	"errors"
	"time"
)

// ProcessCPU fails: the CPU time of another process is available only on Linux.
func ProcessCPU(int) (time.Duration, error) { return 0, errors.ErrUnsupported }
