package bigdata

import (
	"context"
	"flag"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/tests/harness"
)

var (
	count    = flag.Int("keys", 0, "how many keys of a KiB; 0 is 50,000, or 10,000 with -short")
	limitMiB = flag.Int64("limit", 0,
		"memory of the member in MiB; 0 is 4 GiB for ten million keys, and 512 MiB at least")
	engine = flag.String("engine", "", "engine of the member; empty is each of pebble and memory")
)

const (
	connections = 8
	writers     = 4 // of each connection
	perTxn      = 500
	// slack is how long one phase may take for each million keys besides a minute.
	slack = 10 * time.Minute
)

// memberTest is one member and what it should hold.
type memberTest struct {
	t       *testing.T
	server  *harness.Server
	keys    int
	limit   int64
	clients []*clientv3.Client
	pid     int
	// first is the revision of the first key.
	first int64
	want  checksum
}

func TestBigData(t *testing.T) {
	engines := []string{"pebble", "memory"}
	if *engine != "" {
		engines = []string{*engine}
	}
	for _, e := range engines {
		t.Run(e, func(t *testing.T) { run(t, e) })
	}
}

func run(t *testing.T, engine string) {
	w := &memberTest{t: t, keys: *count, limit: *limitMiB << 20}
	if w.keys == 0 {
		if w.keys = 50_000; testing.Short() {
			w.keys = 10_000
		}
	}
	if w.limit == 0 {
		w.limit = max(512<<20, int64(w.keys)*(4<<30)/10_000_000)
	}
	w.requireDiskSpace(t.TempDir())
	most := w.limit
	if harness.RaceDetectorOn() {
		most *= 10 // what its detector takes
	}
	// The engine's memory outside Go's heap, and heap that the system has not taken back yet, come
	// on top of Go's own limit.
	goLimit := w.limit / 4 * 3
	w.server = harness.Start(t, harness.Dolmen, harness.Options{
		Engine: engine, Timeout: w.phaseTimeout(), Env: []string{fmt.Sprintf("GOMEMLIMIT=%d", goLimit)},
		Args: []string{
			"--quota-backend-bytes=-1", fmt.Sprintf("--max-txn-ops=%d", 2*perTxn),
			fmt.Sprintf("--memory-budget=%d", w.limit/2), "--warning-unary-request-duration=10s",
			"--heartbeat-interval=100", "--election-timeout=1000",
		}, // a disk that is busy for 50 ms does not stall
	})
	defer func() { // also when a phase has failed: it says by what the member may have died
		for _, c := range w.clients {
			_ = c.Close()
		}
	}()
	watched := watchMemory(w.server.Pid(), most)
	w.connect()
	w.runPhase("load", w.putAllKeys)
	w.runPhase("point gets", w.readKeys)
	w.runPhase("pages of 500", w.readPages)
	w.runPhase("count of all, 100 times", w.countKeys)
	w.runPhase("watch from the first revision", w.watchHistory)
	w.runPhase("stream of everything", w.streamAll)
	w.runPhase("range of everything", w.readAll)
	w.runPhase("flood of large ranges", w.floodReads)
	w.endMemoryWatch(watched)
	w.runPhase("stop", func(context.Context) error { w.server.Stop(); return nil })
	w.runPhase("restart", func(context.Context) error { w.server.Restart(); return nil })
	watched = watchMemory(w.server.Pid(), most)
	w.connect()
	w.runPhase("point gets after the restart", w.readKeys)
	w.runPhase("stream of everything after the restart", w.streamAll)
	w.endMemoryWatch(watched)
}

func (mt *memberTest) phaseTimeout() time.Duration {
	return 2*time.Minute + slack*time.Duration(mt.keys)/1_000_000
}

// requireDiskSpace fails the test where the disk has no room for three times the data, which a
// compaction may need.
func (mt *memberTest) requireDiskSpace(dir string) {
	var fs syscall.Statfs_t
	if err := syscall.Statfs(dir, &fs); err != nil {
		mt.t.Fatal(err)
	}
	need := 3*int64(mt.keys)*(valueBytes+100) + 1<<30
	if free := int64(fs.Bavail) * fs.Bsize; free < need {
		mt.t.Fatalf("%d MiB are free in %s, and %d keys may need %d MiB: give fewer with -keys", free>>20, dir,
			mt.keys, need>>20)
	}
}

// runPhase runs one part, with a line of how long it took.
func (mt *memberTest) runPhase(name string, body func(context.Context) error) {
	mt.t.Helper()
	ctx, cancel := context.WithTimeout(mt.t.Context(), mt.phaseTimeout())
	defer cancel()
	begin := time.Now()
	if err := body(ctx); err != nil {
		mt.t.Fatalf("%s: %v", name, err)
	}
	took := time.Since(begin)
	rss, _ := anonymousMemory(mt.pid)
	fmt.Printf("%-40s %10v   RssAnon %6d MiB\n", name, took.Round(time.Millisecond), rss>>20)
}

// endMemoryWatch ends the watching of a run of the member.
func (mt *memberTest) endMemoryWatch(m *memoryWatch) {
	mt.t.Helper()
	most, err := m.finish()
	if err != nil {
		mt.t.Error(err)
	}
	fmt.Printf("%-40s %10s   RssAnon %6d MiB of %d\n", "most memory", "", most>>20, m.limit>>20)
}

func (mt *memberTest) connect() {
	mt.t.Helper()
	for _, c := range mt.clients {
		_ = c.Close()
	}
	mt.clients, mt.pid = mt.clients[:0], mt.server.Pid()
	for range connections {
		c, err := clientv3.New(clientv3.Config{
			Endpoints: []string{mt.server.Endpoint()}, DialTimeout: time.Minute, Logger: zap.NewNop(),
			MaxCallSendMsgSize: math.MaxInt32, MaxCallRecvMsgSize: math.MaxInt32,
		})
		if err != nil {
			mt.t.Fatal(err)
		}
		mt.clients = append(mt.clients, c)
	}
}

// rawKV is the KV service of a connection without the client's retries.
func (mt *memberTest) rawKV() pb.KVClient {
	return pb.NewKVClient(mt.server.Dial(grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32))))
}

// putAllKeys puts all keys, each once.
func (mt *memberTest) putAllKeys(ctx context.Context) error {
	for i := range mt.keys {
		mt.want.addExpected(i)
	}
	status, err := mt.clients[0].Get(ctx, "none")
	if err != nil {
		return err
	}
	mt.first = status.Header.Revision + 1
	var next, done atomic.Int64
	begin, tick := time.Now(), time.NewTicker(10*time.Second)
	defer tick.Stop()
	group, ctx := errgroup.WithContext(ctx)
	for i := range connections * writers {
		group.Go(func() error {
			for {
				from := int(next.Add(perTxn)) - perTxn
				if from >= mt.keys {
					return nil
				}
				to := min(from+perTxn, mt.keys)
				puts := make([]clientv3.Op, 0, perTxn)
				for k := from; k < to; k++ {
					puts = append(puts, clientv3.OpPut(key(k), string(appendValue(nil, k))))
				}
				if err := mt.put(ctx, mt.clients[i%connections], key(from), puts); err != nil {
					return err
				}
				done.Add(int64(to - from))
				select {
				case <-tick.C:
					rate := float64(done.Load()) / time.Since(begin).Seconds()
					fmt.Printf("  %d of %d keys, %.0f a second\n", done.Load(), mt.keys, rate)
				default:
				}
			}
		})
	}
	return group.Wait()
}

// put puts keys, of which first is one, once: whether it has been done is asked by the first key of
// those that are put together.
func (mt *memberTest) put(ctx context.Context, c *clientv3.Client, first string, puts []clientv3.Op) error {
	for {
		_, err := c.Txn(ctx).If(clientv3.Compare(clientv3.CreateRevision(first), "=", 0)).Then(puts...).Commit()
		if err == nil || ctx.Err() != nil {
			return err
		}
		// A disk that is behind: the load is as fast as it can be.
		if !strings.Contains(err.Error(), "too many requests") && !strings.Contains(err.Error(), "timed out") {
			return err
		}
	}
}

// readKeys reads random keys, and says how long that takes.
func (mt *memberTest) readKeys(ctx context.Context) error {
	var value []byte
	took := make([]time.Duration, min(mt.keys/10, 10_000))
	for n := range took {
		i := rand.IntN(mt.keys)
		begin := time.Now()
		res, err := mt.clients[n%connections].Get(ctx, key(i))
		if err != nil {
			return err
		}
		took[n] = time.Since(begin)
		if value = appendValue(value[:0], i); len(res.Kvs) != 1 || string(res.Kvs[0].Value) != string(value) {
			return fmt.Errorf("%s has another value", key(i))
		}
	}
	slices.Sort(took)
	fmt.Printf("  a get: median %v, p99 %v\n", took[len(took)/2], took[len(took)*99/100])
	return nil
}

// readPages reads pages from random keys on.
func (mt *memberTest) readPages(ctx context.Context) error {
	_, end := keyRange()
	for range min(200, mt.keys/500) {
		from := rand.IntN(mt.keys)
		res, err := mt.clients[0].Get(ctx, key(from), clientv3.WithRange(end), clientv3.WithLimit(500))
		if err != nil {
			return err
		}
		if n := min(500, mt.keys-from); len(res.Kvs) != n || res.Count != int64(mt.keys-from) {
			return fmt.Errorf("a page from %d on has %d keys of %d", from, len(res.Kvs), res.Count)
		}
		for n, kv := range res.Kvs {
			if string(kv.Key) != key(from+n) {
				return fmt.Errorf("%s comes after %d keys from %s on", kv.Key, n, key(from))
			}
		}
	}
	return nil
}

func (mt *memberTest) countKeys(ctx context.Context) error {
	prefix, _ := keyRange()
	for range 100 {
		res, err := mt.clients[0].Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
		if err != nil {
			return err
		}
		if res.Count != int64(mt.keys) {
			return fmt.Errorf("%d keys, want %d", res.Count, mt.keys)
		}
	}
	return nil
}
