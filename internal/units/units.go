// Package units formats amounts for people, so that all tools, logs and pages show them alike.
package units

import "github.com/dustin/go-humanize"

// FormatBytes returns a rounded size in the units of the flags, which are powers of 1024: "512 B",
// "1.5 KiB", "64 MiB". A negative size counts as 0.
func FormatBytes(n int64) string { return humanize.IBytes(uint64(max(n, 0))) }
