//go:build !linux

package files

// FindDataEnd returns an offset behind which a file of a size has only zeros. Here that is size.
func FindDataEnd(_ File, size int64) (end int64, err error) { return size, nil }
