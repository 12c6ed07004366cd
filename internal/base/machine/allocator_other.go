//go:build !cgo || !linux

package machine

// TuneMalloc does nothing, because this program has no C allocator or none that can be configured.
func TuneMalloc() bool { return false }
