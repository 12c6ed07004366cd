package integration

import (
	"crypto/tls"
	"io"
	"net/http"
	"net/http/cookiejar"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// keyedMember is a member with its own copy of a cluster key.
type keyedMember struct {
	*harness.Member
	client, key, dir string
}

// launchKeyed starts a member that listens for peers at an address. It does not wait.
func launchKeyed(t *testing.T, key *harness.ClusterKey, name, peer string, flags ...string) *keyedMember {
	dolmen, err := harness.DolmenPath()
	require.NoError(t, err)
	m := &keyedMember{
		Member: harness.NewMember(t, name), client: servertest.Address(t), dir: filepath.Join(t.TempDir(), "data"),
		key: servertest.WriteFile(t, t.TempDir(), "cluster.key", []byte(readText(t, key.Path))),
	}
	m.Launch(exec.Command(dolmen, append(flags, "--name="+name, "--data-dir="+m.dir, "--cluster-key="+m.key,
		"--listen-client-urls="+m.client, "--listen-peer-urls="+peer, "--bcrypt-cost=4", "--log-format=json")...))
	return m
}

// keyedCluster has the users root and app without passwords, and json with one. The last two may
// write below app/.
type keyedCluster struct {
	t       *testing.T
	key     *harness.ClusterKey
	members []*keyedMember
}

func startKeyedCluster(t *testing.T) *keyedCluster {
	c := &keyedCluster{t: t, key: harness.NewClusterKey(t)}
	peers := harness.Addresses(t, 3)
	for i, name := range []string{"a", "b", "c"} {
		c.members = append(c.members,
			launchKeyed(t, c.key, name, peers[i], "--join="+strings.Join(peers, ","), "--expect=3"))
	}
	for _, m := range c.members {
		require.NoError(t, m.Await())
	}

	for _, words := range []string{
		"user add root --no-password", "auth enable", "user add app --no-password", "user add json:secret",
		"role add app", "role grant-permission app --prefix readwrite app/",
		"user grant-role app app", "user grant-role json app",
	} {
		require.Contains(t, c.dolmen(c.key, "ctl "+words), succeeded)
	}
	return c
}

const succeeded = "exit status 0"

// dolmen runs a command at the first member, with a key in its variable.
func (c *keyedCluster) dolmen(key *harness.ClusterKey, words string) string {
	dolmen, err := harness.DolmenPath()
	require.NoError(c.t, err)
	env := []string{"DOLMEN_CLUSTER_KEY=" + key.Path, "ETCDCTL_ENDPOINTS=" + c.members[0].client}
	if !strings.Contains(words, "timeout") {
		env = append(env, "ETCDCTL_COMMAND_TIMEOUT="+answerPatience.String())
	}
	return runCommand(c.t, env, dolmen, strings.Fields(words)...)
}

// await repeats a command until it prints a text.
func (c *keyedCluster) await(key *harness.ClusterKey, words, text string) {
	c.t.Helper()
	require.EventuallyWithT(c.t, func(t *assert.CollectT) { assert.Contains(t, c.dolmen(key, words), text) },
		memberPatience, 100*time.Millisecond)
}

func TestClusterKey(t *testing.T) {
	t.Parallel()
	c := startKeyedCluster(t)
	endpoint := "https://" + c.members[0].client

	t.Run("etcdctl", func(t *testing.T) {
		etcdctl, err := harness.EtcdctlPath()
		require.NoError(t, err)
		flags := append(c.key.Issue("app").Flags(), "--endpoints="+endpoint, "--command-timeout=1m", "put")
		require.Contains(t, runCommand(t, nil, etcdctl, append(flags, "app/k", "v")...), succeeded)
		require.Contains(t, runCommand(t, nil, etcdctl, append(flags, "other", "v")...), "permission denied")

		// As in the health check of a member's container.
		require.Contains(t, runCommand(t, []string{"DOLMEN_CLUSTER_KEY=" + c.key.Path}, linkAs(t, "etcdctl"),
			"--endpoints="+c.members[0].client, "endpoint", "health"), succeeded)
	})

	t.Run("curl", func(t *testing.T) {
		if _, err := exec.LookPath("curl"); err != nil {
			t.Skip("curl is not installed")
		}
		logIn := []string{"-sS", endpoint + "/v3/auth/authenticate", "-d", `{"name":"json","password":"secret"}`}
		require.Contains(t, runCommand(t, nil, "curl", append(c.key.Issue("json", "--no-user").Flags(), logIn...)...),
			`"token":`)
	})

	t.Run("tools act as root, unless they have a user", func(t *testing.T) {
		require.Contains(t, c.dolmen(c.key, "ctl user list"), "app\njson\nroot\n")
		require.Contains(t, c.dolmen(c.key, "ctl --user=json:secret user list"), "permission denied")
		require.Contains(t, c.dolmen(c.key, "ctl snapshot save "+filepath.Join(t.TempDir(), "db")), succeeded)
		require.Contains(t, c.dolmen(c.key, "history app/k"), succeeded)

		report := c.dolmen(c.key, "status --security")
		for _, check := range []string{"client-tls", "peer-tls", "peer-certificates", "shared-authority", "key-file"} {
			require.Regexp(t, check+" +closed", report)
		}
	})

	t.Run("a key that all users can read is open", func(t *testing.T) {
		require.NoError(t, os.Chmod(c.members[1].key, 0o644))
		require.Regexp(t, "key-file +open +b ", c.dolmen(c.key, "status --security"))
	})

	t.Run("the console does not lend root", func(t *testing.T) {
		require.Contains(t, c.dolmen(c.key, "ctl put hidden v"), succeeded)
		jar, err := cookiejar.New(nil)
		require.NoError(t, err)
		open := func(address string) string {
			response, err := (&http.Client{Jar: jar}).Get(address)
			require.NoError(t, err)
			defer response.Body.Close()
			page, err := io.ReadAll(response.Body)
			require.NoError(t, err)
			return string(page)
		}
		start := func(flags ...string) (address string) {
			link := harness.StartConsole(t, c.members[0].client, flags...)
			open(link.String())
			return "http://" + link.Host
		}
		console := start(c.key.Flag())
		page := open(console + "/keys")
		require.Contains(t, page, "Sign in")
		require.NotContains(t, page, ">hidden<")

		// root has no password, so the page has the commands that do without one.
		page = open(console + "/sign-in")
		printed := regexp.MustCompile(`"dolmen (certs client root .*); dolmen console --endpoints=\S+ ([^"]*)`).
			FindStringSubmatch(page)
		require.NotNil(t, printed, page)
		inDir := strings.NewReplacer("=root", "="+t.TempDir())
		require.Contains(t, c.dolmen(c.key, inDir.Replace(printed[1])), succeeded)
		require.Contains(t, open(start(strings.Fields(inDir.Replace(printed[2]))...)+"/keys"), ">hidden<")
	})

	t.Run("reset-password names the key", func(t *testing.T) {
		dolmen, err := harness.DolmenPath()
		require.NoError(t, err)
		advice := runCommand(t, nil, "sh", "-c", `echo new | "$0" reset-password --bcrypt-cost=4 --data-dir="$1"`,
			dolmen, c.members[0].dir)
		require.Contains(t, advice, "dolmen certs client root")
		require.NotContains(t, advice, "--trusted-ca-file")
	})

	t.Run("a wrong key is named", func(t *testing.T) {
		other := harness.NewClusterKey(t)
		require.Contains(t, c.dolmen(other, "ctl get k --command-timeout=2s"), "not the member's cluster key")
		require.Contains(t, c.dolmen(other, "ctl get k --command-timeout=2s --cluster-key="), "give --cluster-key")
		require.Contains(t, c.dolmen(other, "status"), "a cluster key that this command lacks")

		peer := strings.Split(c.dolmen(c.key, "ctl member list"), ", ")[3]
		d := launchKeyed(t, other, "d", servertest.Address(t), "--join="+peer)
		require.NoError(t, d.AwaitLog("has a cluster key that this machine lacks"))
	})

	t.Run("a standby follows as root", func(t *testing.T) {
		require.Contains(t, c.dolmen(c.key, "ctl put copied yes"), succeeded)
		peer := servertest.Address(t)
		s := launchKeyed(t, c.key, "s", peer, "--join="+peer, "--expect=1", "--standby-of="+c.members[0].client)
		require.NoError(t, s.Await())
		c.await(c.key, "ctl get copied --endpoints="+s.client, "copied\nyes\n")
		require.NotContains(t, s.Log(), "more open than its source")
	})

	t.Run("the key is in no log or file", func(t *testing.T) {
		_, secret, _ := strings.Cut(readText(t, c.key.Path), "PRIVATE KEY-----\n")
		secret = strings.Split(secret, "\n")[1]
		m := c.members[0]
		require.NotContains(t, m.Log()+c.dolmen(c.key, "status --json"), secret)
		require.Contains(t, runCommand(t, nil, "grep", "-rF", "-e", secret, m.dir), "exit status 1")
	})
}

// keyedClient is a Go client, which reads its CA once, as kube-apiserver does.
type keyedClient struct {
	*clientv3.Client
	tls *tls.Config
}

// The steps of cluster-key.md need no restart of a member, and one of each client.
func TestReplaceClusterKey(t *testing.T) {
	t.Parallel()
	c := startKeyedCluster(t)
	old := readText(t, c.key.Path)
	content, err := certs.NewClusterKey(time.Now().Add(time.Minute)) // the age of a key is in whole seconds
	require.NoError(t, err)
	next := string(content)

	startClient := func(key string) keyedClient {
		from := harness.NewClusterKey(t)
		require.NoError(t, os.WriteFile(from.Path, []byte(key), 0o600))
		cfg := from.Issue("app").TLS
		client, err := clientv3.New(clientv3.Config{
			Endpoints: []string{c.members[0].client}, TLS: cfg, Logger: zap.NewNop(),
		})
		require.NoError(t, err)
		t.Cleanup(func() { client.Close() })
		return keyedClient{client, cfg}
	}
	// An open connection proves little, so the client must also be able to make a new one.
	requireWorks := func(client keyedClient) {
		require.EventuallyWithT(t, func(collect *assert.CollectT) {
			_, err := client.Put(testContext(t), "app/k", "v")
			assert.NoError(collect, err)
		}, memberPatience, 100*time.Millisecond)
		for _, m := range c.members {
			conn, err := tls.Dial("tcp", m.client, client.tls)
			require.NoError(t, err)
			require.NoError(t, conn.Close())
		}
	}
	install := func(content string, client keyedClient) {
		for i, m := range slices.Backward(c.members) {
			require.NoError(t, os.WriteFile(m.key, []byte(content), 0o600))
			c.await(c.key, "status", "Failure tolerance: 1")
			require.Equal(t, i > 0, strings.Contains(c.dolmen(c.key, "status --json"), `"keys-differ"`))
			requireWorks(client)
		}
	}

	running, forgotten := startClient(old), startClient(old)
	requireWorks(forgotten)
	require.NoError(t, os.WriteFile(c.key.Path, []byte(old+next), 0o600))
	install(old+next, running)
	require.Regexp(t, `"old-key-clients"[^}]*CN=app`, c.dolmen(c.key, "status --json"))

	require.NoError(t, running.Close())
	running = startClient(next + old)
	requireWorks(running)
	require.Contains(t, c.dolmen(c.key, "status --json"), `"old-key-clients"`, "one client has not restarted")
	require.NoError(t, forgotten.Close())
	c.await(c.key, "status --json", "put the new key first")

	// The restarted client runs to the end. One that returns with an old certificate is shut out.
	returned := startClient(old + next)
	requireWorks(returned)
	install(next+old, running)
	require.Contains(t, c.dolmen(c.key, "status --json"), `"old-key-clients"`)
	require.NotContains(t, c.members[0].Log(), "no longer trusted")
	install(next, running)
	require.NoError(t, c.members[0].AwaitLog("closing a connection with a client"))
	require.NotRegexp(t, `"(old-key-clients|next-key-step)"`, c.dolmen(c.key, "status --json"))

	requireWorks(startClient(next))
}

// A cluster without TLS changes to a cluster key at the same addresses.
func TestChangeToClusterKey(t *testing.T) {
	t.Parallel()
	dolmen, err := harness.DolmenPath()
	require.NoError(t, err)
	addresses := harness.Addresses(t, 6)
	clients, peers := addresses[:3], addresses[3:]
	c := &keyedCluster{t: t, key: harness.NewClusterKey(t)}
	for i, name := range []string{"a", "b", "c"} {
		c.members = append(c.members,
			&keyedMember{Member: harness.NewMember(t, name), client: clients[i], dir: t.TempDir()})
	}
	startAll := func(flags ...string) {
		for i, m := range c.members {
			m.Launch(exec.Command(dolmen, append(flags, "--name="+m.Name, "--data-dir="+m.dir, "--log-format=json",
				"--join="+strings.Join(peers, ","), "--expect=3",
				"--listen-client-urls="+m.client, "--listen-peer-urls="+peers[i])...))
		}
		for _, m := range c.members {
			require.NoError(t, m.Await())
		}
	}
	killAll := func() {
		for _, m := range c.members {
			m.Kill()
		}
	}

	startAll()
	c.await(c.key, "ctl put k kept --endpoints=http://"+clients[0], succeeded)
	killAll()
	startAll(c.key.Flag(), "--new-peer-urls=a="+peers[0]+",b="+peers[1]+",c="+peers[2])
	for _, m := range c.members {
		require.NoError(t, m.AwaitLog("the cluster has stored the URLs"))
	}
	killAll()

	startAll(c.key.Flag())
	c.await(c.key, "ctl get k", "kept")
	c.await(c.key, "status", "Failure tolerance: 1")
	require.NotContains(t, c.dolmen(c.key, "ctl member list"), "http:")
}

// The README's standby of a locked etcd has another CA than etcd's clients.
func TestStandbyThatLocksClientsOut(t *testing.T) {
	if testing.Short() {
		t.Skip("starts etcd and a standby, and switches")
	}
	t.Parallel()
	etcd, err := harness.EtcdPath()
	require.NoError(t, err)
	dolmen, err := harness.DolmenPath()
	require.NoError(t, err)
	files, key, addresses := harness.NewTLSFiles(t), harness.NewClusterKey(t), harness.Addresses(t, 4)
	cert, certKey := files.Authority.Issue("client", nil).WriteFiles(files.Dir, "client")
	asClient := []string{"--cacert=" + files.CAFile, "--cert=" + cert, "--key=" + certKey}
	run := func(address, words string, flags ...string) string {
		return runCommand(t, nil, dolmen, slices.Concat(strings.Fields(words), flags,
			[]string{"--endpoints=https://" + address, "--command-timeout=" + answerPatience.String()})...)
	}

	sourceDir, standbyDir := t.TempDir(), t.TempDir()
	source, standby := harness.NewMember(t, "etcd"), harness.NewMember(t, "standby")
	source.Launch(exec.Command(etcd, slices.Concat(files.ArgsWithClients(),
		harness.URLFlags("https://"+addresses[0], "http://"+addresses[1]),
		[]string{"--data-dir=" + sourceDir, "--initial-cluster=default=http://" + addresses[1]})...))
	require.NoError(t, source.Await())
	startStandby := func(flags ...string) {
		standby.Stop()
		standby.Launch(exec.Command(dolmen, slices.Concat(flags,
			harness.URLFlags("https://"+addresses[2], "https://"+addresses[3]), []string{
				"--name=b", "--data-dir=" + standbyDir, "--standby-of=" + addresses[0],
				"--standby-cacert=" + files.CAFile, "--standby-cert=" + cert, "--standby-key=" + certKey,
			})...))
		require.NoError(t, standby.Await())
	}

	startStandby(key.Flag())
	require.Contains(t, run(addresses[2], "status --json", key.Flag()), `"standby-certificates"`)
	refusal := run(addresses[2], "cluster take-over", key.Flag())
	require.Contains(t, refusal, "would refuse the certificate with which it reads its source")
	require.Contains(t, refusal, "would probably refuse the standby's certificate")
	require.Contains(t, refusal, "--yes")
	require.Contains(t, run(addresses[0], "ctl put k v", asClient...), succeeded, "etcd is not fenced")

	// As status advises.
	startStandby(append(files.ArgsWithClients(), "--peer-auto-tls", "--peer-client-cert-auth=false")...)
	require.NotContains(t, run(addresses[2], "status --json", asClient...), `"standby-certificates"`)
	require.Contains(t, run(addresses[2], "cluster take-over", asClient...), succeeded)
	require.Contains(t, run(addresses[2], "ctl put k w", asClient...), succeeded)
}
