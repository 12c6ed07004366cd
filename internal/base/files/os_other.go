//go:build !linux

package files

import "golang.org/x/sys/unix"

// SyncVolume implements System.
func (s osSystem) SyncVolume(string) error {
	if s.noSync {
		return nil
	}
	return unix.Sync()
}

// blockBytes returns the unit in which a volume counts its blocks.
func blockBytes(st *unix.Statfs_t) uint64 { return uint64(st.Bsize) }
