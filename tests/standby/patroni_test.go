//go:build outages

package standby

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
	"github.com/dolmen-io/dolmen/tests/harness/site"
)

const (
	askRole = "SELECT CASE WHEN pg_is_in_recovery() THEN 'replica' ELSE 'primary' END"
	askRows = "SELECT string_agg(name, ',' ORDER BY name) FROM marks"
)

// With the steps of the page, PostgreSQL never has two primaries.
func TestPatroni(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.foundForBalancers(1)
	proxyA, proxyB := startBalancer(w, w.a.network), startBalancer(w, w.b.network)
	a, b := newDatabase(w.a), newDatabase(w.b)
	primaries := samplePrimaries(t, a, b)

	a.start()
	a.awaitRenewals()
	a.execute("CREATE TABLE marks AS SELECT 'before' AS name")
	b.start()
	b.awaitAnswer(askRows, "before")

	// Patroni restarts a primary that loses its lock.
	const askStart = "SELECT pg_postmaster_start_time()"
	started := a.execute(askStart)
	for _, to := range []*cluster{w.b, w.a} {
		to.dolmen("cluster", "take-over")
		a.awaitRenewals()
		require.Equal(t, started, a.execute(askStart))
		to.other().awaitFollowing()
	}

	// Step 1: site A dies with a transaction that B lacks.
	w.link.Cut()
	a.execute("INSERT INTO marks VALUES ('lost')")
	a.patroni.Kill()
	proxyA.process.Kill()
	w.a.kill()

	// Steps 2 and 3.
	proxyB.disableSiteA()
	w.b.typeFromPage("--accept-data-loss")
	b.awaitAnswer(askRole, "primary")
	b.execute("INSERT INTO marks VALUES ('after')")

	// Step 4. Until the link is back, the old site would let its Patroni have the lock.
	w.a.start()
	w.a.put("unfenced", "")
	require.Error(t, w.a.checkSaysFenced(t.Context()))
	w.link.Heal()
	w.a.rejoinByPage()

	// Steps 5 and 6.
	proxyA.start()
	a.start()
	proxyB.enableSiteA()
	a.awaitAnswer(askRows, "after,before")
	b.awaitRenewals()
	b.execute("INSERT INTO marks VALUES ('rejoined')")
	a.awaitAnswer(askRows, "after,before,rejoined")
	require.Equal(t, "replica", a.execute(askRole))
	require.Equal(t, []string{"a", "b"}, primaries())
	require.Zero(t, w.b.countLogged("/readyz/primary"), "a standby logs the health checks as errors")
}

// samplePrimaries asks the servers in turn until stop is called. stop returns the sites that were
// primary, in order and without immediate repeats. So two primaries show as alternating names.
func samplePrimaries(t *testing.T, servers ...*database) (stop func() []string) {
	var names []string
	var sampling sync.WaitGroup
	t.Cleanup(sampling.Wait)
	ctx, cancel := context.WithCancel(t.Context())
	sampling.Go(func() {
		for deadline.Sleep(ctx, 200*time.Millisecond) {
			for _, d := range servers {
				if role, _ := d.query(ctx, askRole); role == "primary" {
					names = append(names, d.c.name)
				}
			}
		}
	})

	return func() []string {
		cancel()
		sampling.Wait()
		return slices.Compact(names)
	}
}

// patroniConfig continues the block of the page, which ends within the section "postgresql".
const patroniConfig = `
  listen: ADDRESS:5432
  connect_address: ADDRESS:5432
  bin_dir: PROGRAMS
  data_dir: DIR/data
  pgpass: DIR/pgpass
  authentication: {superuser: {username: postgres}, replication: {username: replicator}}
  pg_hba: [local all all trust, host all all all trust, host replication all all trust]
  parameters: {unix_socket_directories: DIR, shared_buffers: 16MB, dynamic_shared_memory_type: mmap, fsync: "off"}
  basebackup: [no-sync, checkpoint: fast]
scope: shop
name: NAME
restapi: {listen: "ADDRESS:8008", connect_address: "ADDRESS:8008"}
watchdog: {mode: "off"}
bootstrap:
  dcs: {loop_wait: 1} # so that renewals fall into the switches
  initdb: [data-checksums, no-sync]
`

// database is Patroni with its PostgreSQL at a site.
type database struct {
	c             *cluster
	programs, dir string
	patroni       *proc.Process
}

func newDatabase(c *cluster) *database {
	t := c.w.t
	servers, _ := filepath.Glob("/usr/lib/postgresql/*/bin/postgres")
	require.NotEmpty(t, servers, "run .ci/deps patroni")

	// PostgreSQL does not run as root, and only root can enter t.TempDir.
	dir, err := os.MkdirTemp("", "dolmen-patroni-")
	require.NoError(t, err)
	t.Cleanup(func() { os.RemoveAll(dir) })
	d := &database{c: c, programs: filepath.Dir(servers[0]), dir: dir}

	values := strings.NewReplacer("ADDRESS", c.address(1), "PROGRAMS", d.programs, "DIR", dir, "NAME", c.name)
	servertest.WriteFile(t, dir, "patroni.yml", []byte(readPageBlock(t, "etcd3:")+values.Replace(patroniConfig)))
	c.w.shell(c.network, "chown -R postgres: %s", site.Quote(dir))
	return d
}

// start starts Patroni in its own namespaces, so that a kill also ends PostgreSQL and frees its
// shared memory.
func (d *database) start() {
	// The shell stays as the first process. One that changes its user would outlive unshare.
	words := (site.OwnProcesses + " --ipc").Wrap("sh", "-c",
		"setpriv --reuid=postgres --regid=postgres --clear-groups patroni patroni.yml; exit $?")
	cmd := d.c.network.Command(d.c.w.t.Context(), words...)
	cmd.Dir, cmd.Env = d.dir, []string{"PATH=/usr/bin:/bin", "HOME=" + d.dir}
	d.patroni = harness.StartProcess(d.c.w.t, cmd)
}

// awaitRenewals waits until Patroni has renewed its lock a few more times.
func (d *database) awaitRenewals() {
	count := func() int { return strings.Count(d.patroni.Output.String(), "the leader with the lock") }
	want := count() + 3
	d.c.w.await("Patroni at "+d.c.name+" holds the lock", func(context.Context) error {
		if missing := want - count(); missing > 0 {
			return fmt.Errorf("%d renewals are missing", missing)
		}
		return nil
	})
}

// query runs a statement through the server's Unix socket, which works whatever the link does.
func (d *database) query(ctx context.Context, statement string) (string, error) {
	out, err := d.c.network.Command(ctx, filepath.Join(d.programs, "psql"), "--no-psqlrc", "--no-align",
		"--tuples-only", "--host="+d.dir, "--username=postgres", "--command="+statement).CombinedOutput()
	return strings.TrimSpace(string(out)), err
}

func (d *database) execute(statement string) string {
	d.c.w.t.Helper()
	answer, err := d.query(d.c.w.t.Context(), statement)
	require.NoError(d.c.w.t, err, answer)
	return answer
}

func (d *database) awaitAnswer(statement, want string) {
	d.c.w.t.Helper()
	d.c.w.await("PostgreSQL at "+d.c.name+" answers "+want, func(ctx context.Context) error {
		if answer, _ := d.query(ctx, statement); answer != want {
			return fmt.Errorf("it answers %q", answer)
		}
		return nil
	})
}
