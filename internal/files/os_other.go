//go:build !linux

package files

import "golang.org/x/sys/unix"

// SyncVolume implements System.
func (osSystem) SyncVolume(string) error { return unix.Sync() }
