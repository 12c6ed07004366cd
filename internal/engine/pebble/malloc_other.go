//go:build !cgo

package pebble

// usesMalloc is false because Pebble's blocks and memtables are in Go's heap without cgo.
const usesMalloc = false
