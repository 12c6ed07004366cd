package online

import (
	"context"
	"io"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/embed"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// loneSite is a site of one member, which keeps its data and its address over restarts.
type loneSite struct {
	*clientv3.Client
	t        *testing.T
	dir, url string
	flags    []string
	member   *embed.Member
}

func startLoneSite(t *testing.T, flags ...string) *loneSite {
	s := &loneSite{t: t, dir: t.TempDir(), flags: flags}
	s.start()
	s.flags = append(s.flags, "--listen-client-urls="+s.url, "--advertise-client-urls="+s.url)
	t.Cleanup(s.stop)
	return s
}

func (s *loneSite) start() {
	cfg := embed.NewConfig()
	cfg.DataDir, cfg.Flags = s.dir, s.flags
	var err error
	s.member, err = embed.Start(s.t.Context(), cfg)
	require.NoError(s.t, err)
	s.url = s.member.Endpoints()[0]
	s.Client, err = clientv3.New(clientv3.Config{Endpoints: []string{s.url}})
	require.NoError(s.t, err)
}

func (s *loneSite) stop() {
	if s.member != nil {
		s.Close()
		require.NoError(s.t, s.member.Close(context.Background()))
		s.member = nil
	}
}

func (s *loneSite) do(ops ...clientv3.Op) {
	s.t.Helper()
	for _, op := range ops {
		_, err := s.Do(s.t.Context(), op)
		require.NoError(s.t, err)
	}
}

// run runs a command at the site, and returns both of its outputs.
func (s *loneSite) run(status int, args string) string {
	s.t.Helper()
	out, errs := run(s.t, s.url, status, strings.Fields(args)...)
	return out + errs
}

// await waits until a linearizable read of a key returns a value or an error with a text.
func (s *loneSite) await(key, text string) {
	s.t.Helper()
	require.Eventually(s.t, func() bool {
		res, err := s.Get(s.t.Context(), key)
		if err != nil {
			return strings.Contains(err.Error(), text)
		}
		return len(res.Kvs) == 1 && string(res.Kvs[0].Value) == text
	}, time.Minute, 20*time.Millisecond)
}

// loseSource makes the standby b take over without the last writes of a, which then gets fenced.
func loseSource(a, b *loneSite, lost ...clientv3.Op) {
	b.stop()
	a.do(lost...)
	a.stop()
	b.start()
	b.run(command.StatusOK, "cluster take-over --accept-data-loss --yes")
	a.start()
	a.await("any", "fenced")
}

func TestLostWrites(t *testing.T) {
	slowtest.Skip(t)
	a := startLoneSite(t)
	a.do(clientv3.OpPut("color", "red"), clientv3.OpPut("gone", "soon"))
	lease, err := a.Grant(t.Context(), 3600)
	require.NoError(t, err)
	b := startLoneSite(t, "--standby-of="+a.url)
	b.await("gone", "soon")
	loseSource(a, b, clientv3.OpPut("color", "blue"), clientv3.OpDelete("gone"),
		clientv3.OpPut("lock", "", clientv3.WithLease(lease.ID)), clientv3.OpPut("new", "one"))

	file := filepath.Join(t.TempDir(), "lost.json")
	out := a.run(command.StatusOK, "cluster lost-writes --export "+file)
	require.Contains(t, out, "changed  color  3 B -> 4 B  revision 4\ndeleted  gone  4 B\n"+
		"created  lock  0 B  revision 6  with a lease\ncreated  new  3 B  revision 7\n"+
		"After revision 3, up to 7: 2 created, 1 changed, 1 deleted.\nExported 2 keys.")
	b.run(command.StatusOK, "import --overwrite --yes "+file)
	b.await("color", "blue")
	b.await("new", "one")

	require.Regexp(t, `^\{"change":"deleted","key":"Z29uZQ==","before":.*\}\n\{"after":3,"revision":7,.*"deleted":1\}\}\n$`,
		a.run(command.StatusOK, "cluster lost-writes --json --prefix g"))
	require.Contains(t, a.run(command.StatusFailed, "cluster lost-writes --export "+file), "exists")
	require.Contains(t, a.run(command.StatusFailed, "cluster lost-writes --endpoints "+a.url+","+b.url), "two clusters")
	require.Contains(t, b.run(command.StatusFailed, "cluster lost-writes"), "at the old site, with --after=3")
	require.Contains(t, b.run(command.StatusOK, "cluster lost-writes --after 3 --values"), "has compacted its history")

	snapshot, err := a.SnapshotWithVersion(t.Context())
	require.NoError(t, err)
	defer snapshot.Snapshot.Close()
	saved, err := io.ReadAll(snapshot.Snapshot)
	require.NoError(t, err)
	require.Contains(t, string(saved), "blue", "a fenced site still gives out its data")
}

// TestLostWritesWithUsers: only an administrator learns the fork.
func TestLostWritesWithUsers(t *testing.T) {
	a := startLoneSite(t, "--bcrypt-cost=4")
	must := func(_ any, err error) { require.NoError(t, err) }
	must(a.UserAdd(t.Context(), "root", "secret"))
	must(a.UserGrantRole(t.Context(), "root", "root"))
	must(a.AuthEnable(t.Context()))

	b := startLoneSite(t, "--standby-of="+a.url, "--standby-user=root:secret")
	began := b.run(command.StatusOK, "cluster take-over --drill --yes --user=root:secret")
	jump := regexp.MustCompile(`jumped from \d+ to (\d+)`).FindStringSubmatch(began)
	require.NotNil(t, jump, began)

	require.Regexp(t, `^After revision `+jump[1]+`, .* 0 deleted.\n$`,
		b.run(command.StatusOK, "cluster lost-writes --user=root:secret"))
	require.Contains(t, b.run(command.StatusFailed, "cluster lost-writes"), "--user")
}
