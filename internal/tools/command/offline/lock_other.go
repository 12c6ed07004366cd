//go:build !linux

package offline

import (
	"errors"
	"os"
	"syscall"
)

// lockShared takes a shared lock. It returns ErrInUse if a member holds the lock.
func lockShared(f *os.File) error {
	err := syscall.Flock(int(f.Fd()), syscall.LOCK_SH|syscall.LOCK_NB)
	if errors.Is(err, syscall.EWOULDBLOCK) {
		return ErrInUse
	}
	return err
}
