//go:build cgo && linux

package machine

// #include <stdlib.h>
// #ifdef __GLIBC__
// #include <malloc.h>
// static int settle(int bytes, int arenas) {
//     return mallopt(M_MMAP_THRESHOLD, bytes) == 1 && mallopt(M_ARENA_MAX, arenas) == 1;
// }
// #else
// static int settle(int bytes, int arenas) { return 0; }
// #endif
import "C"

// TuneMalloc makes the C allocator return freed memory to the system. It reports whether this is
// possible, which is only the case with glibc. In a program built with cgo, the blocks and
// memtables of Pebble and RocksDB are in memory of the C allocator.
//
// Allocations above a threshold come directly from the system, and go back to it when they are
// freed. All others come from arenas, and an arena cannot shrink below its highest block in use. By
// default glibc raises the threshold up to 32 MiB when a large allocation is freed, so that later
// memtables come from arenas. It also makes eight arenas for each processor.
//
// TuneMalloc changes the whole process, so only the program's main function should call it.
func TuneMalloc() bool { return C.settle(directBytes, arenas) != 0 }

const (
	// directBytes is the threshold above which allocations come directly from the system. It is the
	// size of Pebble's smallest memtable, and larger than any block.
	directBytes = 256 << 10
	// arenas is the number of arenas for smaller allocations. Two are enough: decompressing a block
	// takes longer than allocating it, so readers seldom contend for an arena.
	arenas = 2
)
