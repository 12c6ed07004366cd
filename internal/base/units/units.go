// Package units formats amounts for people, so that all tools, logs and pages show them alike.
package units

import (
	"fmt"
	"time"

	"github.com/dustin/go-humanize"
)

// FormatBytes returns a rounded size in the units of the flags, which are powers of 1024: "512 B",
// "1.5 KiB", "64 MiB". A negative size counts as 0.
func FormatBytes(n int64) string { return humanize.IBytes(uint64(max(n, 0))) }

// FormatAge returns a duration in the largest unit of which it has at least two, rounded down:
// "2 s", "90 min", "3 h", "12 d".
func FormatAge(d time.Duration) string {
	const day = 24 * time.Hour
	switch {
	case d >= 2*day:
		return fmt.Sprintf("%d d", d/day)
	case d >= 2*time.Hour:
		return fmt.Sprintf("%d h", d/time.Hour)
	case d >= 2*time.Minute:
		return fmt.Sprintf("%d min", d/time.Minute)
	}
	return fmt.Sprintf("%d s", d/time.Second)
}
