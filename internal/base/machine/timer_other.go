//go:build !linux

package machine

// NewExactTimer falls back to NewTimer, because exact timers are supported only on Linux.
func NewExactTimer(f func()) Timer { return NewTimer(f) }
