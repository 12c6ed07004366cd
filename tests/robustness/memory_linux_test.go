package robustness

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/base64"
	"errors"
	"flag"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/tests/harness"
)

var memoryTime = flag.Duration("memory-time", 0, "how long each load of TestMemoryLimit lasts; 0 skips the test")

const memoryLimit = 512 << 20

// TestMemoryLimit: members with a memory limit survive a slow read replica and bursts of
// writes, and no large write fails before it has waited for as long as the manual says.
func TestMemoryLimit(t *testing.T) {
	if *memoryTime == 0 {
		t.Skip("needs -memory-time; make test-robustness runs it")
	}

	for _, writers := range []int{7, 70} {
		t.Run(fmt.Sprintf("slow replica/%d writers", writers), func(t *testing.T) {
			t.Parallel()
			writeBesideSlowReplica(t, writers)
		})
	}
	t.Run("each size", putsOfEachSize)
	t.Run("large puts", func(t *testing.T) {
		t.Parallel()
		putInBursts(t)
	})
}

// writeBesideSlowReplica overwrites 30 MB of data at 7 MB a second, while a read replica has a line
// of 4 Mbit/s.
func writeBesideSlowReplica(t *testing.T, writers int) {
	const voters, keys, valueBytes, bytesPerSecond = 3, 300, 100_000, 7_000_000
	var launchers [][]string
	for range voters + 1 {
		launchers = append(launchers, limitMemory(t, memoryLimit))
	}
	line := &slowLine{}
	cluster := harness.StartCluster(t, harness.Dolmen, voters, harness.ClusterOptions{
		Options:   harness.Options{NoFsync: true, Args: []string{"--max-learners=2"}},
		Heartbeat: 100 * time.Millisecond, Election: 3 * time.Second,
		Launcher:  func(i int) []string { return launchers[i] },
		Advertise: func(i int, listens string) string { return line.startProxy(t, listens, i == voters) },
	})
	list, err := pb.NewClusterClient(cluster.Members[0].Dial()).MemberList(t.Context(), &pb.MemberListRequest{})
	require.NoError(t, err)
	line.voters.Store(list)
	cluster.Restart(cluster.PrepareReplica())

	ctx, cancel := context.WithTimeout(t.Context(), *memoryTime)
	defer cancel()
	begun := time.Now()

	var puts atomic.Int64
	var writing sync.WaitGroup
	value := randomBytes(valueBytes)
	for i := range writers {
		kv := pb.NewKVClient(cluster.Members[i%voters].Dial())
		writing.Go(func() {
			for ctx.Err() == nil {
				n := puts.Add(1)
				deadline.Sleep(ctx, time.Until(begun.Add(time.Duration(n)*time.Second*valueBytes/bytesPerSecond)))
				put, err := kv.Put(t.Context(), &pb.PutRequest{Key: fmt.Append(nil, n%keys), Value: value})
				if err == nil && n%keys == 0 {
					_, err = kv.Compact(t.Context(), &pb.CompactionRequest{Revision: put.Header.Revision})
				}
				if err != nil {
					t.Errorf("write %d: %v", n, err)
					cancel()
				}
			}
		})
	}
	writing.Wait()

	t.Logf("%.1f MB a second", float64(puts.Load()*valueBytes)/1e6/memoryTime.Seconds())
	for _, m := range cluster.Members {
		t.Logf("%d snapshots sent", strings.Count(m.Log(), "sending a snapshot to a member"))
		requireSurvival(t, m)
	}
}

// putInBursts sends 150 and 1,500 puts of 1 MB at once, in each way in turn, until memoryTime has
// passed and each way has had its turn.
func putInBursts(t *testing.T) {
	launcher := limitMemory(t, memoryLimit)
	member := harness.StartCluster(t, harness.Dolmen, 1, harness.ClusterOptions{
		Options:  harness.Options{NoFsync: true},
		Launcher: func(int) []string { return launcher },
	}).Members[0]
	defer requireSurvival(t, member)

	value := randomBytes(1_000_000)
	message, err := proto.Marshal(&pb.PutRequest{Key: []byte("k"), Value: value})
	require.NoError(t, err)
	put := func(conn *grpc.ClientConn) error {
		return conn.Invoke(t.Context(), pb.KV_Put_FullMethodName, message, nil, harness.SendEncoded())
	}
	body := fmt.Appendf(nil, `{"key":"aw==","value":%q}`, base64.StdEncoding.EncodeToString(value))

	shared := member.Dial()
	ways := []struct {
		name string
		put  func() error
	}{
		{"one connection", func() error { return put(shared) }},
		{"a connection each", func() error {
			conn := member.Dial()
			defer conn.Close()
			return put(conn)
		}},
		{"JSON", func() error { return postJSON(member.URL()+"/v3/kv/put", body) }},
	}

	kv, begun := pb.NewKVClient(shared), time.Now()
	for round := 0; round < 2*len(ways) || time.Since(begun) < *memoryTime; round++ {
		way, senders := ways[round%len(ways)], []int{150, 1500}[round/len(ways)%2]
		failures, burstBegun := make([]error, senders), time.Now()
		var sending sync.WaitGroup
		var overdue atomic.Int64
		for i := range senders {
			sending.Go(func() {
				err := way.put()
				isOverdue := time.Since(burstBegun) >= request.MaxMemoryWait // on a busy machine
				if err != nil && isOverdue && strings.Contains(err.Error(), "too many requests") {
					overdue.Add(1)
					return
				}
				failures[i] = err
			})
		}

		// A small request does not wait for the large ones.
		_, err := kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("other")})
		require.NoError(t, err)
		sending.Wait()
		for _, err := range failures {
			require.NoError(t, err, "%d senders, %s", senders, way.name)
		}
		t.Logf("%d senders, %s: %v, %d waited too long, peak %d MiB",
			senders, way.name, time.Since(burstBegun), overdue.Load(), peakMiB(t, member.Pid()))

		newest, err := kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("other")})
		require.NoError(t, err)
		_, err = kv.Compact(t.Context(), &pb.CompactionRequest{Revision: newest.Header.Revision, Physical: true})
		require.NoError(t, err)
	}
}

// jsonClient has small socket buffers. Otherwise its waiting requests would use up the memory that
// the kernel has for TCP, and the kernel would stall the others for seconds.
var jsonClient = &http.Client{Transport: &http.Transport{
	DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, network, address)
		if err != nil {
			return nil, err
		}
		return conn, conn.(*net.TCPConn).SetWriteBuffer(128 << 10)
	},
}}

func postJSON(url string, body []byte) error {
	response, err := jsonClient.Post(url, "application/json", bytes.NewReader(body))
	if err != nil {
		return err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if response.StatusCode != http.StatusOK {
		return errors.New(string(text))
	}
	return err
}

func randomBytes(n int) []byte {
	b := make([]byte, n)
	rand.Read(b)
	return b
}

// requireSurvival fails the test if a member has died, and logs its peak of memory.
func requireSurvival(t *testing.T, m *harness.Server) {
	last, died := m.Died()
	require.False(t, died, "%v has died: %s", m, last)
	t.Logf("%v: peak %d MiB", m, peakMiB(t, m.Pid()))
}

// peakMiB returns the highest resident memory of a process so far, which includes its program.
func peakMiB(t *testing.T, pid int) (mib int) {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	require.NoError(t, err)
	_, line, _ := strings.Cut(string(status), "VmHWM:")
	var kib int
	_, err = fmt.Sscan(line, &kib)
	require.NoError(t, err)
	return kib >> 10
}

// limitMemory returns a command that joins a new control group with a memory limit in bytes, and
// becomes the command that follows it.
func limitMemory(t *testing.T, bytes int) (launcher []string) {
	return []string{"sh", "-c", `echo $$ > "$0" && exec "$@"`, harness.LimitMemory(t, bytes)}
}
