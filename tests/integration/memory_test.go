package integration

import (
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// TestScarceMemory reads everything from a member whose memory does not hold two copies of its
// data. The member stays within its memory: it sends the response, or refuses it and names pages.
// With enough memory it always sends the response.
func TestScarceMemory(t *testing.T) {
	if harness.RaceDetectorOn() || os.Getenv("DOLMEN_TEST_ENGINE") == "memory" {
		t.Skip("the race detector takes several times the memory, and the memory engine has all data in memory")
	}
	const (
		values = 96 // of a MiB
		limit  = 180 << 20
	)
	member := harness.Start(t, harness.Dolmen,
		harness.Options{Engine: "pebble", NoFsync: true, Env: []string{"GOMEMLIMIT=4GiB"}})
	kv, value, random := pb.NewKVClient(member.Dial()), make([]byte, 1<<20), rand.NewChaCha8([32]byte{})
	for i := range values {
		_, _ = random.Read(value) // it never fails, and its bytes cannot be compressed
		_, err := kv.Put(t.Context(), &pb.PutRequest{Key: fmt.Appendf(nil, "%03d", i), Value: value})
		require.NoError(t, err)
	}
	all := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}
	res, err := kv.Range(t.Context(), all, grpc.MaxCallRecvMsgSize(1<<30))
	require.NoError(t, err)
	require.Len(t, res.GetKvs(), values)
	require.Empty(t, readAsJSON(t, member, values), "there is enough memory")
	dir := member.DataDir
	member.Stop()

	member = harness.Start(t, harness.Dolmen, harness.Options{Engine: "pebble", DataDir: dir, NoFsync: true,
		Env:  []string{fmt.Sprintf("GOMEMLIMIT=%d", limit)},
		Args: []string{"--memory-budget=64M"}})
	defer member.Stop()
	kv = pb.NewKVClient(member.Dial())
	_, err = kv.Range(t.Context(), all, grpc.MaxCallRecvMsgSize(1<<30))
	overJSON := readAsJSON(t, member, values)
	// A tenth of the memory of a process is left to what is not Go's.
	require.Less(t, peakMemory(t, member.Pid()), int64(limit+limit/10))
	require.Contains(t, overJSON, "ask for pages (--limit)")
	require.NoError(t, err, "it makes no copy")

	page := &pb.RangeRequest{Key: all.GetKey(), RangeEnd: all.GetRangeEnd(), Limit: 10}
	res, err = kv.Range(t.Context(), page, grpc.MaxCallRecvMsgSize(1<<30))
	require.NoError(t, err)
	require.Len(t, res.GetKvs(), 10)
}

// TestCachesFollowGOMEMLIMIT: a member with a small GOMEMLIMIT does not keep all values that
// clients read.
func TestCachesFollowGOMEMLIMIT(t *testing.T) {
	if harness.RaceDetectorOn() {
		t.Skip("the race detector takes several times the memory")
	}
	const values, size = 1500, 100_000
	member := harness.Start(t, harness.Dolmen,
		harness.Options{Engine: "pebble", NoFsync: true, Env: []string{"GOMEMLIMIT=64MiB"}})
	kv, value, random := pb.NewKVClient(member.Dial()), make([]byte, size), rand.NewChaCha8([32]byte{})
	for i := range values {
		_, _ = random.Read(value) // it never fails
		_, err := kv.Put(t.Context(), &pb.PutRequest{Key: fmt.Append(nil, i), Value: value})
		require.NoError(t, err)
	}
	for i := range values {
		res, err := kv.Range(t.Context(), &pb.RangeRequest{Key: fmt.Append(nil, i)})
		require.NoError(t, err)
		require.Len(t, res.GetKvs(), 1)
	}
	require.Less(t, peakMemory(t, member.Pid()), int64(values*size))
}

// readAsJSON reads everything over the JSON gateway. It returns the message of an error, or an
// empty text.
func readAsJSON(t *testing.T, member *harness.Server, values int) string {
	r, err := http.NewRequestWithContext(t.Context(), http.MethodPost, member.URL()+"/v3/kv/range",
		strings.NewReader(`{"key": "AA==", "range_end": "AA=="}`))
	require.NoError(t, err)
	res, err := member.HTTPClient().Do(r)
	require.NoError(t, err)
	defer res.Body.Close()
	if res.StatusCode != http.StatusOK {
		text, err := io.ReadAll(res.Body)
		require.NoError(t, err)
		return string(text)
	}
	n, err := io.Copy(io.Discard, res.Body)
	require.NoError(t, err)
	require.Greater(t, n, int64(values)<<20)
	return ""
}

var peakRSS = regexp.MustCompile(`(?m)^VmHWM:\s+(\d+) kB$`)

// peakMemory returns the most memory that a process has had, in bytes; 0 on systems that do not
// tell.
func peakMemory(t *testing.T, pid int) int64 {
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		return 0
	}
	found := peakRSS.FindSubmatch(text)
	require.NotNil(t, found)
	kib, err := strconv.ParseInt(string(found[1]), 10, 64)
	require.NoError(t, err)
	t.Logf("the member had up to %d MiB", kib>>10)
	return kib << 10
}
