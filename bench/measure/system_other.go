//go:build !unix

package measure

import (
	"io/fs"
	"time"
)

func allocatedBytes(info fs.FileInfo) int64 { return info.Size() }

// SelfCPU returns 0: the CPU time is not available on this system.
func SelfCPU() time.Duration { return 0 }
