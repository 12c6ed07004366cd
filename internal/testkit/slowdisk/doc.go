// Package slowdisk gives a process a bad disk: syncs are slow or hang, and reads fail. It
// intercepts system calls, so the process needs no hooks. Only tests and benchmarks use it.
package slowdisk

// Tables is the pattern that matches the names of all tables of Pebble and RocksDB.
const Tables = "*.sst"
