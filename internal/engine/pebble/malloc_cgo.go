//go:build cgo

package pebble

// usesMalloc is true because Pebble takes its blocks and memtables from C's allocator if it can
// (v2.1.7, internal/manual).
const usesMalloc = true
