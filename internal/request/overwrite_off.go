//go:build !overwrite

package request

// overwrites says that released memory is overwritten.
const overwrites = false

func overwriteObject(any) {}

// OverwriteBuffer overwrites a buffer that was released, in a build with the tag overwrite; see
// Pool.
func OverwriteBuffer([]byte) {}
