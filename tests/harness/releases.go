package harness

import "testing"

// LatestRelease is the commit of the last release, which CheckOut takes. Upgrades and the way back
// are tested with its program. What earlier releases have stored is test data.
const LatestRelease = "b9e980f0"

// BuildLatestRelease returns the program of LatestRelease.
func BuildLatestRelease(tb testing.TB) string {
	tb.Helper()
	return BuildDolmen(tb, CheckOut(tb, LatestRelease), "dolmen-"+LatestRelease)
}
