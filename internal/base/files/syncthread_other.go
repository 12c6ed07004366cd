//go:build !linux || !(amd64 || arm64)

package files

// syncThread exists only on Linux, for processors on which an offset fits into one argument.
type syncThread struct{}

func startSyncThread(string) *syncThread { return nil }

func (*syncThread) stop() {}

func (*syncThread) writeAndSync(osFile, []byte, int64, Anchor) (r SyncResult, isComplete bool) {
	return SyncResult{}, false
}
