//go:build !linux

package slowdisk

import (
	"errors"
	"fmt"
	"time"
)

// Disk does not exist on this system: what delays the syncs is the kernel of Linux.
type Disk struct{}

// New returns errors.ErrUnsupported.
func New(string) (*Disk, error) { return nil, fmt.Errorf("a slow disk: %w", errors.ErrUnsupported) }

// Launcher returns nothing.
func (*Disk) Launcher() []string { return nil }

// ExecLaunched does nothing.
func ExecLaunched() {}

// Close does nothing.
func (*Disk) Close() error { return nil }

// SetDelay does nothing.
func (*Disk) SetDelay(time.Duration) {}

// TableLauncher returns nothing.
func (*Disk) TableLauncher() []string { return nil }

// FailReads does nothing.
func (*Disk) FailReads(string) {}

// HoldSyncs does nothing.
func (*Disk) HoldSyncs(string) {}
