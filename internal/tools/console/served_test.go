package console_test

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/server"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/tools/console/backend"
)

// servingMember is a member with a console. Its address accepts connections with and without TLS.
type servingMember struct {
	*server.Member
	t         *testing.T
	address   string
	auditPath string
	authority *servertest.Authority
	lines     *observer.ObservedLogs
}

// startServing starts a cluster with a member for each list of flags, and returns a client.
// Certificates name users, and that of the members names root.
func startServing(t *testing.T, flags ...[]string) (members []*servingMember, c *clientv3.Client) {
	authority, dir := servertest.NewAuthority(t, "authority"), t.TempDir()
	cert, key := authority.Issue("root", []string{"127.0.0.1"}).WriteFiles(dir, "member")
	ca := servertest.WriteFile(t, dir, "ca.crt", authority.PEM())
	var peers, cluster []string
	for i := range flags {
		peers = append(peers, "http://"+servertest.Address(t))
		cluster = append(cluster, fmt.Sprintf("m%d=%s", i, peers[i]))
	}
	for i := range flags {
		m := &servingMember{
			t:         t,
			address:   servertest.Address(t),
			auditPath: filepath.Join(dir, fmt.Sprint("audit", i)),
			authority: authority,
		}
		cfg, _, err := config.Parse(append([]string{
			fmt.Sprint("--name=m", i), "--data-dir=" + t.TempDir(), "--storage-engine=memory", "--unsafe-no-fsync",
			"--bcrypt-cost=4",
			"--heartbeat-interval=50", "--election-timeout=500", "--initial-cluster=" + strings.Join(cluster, ","),
			"--listen-peer-urls=" + peers[i], "--initial-advertise-peer-urls=" + peers[i],
			"--listen-client-urls=http://" + m.address + ",https://" + m.address,
			"--advertise-client-urls=https://" + m.address,
			"--cert-file=" + cert, "--key-file=" + key, "--client-cert-auth", "--trusted-ca-file=" + ca,
			"--audit-level=all", "--audit-policy=block", "--audit-log=" + m.auditPath,
		}, flags[i]...), nil, engines.DescribeAll())
		require.NoError(t, err)
		cfg.Complete(func() (string, error) { return "", nil })
		core, lines := observer.New(zap.InfoLevel)
		m.lines = lines
		members = append(members, m)
		opened := make(chan error, 1) // the first members of a cluster wait for each other
		go func() {
			var err error
			m.Member, err = server.OpenWithConsole(t.Context(), cfg, zap.New(core), backend.NewMemberConsole)
			opened <- err
		}()
		defer func() {
			require.NoError(t, <-opened)
			t.Cleanup(func() { require.NoError(t, m.Stop(context.Background())) })
			<-m.Ready()
		}()
	}
	c, err := clientv3.New(clientv3.Config{
		Endpoints: []string{"https://" + members[0].address},
		TLS:       authority.ClientConfig(authority.Issue("root", nil)),
	})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, c.Close()) })
	return members, c
}

// browse returns a browser with a certificate of that name, which uses HTTP/2. Without a name, the
// browser uses no TLS.
func (m *servingMember) browse(certificate string) *browser {
	b := &browser{Client: newClient(m.t), t: m.t, base: "http://" + m.address + "/console/"}
	transport := &http.Transport{ForceAttemptHTTP2: true}
	if certificate != "" {
		b.base, transport.TLSClientConfig = "https://"+m.address+"/console/",
			m.authority.ClientConfig(m.authority.Issue(certificate, nil))
	}
	b.Transport = transport
	m.t.Cleanup(transport.CloseIdleConnections)
	return b
}

// audited returns the lines that the audit log gets while run runs.
func (m *servingMember) audited(run func()) string {
	before, _ := os.ReadFile(m.auditPath) // the first line creates it
	run()
	after, _ := os.ReadFile(m.auditPath)
	return string(after[len(before):])
}

// enableUsers turns authentication on. alice may read and write the keys below /app/. All passwords
// are "secret".
func enableUsers(t *testing.T, c *clientv3.Client) {
	put(t, c, "/app/a", "value of alice")
	put(t, c, "/other", "value of root")
	addRootAndAlice(t, c)
	_, err := c.RoleGrantPermission(t.Context(), "alice", "/app/", "/app0",
		clientv3.PermissionType(clientv3.PermReadWrite))
	require.NoError(t, err)
	_, err = c.AuthEnable(t.Context())
	require.NoError(t, err)
}

// reply is a response without its body.
type reply struct {
	StatusCode int
	Header     http.Header
}

// request sends a request with headers, which come in pairs of name and value.
func (b *browser) request(method, address, body string, headers ...string) (reply, string) {
	req, err := http.NewRequest(method, b.base+address, strings.NewReader(body))
	require.NoError(b.t, err)
	for i := 0; i < len(headers); i += 2 {
		req.Header.Set(headers[i], headers[i+1])
	}
	req.Host = req.Header.Get("Host")
	res, err := b.Do(req)
	require.NoError(b.t, err)
	text, err := io.ReadAll(res.Body)
	require.NoError(b.t, err)
	require.NoError(b.t, res.Body.Close())
	return reply{res.StatusCode, res.Header}, string(text)
}

// TestServedCertificates: a browser has the rights of its own certificate, and never those of a
// member's.
func TestServedCertificates(t *testing.T) {
	slowtest.Skip(t)
	members, c := startServing(t, []string{"--console=write"}, []string{"--console=WRITE"})
	enableUsers(t, c)
	for i, m := range members {
		alice, plain := m.browse("alice"), m.browse("")
		lines := m.audited(func() {
			require.Contains(t, alice.get(http.StatusOK, "key?key=/app/a"), "value of alice")
			require.Contains(t, alice.get(http.StatusOK, "keys"), "Your roles let you read")
			alice.post(http.StatusOK, "edit", "key", fmt.Sprint("/app/new", i), "value", "x", "revision", "0",
				"write", "yes")
		})
		for line := range strings.Lines(lines) {
			require.Regexp(t, `"user":"alice","certificate":"alice","address":"127\.0\.0\.1:\d+"`, line)
		}
		require.Contains(t, lines, `"op":"put"`)
		for _, b := range []*browser{alice, plain, m.browse("stranger")} {
			_, page := b.request(http.MethodGet, "key?key=/other", "")
			require.Regexp(t, "permission denied|Use a name and password", page)
		}
		require.Contains(t, m.browse("root").get(http.StatusOK, fmt.Sprint("versions?key=/app/new", i)), "alice",
			"the HTTP paths know the certificate")
		require.NotContains(t, m.browse("root").get(http.StatusOK, "key?key=/other"), "--user",
			"the command would ask for a password")

		var page string
		lines = members[1-i].audited(func() { page = alice.get(http.StatusOK, "cluster") })
		require.Contains(t, page, "leader")
		require.Contains(t, page, "follower")
		require.Contains(t, lines, `"certificate":"root"`)
		require.NotContains(t, lines, `"user":`, "the member's certificate opens the connection, but names no user")

		_, page = plain.request(http.MethodPost, "../v3/kv/range", `{"key":"L290aGVy"}`,
			"Grpc-Metadata-Dolmen-Console-Certificate", "root")
		require.Contains(t, page, "user name is empty", "only the console may name a certificate")

		// A password takes the place of the certificate. Its cookie is worthless with another
		// certificate.
		require.Contains(t, alice.post(http.StatusOK, "sign-in", "name", "root", "password", "secret", "to",
			"key?key=/other"), "value of root")
		thief := m.browse("stranger")
		thief.Jar = alice.Jar
		_, page = thief.request(http.MethodGet, "key?key=/other", "")
		require.Contains(t, page, "permission denied")
		require.Contains(t, alice.post(http.StatusOK, "sign-out"), "Your roles let you read")
	}
}

// TestServedPasswords signs in and out, and guesses passwords.
func TestServedPasswords(t *testing.T) {
	members, c := startServing(t, []string{"--console=write"})
	m := members[0]
	b, other := m.browse(""), m.browse("")
	require.Contains(t, b.post(http.StatusForbidden, "sign-in", "name", "root", "password", "any"),
		"authentication is off")
	b.get(http.StatusOK, "")
	enableUsers(t, c)
	b.get(http.StatusForbidden, "keys")

	lines := m.audited(func() {
		b.post(http.StatusOK, "sign-in", "name", "alice", "password", "secret", "to", "key?key=/app/a")
	})
	require.Regexp(t,
		`(?s)Auth/Authenticate","address":"127\.0\.0\.1:.*KV/Range","user":"alice","address":"127\.0\.0\.1:`, lines)
	other.get(http.StatusForbidden, "key?key=/app/a") // from the same address
	base, err := url.Parse(b.base)
	require.NoError(t, err)
	other.Jar.SetCookies(base, b.Jar.Cookies(base))
	other.get(http.StatusOK, "key?key=/app/a")
	b.post(http.StatusForbidden, "sign-out")
	other.get(http.StatusForbidden, "key?key=/app/a")

	b.post(http.StatusOK, "sign-in", "name", "alice", "password", "secret")
	_, err = c.UserChangePassword(t.Context(), "alice", "new")
	require.NoError(t, err)
	b.get(http.StatusForbidden, "key?key=/app/a")

	secure := m.browse("stranger")
	secure.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	res, _ := secure.request(http.MethodPost, "sign-in", "name=alice&password=new", "Content-Type",
		"application/x-www-form-urlencoded")
	require.Regexp(t, `^dolmen-\w+=\w{26}; HttpOnly; Secure; SameSite=Strict$`, res.Header.Get("Set-Cookie"))

	for range 19 { // the first attempt of the test has failed too
		b.post(http.StatusForbidden, "sign-in", "name", "root", "password", "guess")
	}
	b.post(http.StatusTooManyRequests, "sign-in", "name", "root", "password", "secret")
}

// TestServedReadOnly: the console changes nothing, and other sites cannot read it. A live view does
// not delay the stop of the member.
func TestServedReadOnly(t *testing.T) {
	members, c := startServing(t, []string{
		"--console=read", "--advertise-client-urls=https://127.0.0.1:1,https://store.example:1",
	})
	m := members[0]
	put(t, c, "/a", "one")
	put(t, c, "/a", "two") // revision 3
	b, plain := m.browse("alice"), m.browse("")
	for _, address := range []string{
		"keys", "key?key=/a", "key?key=/none", "versions?key=/a", "versions?key=/a&written=3",
	} {
		require.NotContains(t, b.get(http.StatusOK, address), `"edit`, address)
	}
	b.get(http.StatusForbidden, "edit?key=/a")
	b.post(http.StatusForbidden, "edit", "key", "/a", "value", "three", "revision", "3", "write", "yes")
	require.Contains(t, b.get(http.StatusOK, "key?key=/a"), "two")

	for name, status := range map[string]int{
		"rebound.example": http.StatusMisdirectedRequest,
		"store.example:1": http.StatusOK,
		"localhost":       http.StatusOK,
	} {
		res, _ := plain.request(http.MethodGet, "keys", "", "Host", name)
		require.Equal(t, status, res.StatusCode, name)
		require.Empty(t, res.Header.Get("Access-Control-Allow-Origin"))
	}
	require.Empty(t, m.audited(func() {
		_, page := b.request(http.MethodGet, "key?key=%2Fa:b&as=hex", "", "Sec-Fetch-Site", "cross-site")
		require.Contains(t, page, `content="0; url=./key?key=%2Fa:b&amp;as=hex"`)
		for _, form := range []string{"sign-in", "key?key=/a"} {
			res, _ := b.request(http.MethodPost, form, "", "Sec-Fetch-Site", "cross-site")
			require.Equal(t, http.StatusForbidden, res.StatusCode)
		}
	}))

	res, err := b.Get(b.base + "events?prefix=/")
	require.NoError(t, err)
	require.Equal(t, 2, res.ProtoMajor)
	_, err = io.ReadFull(res.Body, make([]byte, len("data:")))
	require.NoError(t, err)
	require.NoError(t, m.Stop(t.Context()))
	require.Contains(t, b.read(http.StatusOK, res), "data: ", "a last message says that the stream has ended")
	require.Empty(t, m.lines.FilterMessage("some requests were cut off").All())
}

// TestServedOff: without the flag, a member has no console.
func TestServedOff(t *testing.T) {
	members, _ := startServing(t, nil)
	res, _ := members[0].browse("").request(http.MethodGet, "keys", "")
	require.Equal(t, http.StatusNotFound, res.StatusCode)
	require.Empty(t, members[0].lines.FilterMessage("serving the console").All())
}

// TestServedURL: a member logs the URL of its console.
func TestServedURL(t *testing.T) {
	members, _ := startServing(t, []string{"--console=read"})
	members[0].browse("").get(http.StatusOK, "keys")
	lines := members[0].lines.FilterMessage("serving the console").All()
	require.Len(t, lines, 1)
	require.Regexp(t, "^https?://"+members[0].address+"/console/$", lines[0].ContextMap()["url"])
}

// TestServedLongAddress: the size of a page is in proportion to its address. Even a browser without
// a user can choose that.
func TestServedLongAddress(t *testing.T) {
	members, c := startServing(t, []string{"--console=read"})
	for i := range 100 {
		put(t, c, fmt.Sprint("/a/", i), "")
	}
	b, long := members[0].browse(""), strings.Repeat("/", 4000)
	for _, address := range []string{"keys?prefix=", "key?key=", "keys?prefix=/a/&separator="} {
		require.Less(t, len(b.get(http.StatusOK, address+long)), 25*len(long), address)
	}
}

// TestServedLiveViews: a live view works while an earlier one of the same session has a token that
// is no longer valid.
func TestServedLiveViews(t *testing.T) {
	slowtest.Skip(t)
	members, c := startServing(t, []string{"--console=read"})
	enableUsers(t, c)
	b := members[0].browse("")
	b.post(http.StatusOK, "sign-in", "name", "alice", "password", "secret")
	for range 2 {
		res, err := b.Get(b.base + "events?prefix=/app/")
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, res.Body.Close()) })
		for lines := bufio.NewScanner(res.Body); !strings.Contains(lines.Text(), "changed"); {
			put(t, c, "/app/a", "changed")
			require.True(t, lines.Scan())
			require.NotContains(t, lines.Text(), `class="error"`)
		}
		_, err = c.UserChangePassword(t.Context(), "alice", "secret") // her tokens end, as if they had expired
		require.NoError(t, err)
	}
}
