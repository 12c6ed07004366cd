//go:build !linux

package machine

import "errors"

// LockMemory returns an error, because it is supported only on Linux.
func LockMemory() error { return errors.New("lock memory: only on Linux; leave --memory-mlock out") }
