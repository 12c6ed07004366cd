package harness

// The released commits, oldest first. CheckOut takes them. Those before 1.0 are named after the
// stored data that they brought.
const (
	ReleaseWithArchives = "14475ba"
	ReleaseWithOrigins  = "69d9d9ba" // also the first with a Helm chart
	ReleaseWithExports  = "70828592" // the last without standbys
	ReleaseWithStandbys = "4b83585c"
	Release10           = "c6a21858"
	Release11           = "f9246943"
	Release12           = "59ebd60b"
	Release13           = "dd16c712"
	Release14           = "d06cf15e"

	// LatestRelease is the version with which users compare this one.
	LatestRelease = Release13
)
