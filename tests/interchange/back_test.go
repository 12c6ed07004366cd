package interchange

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// convertToEtcd makes the directory of a stopped member of ours etcd's.
func convertToEtcd(t *testing.T, engine string, s *harness.Server) {
	t.Helper()
	out := run(t, programFor(t, engine), "migrate", "back", "--data-dir="+s.DataDir)
	if !strings.Contains(out, "belongs to etcd again") {
		t.Errorf("migrate back says\n%s", out)
	}
}

// TestGivenBack: ours, etcd on the same directory, ours again, and after a crash etcd again;
// nothing may differ at any step.
func TestGivenBack(t *testing.T) {
	for _, engine := range engines {
		t.Run(engine, func(t *testing.T) {
			s := startServer(t, harness.Dolmen, engine, "")
			fill(t, newClient(t, s, false), 10, scaled(500, 300))
			enableAuth(t, newClient(t, s, false))
			c := newClient(t, s, true)
			full := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 5, Alarm: pb.AlarmType_NOSPACE}
			_, err := pb.NewMaintenanceClient(c.ActiveConnection()).Alarm(t.Context(), full)
			must(t, err)
			first := readContents(t, s, true)
			want := readContents(t, s, true, hashRevisions(first)...)
			s.Stop()

			convertToEtcd(t, engine, s)
			s.Kind = harness.Etcd
			s.Restart()
			requireEqual(t, "etcd on the directory of ours", want, readContents(t, s, true, want.hashedRevisions()...))
			checkAlice(t, s)
			c = newClient(t, s, true)
			_, err = c.AlarmDisarm(t.Context(), &clientv3.AlarmMember{MemberID: full.MemberID, Alarm: full.Alarm})
			must(t, err)
			fill(t, c, 11, 100)
			want = readContents(t, s, true, want.revision)
			s.Stop()

			s.Kind = harness.Dolmen
			s.Restart()
			requireEqual(t, "ours on what etcd went on with", want, readContents(t, s, true, want.hashedRevisions()...))
			fill(t, newClient(t, s, true), 12, 100)
			want = readContents(t, s, true, want.revision)
			s.Kill()

			convertToEtcd(t, engine, s)
			s.Kind = harness.Etcd
			s.Restart()
			requireEqual(t, "etcd on the directory of ours that was killed", want,
				readContents(t, s, true, want.hashedRevisions()...))
		})
	}
}

// TestClusterGivenBack takes a cluster back member by member while a client writes. One member has
// joined later, with a snapshot, and one is gone.
func TestClusterGivenBack(t *testing.T) {
	cluster := harness.StartCluster(t, harness.Dolmen, 3, harness.ClusterOptions{Options: harness.Options{
		NoFsync: true, Args: []string{"--snapshot-count=50", "--snapshot-catchup-entries=10"},
	}})
	w := newWriter(t, cluster.Endpoints())
	w.write(150)
	if i, url := cluster.PrepareMember(); i != 3 {
		t.Fatalf("the fourth member is number %d", i)
	} else {
		w.retry(func(ctx context.Context) error { _, err := w.c.MemberAdd(ctx, []string{url}); return err })
	}
	cluster.Restart(3)
	w.retry(func(ctx context.Context) error { _, err := w.c.MemberRemove(ctx, w.idOf("m0")); return err })
	cluster.MarkRemoved(0)
	w = newWriter(t, cluster.Endpoints()[1:])
	w.awaitEqualHashes()
	if !strings.Contains(cluster.Members[3].Log(), "applied snapshot") {
		t.Error("the member that joined has received no snapshot")
	}
	before := w.members()

	stop := w.keepWriting()
	for i := 1; i <= 3; i++ {
		m := cluster.Members[i]
		m.Stop()
		convertToEtcd(t, "", m)
		m.Kind = harness.Etcd
		cluster.Restart(i)
		w.awaitEqualHashes()
	}
	// And one comes to ours again.
	cluster.Members[2].Stop()
	cluster.Members[2].Kind = harness.Dolmen
	cluster.Restart(2)
	w.awaitEqualHashes()
	stop()
	w.checkWritten()
	if after := w.members(); after != before {
		t.Errorf("the members are\n%s\nand were\n%s", after, before)
	}
}

// writer is a client that remembers what was acknowledged. While keepWriting runs, written is its
// own.
type writer struct {
	t         *testing.T
	c         *clientv3.Client
	endpoints []string
	next      int
	written   map[string]int
}

func newWriter(t *testing.T, endpoints []string) *writer {
	t.Helper()
	c, err := clientv3.New(clientv3.Config{Endpoints: endpoints, DialTimeout: stepTimeout, Logger: zap.NewNop()})
	must(t, err)
	t.Cleanup(func() { c.Close() })
	return &writer{t: t, c: c, endpoints: endpoints, written: map[string]int{}}
}

// requestTimeout is how long one request may take: a cluster may change its leader, on a busy
// machine.
const requestTimeout = 10 * time.Second

// retry asks until it is granted.
func (w *writer) retry(ask func(context.Context) error) {
	w.t.Helper()
	end, cancel := context.WithTimeout(w.t.Context(), stepTimeout)
	defer cancel()
	look := time.NewTicker(20 * time.Millisecond)
	defer look.Stop()
	for {
		ctx, cancel := context.WithTimeout(end, requestTimeout)
		err := ask(ctx)
		cancel()
		if err == nil {
			return
		}
		select {
		case <-end.Done():
			w.t.Fatal(err)
		case <-look.C:
		}
	}
}

// put writes the next number, and reports whether it was acknowledged.
func (w *writer) put(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	w.next++
	key := fmt.Sprint("k", w.next%20)
	_, err := w.c.Put(ctx, key, strconv.Itoa(w.next))
	if err == nil {
		w.written[key] = w.next
	}
	return err == nil
}

func (w *writer) write(n int) {
	w.t.Helper()
	for n > 0 {
		if w.put(w.t.Context()) {
			n--
		}
		must(w.t, w.t.Context().Err())
	}
}

// keepWriting writes until stop is called.
func (w *writer) keepWriting() (stop func()) {
	ctx, cancel := context.WithCancel(w.t.Context())
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		pause := time.NewTicker(5 * time.Millisecond)
		defer pause.Stop()
		for ctx.Err() == nil {
			w.put(ctx)
			<-pause.C
		}
	}()
	return func() {
		cancel()
		<-ended
	}
}

// checkWritten fails if an acknowledged write is gone. Unacknowledged writes may be there too.
func (w *writer) checkWritten() {
	w.t.Helper()
	for key, n := range w.written {
		w.retry(func(ctx context.Context) error {
			res, err := w.c.Get(ctx, key)
			if err != nil {
				return err
			}
			if got, err := strconv.Atoi(string(res.Kvs[0].Value)); err != nil || got < n {
				w.t.Errorf("%s is %s, and %d was acknowledged", key, res.Kvs[0].Value, n)
			}
			return nil
		})
	}
	if len(w.written) == 0 {
		w.t.Error("nothing was acknowledged")
	}
}

// awaitEqualHashes waits until every member has come to the newest revision, and compares their
// checksums there.
func (w *writer) awaitEqualHashes() {
	w.t.Helper()
	var revision int64
	w.retry(func(ctx context.Context) error {
		res, err := w.c.Get(ctx, "k1")
		if err == nil {
			revision = res.Header.Revision
		}
		return err
	})
	sums := map[string][]string{}
	for _, endpoint := range w.endpoints {
		w.retry(func(ctx context.Context) error {
			res, err := w.c.HashKV(ctx, endpoint, revision)
			if err == nil {
				sum := fmt.Sprintf("%08x, compacted %d", res.Hash, res.CompactRevision)
				sums[sum] = append(sums[sum], endpoint)
			}
			return err
		})
	}
	if len(sums) != 1 {
		w.t.Errorf("the members do not agree at revision %d: %v", revision, sums)
	}
}

func (w *writer) listMembers() (members []*pb.Member) {
	w.t.Helper()
	w.retry(func(ctx context.Context) error {
		res, err := w.c.MemberList(ctx)
		if err == nil {
			members = res.Members
		}
		return err
	})
	return members
}

func (w *writer) members() string {
	w.t.Helper()
	var text strings.Builder
	for _, m := range w.listMembers() {
		fmt.Fprintf(&text, "%x %s %v %v\n", m.ID, m.Name, m.PeerURLs, m.ClientURLs)
	}
	return text.String()
}

func (w *writer) idOf(name string) uint64 {
	w.t.Helper()
	for _, m := range w.listMembers() {
		if m.Name == name {
			return m.ID
		}
	}
	w.t.Fatalf("there is no member %s", name)
	return 0
}
