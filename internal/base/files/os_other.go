//go:build !linux

package files

import "golang.org/x/sys/unix"

// SyncVolume implements System.
func (osSystem) SyncVolume(string) error { return unix.Sync() }

// blockBytes returns the unit in which a volume counts its blocks.
func blockBytes(st *unix.Statfs_t) uint64 { return uint64(st.Bsize) }
