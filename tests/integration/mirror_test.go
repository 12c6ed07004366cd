package integration

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

// mirrorLease is how long the leases of these tests have, in seconds: longer than any test, so that
// only the old cluster ends them.
const mirrorLease = 600

// writer writes to an old cluster as clients do until it refuses.
type writer struct {
	*clientv3.Client
	random *rand.Rand
	leases []clientv3.LeaseID
}

func (w *writer) key() string { return fmt.Sprintf("key/%03d", w.random.IntN(300)) }

// write changes something; some changes find nothing to do.
func (w *writer) write(ctx context.Context) error {
	var err error
	switch n := w.random.IntN(20); {
	case n == 0:
		_, err = w.Delete(ctx, w.key()[:6], clientv3.WithPrefix())
	case n == 1:
		var lease *clientv3.LeaseGrantResponse
		if lease, err = w.Grant(ctx, mirrorLease); err == nil {
			w.leases = append(w.leases, lease.ID)
		}
	case n == 2 && len(w.leases) > 2:
		_, err = w.Revoke(ctx, w.leases[0])
		w.leases = w.leases[1:]
	case n < 7 && len(w.leases) > 0:
		_, err = w.Put(ctx, w.key(), "leased", clientv3.WithLease(w.leases[len(w.leases)-1]))
	case n < 9:
		_, err = w.Txn(ctx).Then(clientv3.OpPut("a"+w.key(), "1"), clientv3.OpDelete(w.key()),
			clientv3.OpPut("b"+w.key(), "2")).Commit()
	default:
		_, err = w.Put(ctx, w.key(), strings.Repeat("x", w.random.IntN(2000)))
	}
	return err
}

// writers write until the old cluster is fenced. The function that is returned waits for that.
func writers(t *testing.T, endpoint string) (wait func()) {
	var all sync.WaitGroup
	ended := make([]error, 2)
	for i := range ended {
		c, ctx := newClient(t, endpoint)
		w := &writer{Client: c, random: rand.New(rand.NewPCG(uint64(i), 0))}
		all.Go(func() {
			// A pace that the mirror can follow on a busy machine, which has to come near before it
			// fences.
			pace := time.NewTicker(20 * time.Millisecond)
			defer pace.Stop()
			for ended[i] == nil {
				<-pace.C
				ended[i] = w.write(ctx)
			}
		})
	}
	return func() {
		all.Wait()
		for _, err := range ended {
			require.ErrorIs(t, err, rpctypes.ErrNoSpace)
		}
	}
}

// mirrorProcess is a running "dolmen mirror".
type mirrorProcess struct {
	t *testing.T
	*proc.Process
}

func startMirror(t *testing.T, from, to string, more ...string) *mirrorProcess {
	t.Helper()
	program, err := harness.DolmenPath()
	require.NoError(t, err)
	cmd := exec.Command(program, append([]string{"mirror", "--from", from, "--to", to}, more...)...)
	cmd.Env = append(cmd.Environ(), harness.QuickExit)
	return &mirrorProcess{t, harness.StartProcess(t, cmd)}
}

// end waits for its end and returns what it has printed.
func (m *mirrorProcess) end(status int) string {
	m.t.Helper()
	require.Equal(m.t, status, m.ExitStatus())
	return m.Output.String()
}

// awaitRevision waits until a cluster is at a revision.
func awaitRevision(t *testing.T, c *clientv3.Client, revision int64) {
	t.Helper()
	require.Eventually(t, func() bool {
		res, err := c.Get(t.Context(), "a", clientv3.WithCountOnly())
		return err == nil && res.Header.Revision >= revision
	}, memberPatience, 20*time.Millisecond)
}

// TestCopyAndCutOver moves from an etcd under load to ours: snapshot, mirror, which is killed once
// and ended once, and cut over.
func TestCopyAndCutOver(t *testing.T) {
	t.Parallel()
	old := harness.Start(t, harness.Etcd, harness.Options{NoFsync: true})
	from, ctx := newClient(t, old.Endpoint())
	wait := writers(t, old.Endpoint())
	awaitRevision(t, from, 100)

	file, dir := filepath.Join(t.TempDir(), "start.db"), filepath.Join(t.TempDir(), "new")
	_, status := runTool(t, "ctl", "--endpoints="+old.Endpoint(), "snapshot", "save", file)
	require.Zero(t, status)
	_, status = runTool(t, "snapshot", "restore", file, "--keep-revisions", "--data-dir="+dir,
		"--initial-cluster=default="+harness.AdvertisedPeer,
		"--initial-advertise-peer-urls="+harness.AdvertisedPeer,
		"--storage-engine="+cmp.Or(os.Getenv("DOLMEN_TEST_ENGINE"), "pebble"))
	require.Zero(t, status)

	address := servertest.Address(t)
	first := startMirror(t, old.Endpoint(), address) // it waits for the member
	harness.Start(t, harness.Dolmen,
		harness.Options{NoFsync: true, DataDir: dir, Args: []string{"--listen-client-urls=http://" + address}})
	to, _ := newClient(t, address)
	further := func() {
		res, err := to.Get(ctx, "a")
		require.NoError(t, err)
		awaitRevision(t, to, res.Header.Revision+100)
	}
	further()
	require.NoError(t, first.Signal(syscall.SIGKILL))
	first.end(proc.Killed)
	second := startMirror(t, old.Endpoint(), address)
	further()
	require.NoError(t, second.Signal(syscall.SIGINT))
	require.Contains(t, second.end(0), "The mirror has ended.")

	out := startMirror(t, old.Endpoint(), address, "--cut-over").end(0)
	require.Contains(t, out, "Now point the clients to "+address)
	wait()
	sameClusters(t, ctx, from, to)

	_, err := to.Put(ctx, "a", "from a client of the new cluster")
	require.NoError(t, err)
	require.Contains(t, startMirror(t, old.Endpoint(), address).end(1), "it has changes of its own")
}

// TestForgottenMirror: a mirror that still runs when another one cuts over ends, and leaves the new
// cluster as it is.
func TestForgottenMirror(t *testing.T) {
	t.Parallel()
	old := harness.Start(t, harness.Etcd, harness.Options{NoFsync: true})
	renewed := harness.Start(t, harness.Dolmen, harness.Options{NoFsync: true})
	from, ctx := newClient(t, old.Endpoint())
	to, _ := newClient(t, renewed.Endpoint())
	forgotten := startMirror(t, old.Endpoint(), renewed.Endpoint())
	lease, err := from.Grant(ctx, mirrorLease)
	require.NoError(t, err)
	_, err = from.Put(ctx, "held", "", clientv3.WithLease(lease.ID))
	require.NoError(t, err)
	awaitRevision(t, to, 2)
	startMirror(t, old.Endpoint(), renewed.Endpoint(), "--cut-over").end(0)

	_, err = from.Revoke(ctx, lease.ID) // its client renews it in the new cluster
	require.NoError(t, err)
	require.Contains(t, forgotten.end(1), "the old cluster is fenced, as after a cut-over")
	held, err := to.TimeToLive(ctx, lease.ID, clientv3.WithAttachedKeys())
	require.NoError(t, err)
	require.Len(t, held.Keys, 1)
}

// sameClusters compares keys, history and leases.
func sameClusters(t *testing.T, ctx context.Context, from, to *clientv3.Client) {
	t.Helper()
	want, err := from.Get(ctx, "\x00", clientv3.WithFromKey())
	require.NoError(t, err)
	got, err := to.Get(ctx, "\x00", clientv3.WithFromKey())
	require.NoError(t, err)
	require.Equal(t, want.Header.Revision, got.Header.Revision)
	require.Len(t, got.Kvs, len(want.Kvs))
	for i, kv := range want.Kvs {
		require.True(t, proto.Equal(kv, got.Kvs[i]), "%v and %v", kv, got.Kvs[i])
	}
	hashes := map[uint32]bool{}
	granted := map[*clientv3.Client][]string{}
	for _, c := range []*clientv3.Client{from, to} {
		_, err := c.Compact(ctx, want.Header.Revision/2, clientv3.WithCompactPhysical())
		require.NoError(t, err)
		hash, err := c.HashKV(ctx, c.Endpoints()[0], want.Header.Revision)
		require.NoError(t, err)
		hashes[hash.Hash] = true
		leases, err := c.Leases(ctx)
		require.NoError(t, err)
		for _, l := range leases.Leases {
			lease, err := c.TimeToLive(ctx, l.ID, clientv3.WithAttachedKeys())
			require.NoError(t, err)
			granted[c] = append(granted[c], fmt.Sprintf("%x %d %d", l.ID, lease.GrantedTTL, len(lease.Keys)))
		}
	}
	require.Len(t, hashes, 1, "the hashes of the whole history differ")
	// One without keys that ended in the old cluster while no mirror ran ends by itself.
	ends := func(lease string) bool {
		return !slices.Contains(granted[from], lease) && strings.HasSuffix(lease, " 0")
	}
	require.ElementsMatch(t, granted[from], slices.DeleteFunc(granted[to], ends))
}
