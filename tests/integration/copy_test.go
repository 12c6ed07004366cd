package integration

import (
	"bytes"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/tests/harness"
)

var copies = flag.Int("copies", 4, "how many copies of a running member's data directory are made for each engine")

// copiesOfAServer is after how many copies the test goes on with a new member: its directory keeps
// all files for minutes, and each copy takes longer.
const copiesOfAServer = 5

// TestCopyWhileRunning copies the data directory of a member under load, as "kubeadm upgrade" does,
// and starts a member on each copy. It must have every write that was acknowledged before the copy
// began, and of the later ones a prefix.
func TestCopyWhileRunning(t *testing.T) {
	for _, engine := range harness.Engines() {
		t.Run(engine, func(t *testing.T) {
			rng := rand.New(rand.NewPCG(1, uint64(len(engine))))
			for from := 0; from < *copies; from += copiesOfAServer {
				t.Run(fmt.Sprint("from ", from), func(t *testing.T) {
					copyRunning(t, rng, engine, from, min(from+copiesOfAServer, *copies))
				})
			}
		})
	}
}

func copyRunning(t *testing.T, rng *rand.Rand, engine string, from, to int) {
	// Few entries between flushes, so that tables, checkpoints and segments come and go while they
	// are copied.
	server := harness.Start(t, harness.Dolmen, harness.Options{Engine: engine, Args: []string{"--snapshot-count=200"}})
	l := startCopyLoad(t, server)
	defer l.stop()
	for i := from; i < to; i++ {
		l.resume()
		l.awaitWrites(200 + rng.IntN(500))
		before := l.acknowledged()
		dir := filepath.Join(t.TempDir(), "copy")
		way := copyWays[i%len(copyWays)]
		name := fmt.Sprintf("copy %d, %s", i, way.name)
		err := way.copy(copier{rng, l}, server.DataDir, dir)
		l.pause()
		require.NoError(t, err, name)
		report, status := runToolFor(t, engine, "check", "--data-dir", dir)
		require.Zero(t, status, "%s: %s", name, report)
		checkCopy(t, engine, dir, before, name)
		require.NoError(t, os.RemoveAll(dir))
	}
}

const (
	copyWriters  = 4
	copyKeys     = 100 // of a writer, in turns
	copyValue    = 8 << 10
	compactEvery = 500
	leaseEvery   = 100
)

// copyLoad is writers that put numbers, each in its own order, unless they are paused. Key
// n%copyKeys of a writer has the newest number n, and one more key has it in its name.
type copyLoad struct {
	paused  sync.RWMutex // a writer holds it for reading during a write
	pausing bool         // the test holds it
	t       *testing.T
	cancel  context.CancelFunc
	ended   sync.WaitGroup
	acked   [copyWriters]atomic.Int64
	wrote   chan struct{} // gets a value after each write that the test waits for
	failed  chan struct{} // closed when a writer has failed
	fail    func()
}

func startCopyLoad(t *testing.T, server *harness.Server) *copyLoad {
	ctx, cancel := context.WithCancel(t.Context())
	l := &copyLoad{t: t, cancel: cancel, wrote: make(chan struct{}), failed: make(chan struct{})}
	l.fail = sync.OnceFunc(func() { close(l.failed) })
	l.pause()
	for i := range copyWriters {
		conn := server.Dial()
		l.ended.Go(func() {
			defer conn.Close()
			w := copyWriter{pb.NewKVClient(conn), pb.NewLeaseClient(conn), i}
			for n := int64(1); ctx.Err() == nil; n++ {
				l.paused.RLock()
				err := w.write(ctx, n)
				l.paused.RUnlock()
				if err != nil {
					if ctx.Err() == nil {
						t.Errorf("writer %d: %v", i, err)
						l.fail()
					}
					return
				}
				l.acked[i].Store(n)
				select {
				case l.wrote <- struct{}{}:
				default:
				}
			}
		})
	}
	return l
}

type copyWriter struct {
	kv     pb.KVClient
	leases pb.LeaseClient
	number int
}

// write puts a number, removes the key that was named after the one before, and now and then
// compacts, or makes a key that expires.
func (w copyWriter) write(ctx context.Context, n int64) error {
	put := func(key, value []byte) *pb.RequestOp {
		return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: key, Value: value}}}
	}
	resp, err := w.kv.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{
		put(copyKey(w.number, n), copyContent(n)),
		{Request: &pb.RequestOp_RequestDeleteRange{
			RequestDeleteRange: &pb.DeleteRangeRequest{Key: newestKey(w.number, n-1)},
		}},
		put(newestKey(w.number, n), nil),
	}})
	if err != nil {
		return err
	}
	if n%compactEvery == 0 {
		_, err = w.kv.Compact(ctx, &pb.CompactionRequest{Revision: resp.Header.Revision - copyWriters*copyKeys})
		if err != nil && !strings.Contains(err.Error(), "compacted") { // another writer was faster
			return err
		}
	}
	if n%leaseEvery == 0 {
		lease, err := w.leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 1})
		if err != nil {
			return err
		}
		_, err = w.kv.Put(ctx, &pb.PutRequest{Key: fmt.Appendf(nil, "expires/%d/%d", w.number, n), Lease: lease.ID})
		if err != nil && !strings.Contains(err.Error(), "lease not found") {
			return err
		}
	}
	return nil
}

func (l *copyLoad) pause() {
	l.paused.Lock()
	l.pausing = true
}

func (l *copyLoad) resume() {
	l.pausing = false
	l.paused.Unlock()
}

func (l *copyLoad) stop() {
	l.cancel()
	if l.pausing {
		l.resume()
	}
	l.ended.Wait()
}

func (l *copyLoad) awaitWrites(n int) {
	for range n {
		select {
		case <-l.wrote:
		case <-l.failed:
			l.t.FailNow()
		}
	}
}

func (l *copyLoad) acknowledged() (n [copyWriters]int64) {
	for i := range n {
		n[i] = l.acked[i].Load()
	}
	return n
}

func copyKey(writer int, n int64) []byte   { return fmt.Appendf(nil, "%d/%03d", writer, n%copyKeys) }
func newestKey(writer int, n int64) []byte { return fmt.Appendf(nil, "newest/%d/%d", writer, n) }

// copyContent is a number and bytes that follow from it, which no engine can pack.
func copyContent(n int64) []byte {
	value := bytes.NewBuffer(fmt.Appendf(nil, "%d:", n))
	for rng := rand.New(rand.NewPCG(uint64(n), 0)); value.Len() < copyValue; {
		value.WriteString(strconv.FormatUint(rng.Uint64(), 36))
	}
	return value.Bytes()
}

// checkCopy starts a member on a copy and compares what it has with what was acknowledged.
func checkCopy(t *testing.T, engine, dir string, before [copyWriters]int64, name string) {
	t.Helper()
	server := harness.Start(t, harness.Dolmen, harness.Options{Engine: engine, DataDir: dir})
	defer server.Kill()
	conn := server.Dial()
	defer conn.Close()
	kv := pb.NewKVClient(conn)
	for i, acked := range before {
		prefix := fmt.Sprintf("newest/%d/", i)
		resp, err := kv.Range(t.Context(),
			&pb.RangeRequest{Key: []byte(prefix), RangeEnd: fmt.Appendf(nil, "newest/%d0", i)})
		require.NoError(t, err, name)
		require.Len(t, resp.Kvs, 1, "%s: writer %d: the newest number replaces the one before", name, i)
		newest, err := strconv.ParseInt(strings.TrimPrefix(string(resp.Kvs[0].Key), prefix), 10, 64)
		require.NoError(t, err, name)
		require.GreaterOrEqual(t, newest, acked, "%s: writer %d: acknowledged writes are missing", name, i)
		for n := newest; n > max(0, newest-copyKeys); n-- {
			resp, err := kv.Range(t.Context(), &pb.RangeRequest{Key: copyKey(i, n)})
			require.NoError(t, err, name)
			require.Len(t, resp.Kvs, 1, name)
			require.True(t, bytes.Equal(copyContent(n), resp.Kvs[0].Value),
				"%s: writer %d, whose newest number is %d: number %d", name, i, newest, n)
		}
	}
	_, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte("after"), Value: []byte("copy")})
	require.NoError(t, err, name)
}

// copyWays are the orders in which files are copied, and the speeds.
var copyWays = []struct {
	name string
	copy func(c copier, from, to string) error
}{
	{"cp -r", func(_ copier, from, to string) error {
		if text, err := exec.Command("cp", "-r", from, to).CombinedOutput(); err != nil {
			return fmt.Errorf("%w: %s", err, text)
		}
		return nil
	}},
	{"shuffled, slowly", func(c copier, from, to string) error {
		return c.directory(from, to, func(names []os.DirEntry) {
			c.rng.Shuffle(len(names), func(i, j int) { names[i], names[j] = names[j], names[i] })
		})
	}},
	{"reversed, slowly", func(c copier, from, to string) error {
		return c.directory(from, to, slices.Reverse[[]os.DirEntry])
	}},
	{"in order, slowly", func(c copier, from, to string) error {
		return c.directory(from, to, func([]os.DirEntry) {})
	}},
}

// copier copies a directory as cp does: it lists each one, then copies one file after the other.
// Between them, and within large ones, it waits for writes, so that the files change meanwhile.
type copier struct {
	rng  *rand.Rand
	load *copyLoad
}

func (c copier) directory(from, to string, order func([]os.DirEntry)) error {
	names, err := os.ReadDir(from)
	if err != nil {
		return err
	}
	if err := os.Mkdir(to, 0o700); err != nil {
		return err
	}
	order(names)
	for _, e := range names {
		source, target := filepath.Join(from, e.Name()), filepath.Join(to, e.Name())
		if e.IsDir() {
			err = c.directory(source, target, order)
		} else {
			err = c.file(source, target)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (c copier) file(from, to string) (err error) {
	c.load.awaitWrites(c.rng.IntN(10))
	source, err := os.Open(from)
	if err != nil {
		return err
	}
	defer source.Close()
	target, err := os.Create(to)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, target.Close()) }()
	for {
		_, err := io.CopyN(target, source, 4<<20+int64(c.rng.IntN(1<<20)))
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		c.load.awaitWrites(c.rng.IntN(5))
	}
}
