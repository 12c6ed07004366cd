//go:build !linux

package files

// DropCache does nothing on this system.
func DropCache(string, int64, int64) {}

// WriteBack does nothing on this system.
func WriteBack(uintptr, int64) error { return nil }

// directFlag is 0, because only Linux has O_DIRECT.
const directFlag = 0
