//go:build !linux

package files

import "golang.org/x/sys/unix"

// SyncVolume implements System.
func (osSystem) SyncVolume(string) error { return unix.Sync() }

// DropCache implements System. It does nothing, because only Linux has the system call everywhere.
func (osSystem) DropCache(string, int64) error { return nil }
