//go:build !linux

package robustness

import (
	"errors"
	"testing"
	"time"
)

// disks are never slow on this system: what slows them is the kernel of Linux.
type disks struct{}

func newDisks(testing.TB) *disks { return &disks{} }

func (*disks) launchCommand(int, int64) []string { return nil }

func (*disks) setDelay(int, time.Duration) {}

func (*disks) failReads(int, string) {}

func fillDisk(string, int64) error { return errors.ErrUnsupported }

func freeDisk(string) error { return nil }

func unmountAll([]string) error { return nil }
