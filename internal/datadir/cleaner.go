package datadir

import (
	"os"
	"syscall"
)

// cleanerLocks are shared locks on directories. systemd-tmpfiles deletes the files in temporary
// directories that are unused for some days, such as FORMAT, but skips a directory with a lock.
// The locks exclude no member and no tool, because those lock files.
type cleanerLocks []*os.File

// hold locks directories until release. It does not wait, and ignores failures: most directories
// are never cleaned, and some file systems have no such locks.
func (l *cleanerLocks) hold(dirs ...string) {
	for _, dir := range dirs {
		if f, err := os.Open(dir); err == nil {
			_ = syscall.Flock(int(f.Fd()), syscall.LOCK_SH|syscall.LOCK_NB)
			*l = append(*l, f)
		}
	}
}

func (l *cleanerLocks) release() {
	for _, f := range *l {
		_ = f.Close() // nothing was written
	}
	*l = nil
}
