// Package repair tests that real members repair their damaged engines, without a command.
//
// TestSeeds damages the engines of all voters but one, and kills the members or cuts their power
// while they repair themselves. The other tests follow damage that the scrub finds in a running
// member. The rules of a single repair are tested in internal/server and internal/datadir.
package repair
