package integration

import (
	"crypto/rand"
	"flag"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/tests/harness"
)

var steadyFor = flag.Duration("steady", 0,
	"how long TestCopyInSteadyState writes before the first copy, and again until the last; 0 makes one small copy")

// The steady load overwrites 100 MB of keys at 8 MB a second.
const (
	steadyKeys  = 500
	steadyValue = 200_000
	steadyPause = 25 * time.Millisecond
)

// TestCopyInSteadyState runs "cp -r" on a member that has been written to for minutes, so that its
// obsolete files come of age during each copy.
func TestCopyInSteadyState(t *testing.T) {
	server := harness.Start(t, harness.Dolmen, harness.Options{})
	var revision atomic.Int64 // the last one that was acknowledged
	kv, ended := pb.NewKVClient(server.Dial()), make(chan struct{})
	go func() {
		defer close(ended)
		if err := writeSteadily(t, kv, &revision); t.Context().Err() == nil {
			t.Error(err)
		}
	}()
	t.Cleanup(func() { <-ended })

	writes, count := int64(*steadyFor/steadyPause), int64(5)
	if writes == 0 {
		writes, count = 10, 1
	}
	for i := range count {
		require.Eventually(t, func() bool { return revision.Load() >= writes+i*writes/4 || t.Failed() },
			time.Hour, steadyPause)
		before, began, dir := revision.Load(), time.Now(), filepath.Join(t.TempDir(), "copy")
		output, err := exec.Command("cp", "-r", server.DataDir, dir).CombinedOutput()
		bytes := measureDirectory(dir)
		t.Logf("copy %d: %d MB in %v", i, bytes/1e6, time.Since(began))
		require.NoError(t, err, "%s", output)
		if i == 0 { // later copies include the files that are kept for earlier ones
			require.Less(t, bytes, int64(1500e6))
		}

		report, status := runTool(t, "check", "--data-dir", dir)
		require.Zero(t, status, report)
		started := harness.Start(t, harness.Dolmen, harness.Options{DataDir: dir, Timeout: 5 * time.Minute})
		resp, err := pb.NewKVClient(started.Dial()).Range(t.Context(),
			&pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
		require.NoError(t, err)
		require.GreaterOrEqual(t, resp.Header.Revision, before)
		require.Len(t, resp.Kvs, int(min(resp.Header.Revision-1, steadyKeys)))
		started.Discard()
	}
}

// writeSteadily writes and compacts until a request fails or the test ends.
func writeSteadily(t *testing.T, kv pb.KVClient, revision *atomic.Int64) error {
	began, ticks := time.Now(), time.Tick(steadyPause)
	for n := 1; ; n++ {
		for time.Since(began) < time.Duration(n)*steadyPause { // after a slow put, the next ones catch up
			<-ticks
		}
		resp, err := kv.Put(t.Context(), newRandomPut(n%steadyKeys, steadyValue))
		if err == nil && n%steadyKeys == 0 {
			_, err = kv.Compact(t.Context(), &pb.CompactionRequest{Revision: resp.Header.Revision})
		}
		if err != nil {
			return err
		}
		revision.Store(resp.Header.Revision)
	}
}

// newRandomPut returns a put of a value that no engine can compress.
func newRandomPut(key, bytes int) *pb.PutRequest {
	value := make([]byte, bytes)
	rand.Read(value)
	return &pb.PutRequest{Key: fmt.Append(nil, key), Value: value}
}

// measureDirectory returns the total size of the files below dir. It ignores files that vanish.
func measureDirectory(dir string) (bytes int64) {
	_ = filepath.WalkDir(dir, func(path string, _ fs.DirEntry, _ error) error {
		if info, err := os.Stat(path); err == nil {
			bytes += info.Size()
		}
		return nil
	})
	return bytes
}
