package integration

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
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
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/tests/harness"
)

var auditFaultRounds = flag.Int("audit-rounds", 3, "rounds of kills and full disks in TestAuditUnderFaults")

// auditDisk is a small file system for an audit log. It outlives the members that write to it.
type auditDisk struct {
	t   *testing.T
	dir string
	// canFill is false if the system gives a process no mounts of its own. dir is then an ordinary
	// one.
	canFill bool
}

func newAuditDisk(t *testing.T) *auditDisk {
	dir, canFill := mountVolume(t, "tmpfs", "48m")
	return &auditDisk{t: t, dir: dir, canFill: canFill}
}

func (d *auditDisk) path() string { return filepath.Join(d.dir, "audit.log") }

func (d *auditDisk) logs() []string {
	paths, err := filepath.Glob(filepath.Join(d.dir, "audit*"))
	require.NoError(d.t, err)
	return paths
}

// fill fills the disk. The last page of the log may still have room for some lines.
func (d *auditDisk) fill() {
	require.ErrorIs(d.t, os.WriteFile(filepath.Join(d.dir, "filler"), make([]byte, 49<<20), 0o600), syscall.ENOSPC)
}

func (d *auditDisk) free() { require.NoError(d.t, os.Remove(filepath.Join(d.dir, "filler"))) }

// moveOldFiles moves the rotated files to another directory.
func (d *auditDisk) moveOldFiles(to string) {
	for _, path := range d.logs() {
		if path != d.path() {
			require.NoError(d.t, exec.Command("mv", "--backup=numbered", path, to).Run())
		}
	}
}

// awaitPage waits until a path of a member answers with a status, and returns the text.
func awaitPage(t *testing.T, s *harness.Server, path string, status int) (text string) {
	t.Helper()
	client := s.HTTPClient()
	require.Eventually(t, func() bool {
		res, err := client.Get(s.URL() + path)
		if err != nil {
			return false
		}
		defer res.Body.Close()
		body, _ := io.ReadAll(res.Body)
		text = string(body)
		return res.StatusCode == status
	}, 20*time.Second, 20*time.Millisecond, "%s does not answer %d", path, status)
	return text
}

// readAuditLines returns the whole lines of some files.
func readAuditLines(t *testing.T, paths ...string) (lines []auditedLine) {
	for _, path := range paths {
		content, err := os.ReadFile(path)
		require.NoError(t, err)
		for text := range strings.Lines(string(content)) {
			if l := (auditedLine{}); json.Unmarshal([]byte(text), &l) == nil {
				lines = append(lines, l)
			}
		}
	}
	return lines
}

// putLoad puts long keys from many goroutines, and remembers those that were acknowledged.
type putLoad struct {
	mu    sync.Mutex
	acked map[string]int64 // the revision of each key
}

func (l *putLoad) count() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.acked)
}

// start puts keys until the returned function is called.
func (l *putLoad) start(t *testing.T, conn *grpc.ClientConn) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var writers sync.WaitGroup
	for i := range 32 {
		writers.Go(func() {
			for ctx.Err() == nil {
				// A worker executes a long write, and the connection's reader the others.
				put := &pb.PutRequest{Key: fmt.Appendf(nil, "%0900d", rand.Uint64())}
				if i == 0 {
					put.Value = make([]byte, 33<<10)
				}
				if res, err := pb.NewKVClient(conn).Put(ctx, put, grpc.WaitForReady(true)); err == nil {
					l.mu.Lock()
					l.acked[string(put.Key)] = res.Header.Revision
					l.mu.Unlock()
				}
			}
		})
	}
	t.Cleanup(writers.Wait)
	return func() { cancel(); writers.Wait() }
}

// TestAuditUnderFaults kills a busy member and fills the disk of its audit log, which is rotated
// meanwhile. Each acknowledged write has its line, and the chain is whole.
func TestAuditUnderFaults(t *testing.T) {
	t.Parallel()
	disk, archive := newAuditDisk(t), t.TempDir()
	c := harness.StartCluster(t, harness.Dolmen, 1, harness.ClusterOptions{Options: harness.Options{Args: []string{
		"--audit-level=write", "--audit-policy=block", "--audit-log=" + disk.path(), "--audit-max-size=1",
		"--audit-max-backups=0",
	}}})
	member, load := c.Members[0], &putLoad{acked: map[string]int64{}}
	awaitPuts := func(n int) {
		n += load.count()
		require.Eventually(t, func() bool { return load.count() >= n }, time.Minute, time.Millisecond)
	}

	for round := range *auditFaultRounds {
		stop := load.start(t, member.Dial())
		awaitPuts(1000 + rand.IntN(1000))

		// The rounds are: a kill, a full disk and later a kill, and a kill while the disk is full.
		fills := disk.canFill && round%3 > 0
		if fills {
			disk.fill()
			require.Contains(t, awaitPage(t, member, "/readyz", http.StatusServiceUnavailable), "[-]audit_log failed")
			require.Contains(t, awaitPage(t, member, "/health", http.StatusServiceUnavailable), "audit log")
			awaitPage(t, member, "/livez", http.StatusOK)
			awaitPage(t, member, "/health?serializable=true", http.StatusOK)
		}
		if fills && round%3 == 1 {
			disk.free()
			awaitPage(t, member, "/readyz", http.StatusOK)
			awaitPuts(100)
		}
		member.Kill()
		stop()

		disk.moveOldFiles(archive)
		c.Restart(0)
		if fills && round%3 == 2 {
			disk.free()
		}
	}
	_, err := pb.NewKVClient(member.Dial()).Put(t.Context(), &pb.PutRequest{Key: []byte("last")})
	require.NoError(t, err)

	paths, err := filepath.Glob(filepath.Join(archive, "*"))
	require.NoError(t, err)
	require.GreaterOrEqual(t, len(paths), *auditFaultRounds, "the log was not rotated")
	paths = append(disk.logs(), paths...)
	verify := []string{"audit", "verify", "--from=1", "--endpoints=" + member.Endpoint()}
	out, status := runTool(t, append(verify, paths...)...)
	require.Zero(t, status, out)
	require.Contains(t, out, "equals the expected head")

	for _, l := range readAuditLines(t, paths...) {
		if len(l.Operations) == 1 && load.acked[l.Operations[0].Key] == l.Revision {
			delete(load.acked, l.Operations[0].Key)
		}
	}
	require.Zero(t, len(load.acked), "acknowledged writes have no line")
}

// TestNoExportWithoutAuditLine: no byte of a snapshot leaves while the disk of the audit log is
// full.
func TestNoExportWithoutAuditLine(t *testing.T) {
	t.Parallel()
	disk := newAuditDisk(t)
	if !disk.canFill {
		t.Skip(noMounts)
	}
	s := harness.Start(t, harness.Dolmen, harness.Options{
		Args: []string{"--audit-level=all", "--audit-policy=block", "--audit-log=" + disk.path()},
	})
	download := func(timeout time.Duration) error {
		ctx, cancel := context.WithTimeout(t.Context(), timeout)
		defer cancel()
		stream, err := pb.NewMaintenanceClient(s.Dial()).Snapshot(ctx, &pb.SnapshotRequest{})
		require.NoError(t, err)
		_, err = stream.Recv()
		return err
	}
	_, err := pb.NewKVClient(s.Dial()).Put(t.Context(), &pb.PutRequest{Key: []byte("first")})
	require.NoError(t, err)

	// An empty file has no page with room for a line.
	require.NoError(t, os.Truncate(disk.path(), 0))
	disk.fill()
	require.Error(t, download(2*time.Second))

	disk.free()
	require.NoError(t, download(time.Minute))
	content, err := os.ReadFile(disk.path())
	require.NoError(t, err)
	require.Regexp(t, `Maintenance/Snapshot".*"begins":true`, string(content))
}

// TestRefusedRequestsKeepAuditLines: callers without a login cannot rotate the lines of others
// away.
func TestRefusedRequestsKeepAuditLines(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	s := harness.Start(t, harness.Dolmen, harness.Options{NoFsync: true, Args: []string{
		"--audit-level=write", "--audit-policy=block", "--audit-log=" + filepath.Join(dir, "audit.log"),
		"--audit-max-size=21", "--audit-max-backups=1", "--bcrypt-cost=4",
	}})
	for _, words := range []string{
		"put precious 1", "user add root:secret", "user grant-role root root", "auth enable",
	} {
		_, status := runTool(t, append([]string{"ctl", "--endpoints=" + s.Endpoint()}, strings.Fields(words)...)...)
		require.Zero(t, status, words)
	}

	kv := pb.NewKVClient(s.Dial())
	for i := range 1500 {
		size := 1000
		if i < 7 {
			size = 1500 << 10
		}
		_, err := kv.Txn(t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{
			RequestPut: &pb.PutRequest{Key: slices.Repeat([]byte{1}, size)},
		}}}})
		require.ErrorIs(t, err, rpctypes.ErrGRPCUserEmpty)
	}
	s.Stop()

	paths, err := filepath.Glob(filepath.Join(dir, "*"))
	require.NoError(t, err)
	lines := readAuditLines(t, paths...)
	require.True(t, slices.ContainsFunc(lines, func(l auditedLine) bool { return l.mentions("precious") }))
	require.Less(t, len(lines), 1200)
	require.Equal(t, "without-login", lines[len(lines)-1].Event)
}

// TestAuditOfSettings: a removed file is opened again, and switching the log off leaves a line, at
// run time and by a restart.
func TestAuditOfSettings(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	path, file := filepath.Join(dir, "audit.log"), filepath.Join(dir, "dolmen.yaml")
	addresses := harness.Addresses(t, 2)
	configure := func(level string) {
		require.NoError(t, os.WriteFile(file, fmt.Appendf(nil, `data-dir: %s/data
listen-client-urls: http://%[2]s
advertise-client-urls: http://%[2]s
listen-peer-urls: http://%[3]s
heartbeat-interval: 10
election-timeout: 50
audit-log: %s
audit-policy: block
audit-level: %s
`, dir, addresses[0], addresses[1], path, level), 0o600))
	}
	awaitLine := func(text string) {
		t.Helper()
		require.Eventually(t, func() bool {
			content, _ := os.ReadFile(path)
			return strings.Contains(string(content), text)
		}, 20*time.Second, 10*time.Millisecond, "no line has %s", text)
	}
	configure("write")
	s := harness.Start(t, harness.Dolmen, harness.Options{Args: []string{"--config-file=" + file}})
	put := func(key string) {
		_, status := runTool(t, "ctl", "--endpoints="+addresses[0], "put", key, "1")
		require.Zero(t, status)
	}
	put("before")

	require.NoError(t, os.Rename(path, path+".1"))
	put("after")
	awaitLine(`"after"`)

	for _, change := range [][2]string{{"write", "none"}, {"none", "auth"}} {
		configure(change[1])
		require.NoError(t, syscall.Kill(s.Pid(), syscall.SIGHUP))
		awaitLine(fmt.Sprintf(`"audit-level":{"from":%q,"to":%q}`, change[0], change[1]))
	}

	s.Stop()
	configure("none")
	for range 2 {
		s.Restart()
		s.Stop()
	}

	var events []string
	for _, l := range readAuditLines(t, path) {
		events = append(events, l.Event)
	}
	require.Equal(t, []string{"", "settings", "settings", "stop", "start"}, events)
	awaitLine(`"audit-level":"none"`)
	out, status := runTool(t, "audit", "verify", "--from=1", path, path+".1")
	require.Zero(t, status, out)
}

// TestAuditOnStandardOutput: the chain goes on after a kill, between the lines of the member's log.
// A JSON request has its certificate in its line, and cannot choose another.
func TestAuditOnStandardOutput(t *testing.T) {
	t.Parallel()
	secure := harness.NewTLSFiles(t)
	s := harness.Start(t, harness.Dolmen, harness.Options{
		TLS:  secure.Authority.ClientConfig(secure.Authority.Issue("web-1", nil)),
		Args: append(secure.ArgsWithClients(), "--audit-level=write", "--audit-policy=block"),
	})

	var output string
	for range 2 {
		body := strings.NewReader(`{"key":"anNvbg=="}`)
		r, err := http.NewRequestWithContext(t.Context(), http.MethodPost, s.URL()+"/v3/kv/put", body)
		require.NoError(t, err)
		r.Header.Set("Grpc-Metadata-Dolmen-Gateway-Certificate", "forged")
		res, err := s.HTTPClient().Do(r)
		require.NoError(t, err)
		res.Body.Close()
		require.Equal(t, http.StatusOK, res.StatusCode)

		s.Kill()
		require.Contains(t, s.Log(), `"method":"/etcdserverpb.KV/Put","certificate":"web-1"`)
		output += s.Log()
		s.Restart()
	}
	s.Stop()

	path := filepath.Join(t.TempDir(), "output")
	require.NoError(t, os.WriteFile(path, []byte(output+s.Log()), 0o600))
	head := s.Log()[strings.LastIndex(s.Log(), `"head":"`):]
	out, status := runTool(t, "audit", "verify", "--from=1", "--head="+strings.Split(head, `"`)[3], path)
	require.Zero(t, status, out)
	require.Equal(t, 1, strings.Count(out, "Chain "), out)
	require.NotContains(t, out, "continued from its saved head")
}
