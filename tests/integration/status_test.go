package integration

import (
	"bytes"
	"context"
	"crypto/x509"
	"encoding/json"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowdisk"
	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/site"
)

func TestMain(m *testing.M) {
	slowdisk.ExecLaunched()
	os.Exit(m.Run())
}

// operator runs commands in a shell that finds our program.
type operator struct {
	*testing.T
	dir   string
	flags string // of dolmen status
}

func newOperator(t *testing.T, flags string) *operator {
	program, err := harness.DolmenPath()
	require.NoError(t, err)
	o := &operator{t, t.TempDir(), flags}
	require.NoError(t, os.Symlink(program, filepath.Join(o.dir, "dolmen")))
	return o
}

func (o *operator) run(command string) (out string, err error) {
	ctx, cancel := context.WithTimeout(o.Context(), answerPatience)
	defer cancel()
	text, err := o.shell(ctx, command).CombinedOutput()
	return string(text), err
}

// shell returns a command that runs a line in the operator's shell.
func (o *operator) shell(ctx context.Context, line string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, "sh", "-c", line)
	cmd.Dir, cmd.Env = o.dir, append(os.Environ(), harness.QuickExit, "PATH="+o.dir+":"+os.Getenv("PATH"))
	return cmd
}

// startMember starts a member with a printed command, and does not wait for it.
func (o *operator) startMember(command string) *harness.Member {
	m := harness.NewMember(o.T, "successor")
	m.Launch(o.shell(context.Background(), "exec "+command))
	return m
}

// findAdvice matches a sentence of dolmen status and the command below it.
func findAdvice(sentence string) *regexp.Regexp {
	return regexp.MustCompile(`(?m)^` + sentence + `(?:.*\n)+?    (dolmen .*)\n`)
}

// advice waits until dolmen status prints a sentence, and returns the command below it.
func (o *operator) advice(sentence string) (command string) {
	o.Helper()
	printed := ""
	require.Eventually(o, func() bool {
		printed, _ = o.run("dolmen status " + o.flags)
		if match := findAdvice(sentence).FindStringSubmatch(printed); match != nil {
			command = match[1]
		}
		return command != ""
	}, memberPatience, 100*time.Millisecond, "%s: %s", sentence, &printed)
	return command
}

// solve waits until dolmen status prints a sentence, makes a change, and runs the command below
// that sentence. A command that only checks is run until it succeeds and no longer prints the
// sentence. solve returns what the command has printed.
func (o *operator) solve(sentence string, change func()) (printed string) {
	o.Helper()
	command, found := o.advice(sentence), findAdvice(sentence)
	if change != nil {
		change()
	}
	checks := strings.HasPrefix(command, "dolmen status ")
	require.Eventually(o, func() bool {
		var err error
		printed, err = o.run(command)
		require.True(o, checks || err == nil, "%s: %s", command, printed)
		return err == nil && (!checks || !found.MatchString(printed))
	}, memberPatience, 100*time.Millisecond, "%s: %s", command, &printed)
	return printed
}

// startAlone starts a cluster of one member.
func startAlone(t *testing.T, o harness.ClusterOptions) (*harness.Cluster, *operator) {
	c := harness.StartCluster(t, harness.Dolmen, 1, o)
	return c, newOperator(t, "--endpoints="+c.Endpoints()[0])
}

// TestStatus brings clusters into situations that wake an operator. In each, dolmen status has the
// sentence and the command that help.
func TestStatus(t *testing.T) {
	for name, test := range map[string]func(t *testing.T){
		"disk full":                          testFullDisk,
		"slow disk":                          testSlowDisk,
		"expired certificate":                testExpiredCertificate,
		"wrong flags":                        testWrongFlags,
		"NOSPACE and missing backup":         testNoSpace,
		"flooding client and growing memory": testFlood,
		"wrong clock":                        testWrongClock,
		"member hangs":                       testHang,
		"upgrade under way":                  testUpgrade,
		"member of etcd":                     testEtcdMember,
		"directory lost and majority lost":   testLosses,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t)
		})
	}
}

// smallDisk returns a launcher that gives a member a small file system at dir/data, which is full
// as long as the file dir/full exists. It skips the test if the system forbids that.
func smallDisk(t *testing.T) (launcher []string, dir string) {
	if !site.CanMount(t) {
		t.Skip(noMounts)
	}
	dir = t.TempDir()
	fill := `mount -t tmpfs -o size=64m none "$0/data"
		{ until [ -e "$0/full" ]; do [ -d "$0" ] || exit; sleep 0.1; done; cat /dev/zero >"$0/data/file"; while [ -e "$0/full" ]; do sleep 0.1; done; rm "$0/data/file"; } 2>/dev/null &
		exec "$@"`
	require.NoError(t, os.Mkdir(filepath.Join(dir, "data"), 0o700))
	return site.OwnMounts.Wrap("sh", "-c", fill, dir), dir
}

func testFullDisk(t *testing.T) {
	launcher, dir := smallDisk(t)
	_, o := startAlone(t, harness.ClusterOptions{
		Options:  harness.Options{Args: []string{"--data-dir=" + filepath.Join(dir, "data")}},
		Launcher: func(int) []string { return launcher },
	})
	full := filepath.Join(dir, "full")
	require.NoError(t, os.WriteFile(full, nil, 0o600))
	o.solve("The disk of member m0 is full", func() { require.NoError(t, os.Remove(full)) })
}

func testSlowDisk(t *testing.T) {
	dir, err := os.MkdirTemp("", "disk") // the name of a socket is short
	require.NoError(t, err)
	defer os.RemoveAll(dir)
	disk, err := slowdisk.New(filepath.Join(dir, "d"))
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, disk.Close()) })
	c, o := startAlone(t, harness.ClusterOptions{Launcher: func(int) []string { return disk.Launcher() }})
	disk.SetDelay(700 * time.Millisecond)
	_, err = pb.NewKVClient(c.Members[0].Dial()).Put(t.Context(), &pb.PutRequest{Key: []byte("k")})
	require.NoError(t, err)
	o.solve("The disk of member m0 is slow", func() { disk.SetDelay(0) })
}

func testExpiredCertificate(t *testing.T) {
	files := harness.NewTLSFiles(t)
	issue := func(end time.Duration) {
		files.Authority.Issue("server", []string{"127.0.0.1"}, func(c *x509.Certificate) {
			c.NotBefore, c.NotAfter = time.Now().Add(-time.Hour), time.Now().Add(end)
		}).WriteFiles(files.Dir, "server")
	}
	issue(-time.Minute)
	_, o := startAlone(t, harness.ClusterOptions{
		Options: harness.Options{TLS: files.Authority.ClientConfig(nil), Args: files.Args},
	})
	o.flags += " --cacert=" + files.CAFile
	o.solve("A certificate of member .* has expired", func() { issue(100 * 24 * time.Hour) })
}

func testWrongFlags(t *testing.T) {
	c, o := startAlone(t, harness.ClusterOptions{
		Options: harness.Options{Args: []string{"--advertise-client-urls=http://" + servertest.Address(t)}},
	})
	o.solve("Member m0 runs, but does not answer at http://127.0.0.1:", func() {
		c.Members[0].Stop()
		c.Members[0].SetArgs()
		c.Restart(0)
	})
}

func testNoSpace(t *testing.T) {
	c, o := startAlone(t, harness.ClusterOptions{
		Options: harness.Options{Args: []string{"--quota-backend-bytes=1500000"}},
	})
	o.solve("The cluster has no continuous backup", nil)
	saved, err := filepath.Glob(filepath.Join(o.dir, "backup-*.db"))
	require.NoError(t, err)
	require.Len(t, saved, 1)
	kv := pb.NewKVClient(c.Members[0].Dial())
	put := func() error {
		_, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte("k"), Value: make([]byte, 400_000)})
		return err
	}
	for range 3 {
		require.NoError(t, put())
	}
	require.Error(t, put())
	o.solve("The quota is used up", nil)
	require.NoError(t, put())
}

func testFlood(t *testing.T) {
	c, o := startAlone(t, harness.ClusterOptions{Options: harness.Options{Env: []string{"GOMEMLIMIT=16MiB"}}})
	kv := pb.NewKVClient(c.Members[0].Dial())
	ctx, stop := context.WithCancel(t.Context())
	for range 64 {
		go func() {
			for ctx.Err() == nil {
				_, _ = kv.Range(ctx, &pb.RangeRequest{Key: []byte("k"), Serializable: true}) // it ends with the test
			}
		}()
	}
	require.Regexp(t, `CLIENT .*\n127.0.0.1 `, o.solve("One client sends most of the requests to member m0", nil))
	stop()
	require.Contains(t, o.solve("Member m0 is near its memory limit", nil), "LARGEST")
}

// testWrongClock changes the time that a member tells others, because nothing outside a Go program
// can change its clock.
func testWrongClock(t *testing.T) {
	const progressPath = "/dolmen/progress" // its answer has the member's time
	var ahead atomic.Int64
	ahead.Store(int64(time.Hour))
	c := harness.StartCluster(t, harness.Dolmen, 3,
		harness.ClusterOptions{Advertise: func(i int, listens string) string {
			if i != 1 {
				return listens
			}
			proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: listens})
			proxy.FlushInterval, proxy.ErrorLog = -1, log.New(io.Discard, "", 0)
			proxy.ErrorHandler = func(w http.ResponseWriter, _ *http.Request, _ error) {
				w.WriteHeader(http.StatusBadGateway)
			}
			proxy.ModifyResponse = func(r *http.Response) error {
				if r.Request.URL.Path != progressPath {
					return nil
				}
				var progress map[string]json.RawMessage
				if err := json.NewDecoder(r.Body).Decode(&progress); err != nil {
					return err
				}
				var now time.Time
				err := json.Unmarshal(progress["now"], &now)
				progress["now"], _ = json.Marshal(now.Add(time.Duration(ahead.Load())))
				text, _ := json.Marshal(progress)
				r.Body = io.NopCloser(bytes.NewReader(text))
				r.ContentLength = int64(len(text))
				r.Header.Del("Content-Length")
				return err
			}
			server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if r.URL.Path == progressPath {
					r.Header.Del("Upgrade") // the proxy could not change the answers after an upgrade
				}
				proxy.ServeHTTP(w, r)
			}))
			t.Cleanup(server.CloseClientConnections)
			return server.Listener.Addr().String()
		}})
	o := newOperator(t, "--endpoints="+c.Endpoints()[0])
	o.solve("The clock of member m1 differs", func() { ahead.Store(0) })
}

func testHang(t *testing.T) {
	c := harness.StartCluster(t, harness.Dolmen, 2, harness.ClusterOptions{})
	c.Pause(1)
	newOperator(t, "--endpoints="+c.Endpoints()[0]).solve("Member m1 accepts connections, but does not answer", func() {
		c.Resume(1)
	})
}

// testUpgrade replaces the program of one member after the other by the same with another version
// in it.
func testUpgrade(t *testing.T) {
	program, err := harness.DolmenPath()
	require.NoError(t, err)
	text, err := os.ReadFile(program)
	require.NoError(t, err)
	// The first setting of the build becomes a commit. The text keeps its length.
	text = bytes.ReplaceAll(text, []byte("build\t-buildmode=exe\n"), []byte("build\tvcs.revision=9\n"))
	next := filepath.Join(t.TempDir(), "dolmen")
	require.NoError(t, os.WriteFile(next, text, 0o755))
	c := harness.StartCluster(t, harness.Dolmen, 2, harness.ClusterOptions{})
	o := newOperator(t, "--endpoints="+c.Endpoints()[0])
	upgrade := func(i int) {
		c.Members[i].Stop()
		c.Members[i].SetProgram(next)
		c.Restart(i)
	}
	upgrade(1)
	o.solve("An upgrade is under way", func() { upgrade(0) })
}

// testEtcdMember: etcd does not tell some values, which are shown as a dash.
func testEtcdMember(t *testing.T) {
	c := harness.StartCluster(t, harness.Dolmen, 2, harness.ClusterOptions{Kinds: []harness.Kind{harness.Etcd}})
	o := newOperator(t, "")
	for _, endpoint := range c.Endpoints() {
		require.EventuallyWithT(t, func(t *assert.CollectT) {
			out, err := o.run("dolmen status --endpoints=" + endpoint)
			require.NoError(t, err, out)
			require.Regexp(t,
				`(?m)^m0 +127.0.0.1:\d+ +etcd 3\.7\.\d+ +(leader|follower) +\d+ +- +\d+ MiB +- +- +\S+ +-$`, out)
			require.Regexp(t, `(?m)^m0 +[0-9a-f]+ +\d+ +\d+ +\d+ (s|min)( +[0-9.]+ ms| +-)?$`, out, "ID, term, revision and uptime")
			require.Regexp(t, `(?m)^m1 +127.0.0.1:\d+ +\S+ +(leader|follower) +\d+ +\d+ .iB +`, out)
		}, memberPatience, 100*time.Millisecond)
	}
}

func testLosses(t *testing.T) {
	c := harness.StartCluster(t, harness.Dolmen, 3, harness.ClusterOptions{})
	o := newOperator(t, "--endpoints="+strings.Join(c.Endpoints(), ","))

	term := commandtest.OpenTerminal(t, 120, 25)
	watch := exec.Command(filepath.Join(o.dir, "dolmen"), "status", "--watch", o.flags)
	term.Start(watch)
	term.WaitFor("m2 ")
	term.SendKeys("q")
	require.NoError(t, watch.Wait())

	// A member that has lost its data does not start.
	lost := c.Members[2]
	lost.Kill()
	require.NoError(t, os.RemoveAll(lost.DataDir))
	c.StartNoWait(2)
	require.Error(t, lost.Await())
	replacing := o.replace(o.advice("Member m2 does not answer(?s:.*?)replace it"))
	replacing.await("start")
	lost.SetArgs("--initial-cluster-state=existing")
	c.Restart(2)
	require.NoError(t, replacing.Wait())
	o.awaitProblems(o.flags)

	c.Members[1].Kill()
	c.Members[2].Kill()
	o.solve("Too few members answer", func() {
		c.Members[0].Stop()
		c.Members[0].SetArgs("--force-new-cluster")
		c.Restart(0)
	})
}

func TestRemoveAsksOnTerminal(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, harness.Dolmen, 3, harness.ClusterOptions{})
	o := newOperator(t, "--endpoints="+c.Endpoints()[0])
	o.awaitProblems(o.flags)

	term := commandtest.OpenTerminal(t, 120, 25)
	remove := exec.Command(filepath.Join(o.dir, "dolmen"), "cluster", "remove", "m1", "m2", o.flags)
	term.Start(remove)
	require.Contains(t, term.WaitFor("[y/N]"), "1 of 3")
	term.SendKeys("\n")
	require.Error(t, remove.Wait())
	require.Equal(t, 3, strings.Count(o.eventually("dolmen ctl member list "+o.flags, ""), "started"))
}
