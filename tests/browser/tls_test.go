//go:build browser

package browser

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// tlsSetUp is a way to run members with TLS. In its flags, {dir} is the directory of the
// certificates, and {client} and {http} are addresses of the member.
type tlsSetUp struct {
	name, flags string
	// demandsCertificate says that browsers need one, and namesUsers that it replaces the password.
	demandsCertificate, namesUsers bool
	// unchecked is the number of members that the console of a member cannot check.
	unchecked int
}

const (
	serverFlags = " --cert-file={dir}/member.crt --key-file={dir}/member.key"
	clientFlags = " --trusted-ca-file={dir}/ca.crt --client-cert-auth --client-crl-file={dir}/revoked.crl"
	peerFlags   = " --peer-cert-file={dir}/peer.crt --peer-key-file={dir}/peer.key" +
		" --peer-trusted-ca-file={dir}/peer-ca.crt --peer-client-cert-auth"
	httpFlags = " --listen-client-http-urls=https://{http}"
)

// tlsSetUps are those of docs/security.md.
var tlsSetUps = []tlsSetUp{
	{name: "certificates", flags: serverFlags + clientFlags + peerFlags, demandsCertificate: true, namesUsers: true},
	{name: "passwords", flags: serverFlags + peerFlags, unchecked: 2},
	{name: "both", flags: serverFlags + " --trusted-ca-file={dir}/ca.crt" + peerFlags, demandsCertificate: true},
	{
		name: "one-authority", demandsCertificate: true, namesUsers: true,
		flags: serverFlags + clientFlags + " --peer-cert-file={dir}/member.crt --peer-key-file={dir}/member.key" +
			" --peer-trusted-ca-file={dir}/ca.crt --peer-client-cert-auth --peer-cert-allowed-cn=member",
	},
	{name: "generated", flags: "--auto-tls --peer-auto-tls", unchecked: 2},
	{
		name: "switching", unchecked: 2,
		flags: serverFlags + peerFlags + " --listen-client-urls=http://{client},https://{client}",
	},
	{name: "http-urls-passwords", flags: serverFlags + peerFlags + httpFlags, unchecked: 2},
	{
		name: "http-urls-certificates", flags: serverFlags + clientFlags + peerFlags + httpFlags,
		demandsCertificate: true, namesUsers: true, unchecked: 2,
	},
}

// tlsCluster has three members. alice may read and write /shop/ and read /shared/. The prefix
// /billing/ of another team is nearly full.
type tlsCluster struct {
	tlsSetUp
	*harness.Cluster
	dir       string
	authority *servertest.Authority
	pages     []string // the URL at which each member serves HTTP
	root      *clientv3.Client
}

// TestTLS uses the console of a member and "dolmen console" in each set-up, as root and as a
// tenant. Chromium connects to the member itself, with certificates imported as in
// docs/console.md.
func TestTLS(t *testing.T) {
	for _, setUp := range tlsSetUps {
		t.Run(setUp.name, func(t *testing.T) {
			c := startTLSCluster(t, setUp)
			for _, user := range []string{"root", "alice"} {
				t.Run(user, func(t *testing.T) {
					pair := c.authority.Issue(user, nil)
					cert, key := pair.WriteFiles(t.TempDir(), user)
					w := &walk{client: c.root, user: user, isRoot: user == "root", isDolmen: true}
					w.browser = startChromium(t, c.pages[0]+"/console/", c.prepareProfile(t, cert, key)...)
					w.open("")
					w.visitWithTLS(c, c.unchecked, "member")
					member := w.base

					address := harness.StartConsole(t, c.endpoints(), c.consoleFlags(cert, key)...)
					w.base = "http://" + address.Host + "/"
					w.open("?" + address.RawQuery)
					w.visitWithTLS(c, 0, "dolmen")

					if strings.Contains(c.flags, "--client-crl-file") && !w.isRoot {
						w.base = member
						w.loseCertificate(c, pair)
					}
				})
			}
		})
	}
}

func startTLSCluster(t *testing.T, setUp tlsSetUp) *tlsCluster {
	lastsAYear := func(c *x509.Certificate) { c.NotAfter = time.Now().AddDate(1, 0, 0) }
	c := &tlsCluster{tlsSetUp: setUp, dir: t.TempDir(), authority: servertest.NewAuthority(t, "authority", lastsAYear)}
	peers := servertest.NewAuthority(t, "peer authority", lastsAYear)
	c.authority.Issue("member", []string{"127.0.0.1"}, lastsAYear).WriteFiles(c.dir, "member")
	peers.Issue("member", []string{"127.0.0.1"}, lastsAYear).WriteFiles(c.dir, "peer")
	servertest.WriteFile(t, c.dir, "ca.crt", c.authority.PEM())
	servertest.WriteFile(t, c.dir, "peer-ca.crt", peers.PEM())
	servertest.WriteFile(t, c.dir, "revoked.crl", c.authority.RevocationList())

	secure := c.authority.ClientConfig(c.authority.Issue("root", nil))
	secure.InsecureSkipVerify = c.isGenerated()
	common := "--console=write --bcrypt-cost=4 --prefix-limits=/*/=100KiB --backup-to=file://" + t.TempDir() + " "
	c.Cluster = harness.StartCluster(t, harness.Dolmen, 3, harness.ClusterOptions{
		Options: harness.Options{NoFsync: true, TLS: secure}, PeerTLS: true,
		Heartbeat: 100 * time.Millisecond, Election: 2 * time.Second,
		MemberArgs: func(client string) []string {
			pages := client
			if strings.Contains(c.flags, "{http}") {
				pages = servertest.Address(t)
			}
			c.pages = append(c.pages, "https://"+pages)
			return strings.Fields(strings.NewReplacer("{dir}", c.dir, "{client}", client, "{http}", pages).
				Replace(common + c.flags))
		},
	})
	c.pages = c.pages[len(c.pages)-3:] // the harness starts again if a port is taken
	c.addTenants(t, secure)
	return c
}

func (c *tlsCluster) isGenerated() bool { return strings.Contains(c.flags, "--auto-tls") }

// addTenants writes the keys, turns authentication on, and sets c.root.
func (c *tlsCluster) addTenants(t *testing.T, secure *tls.Config) {
	check := func(_ any, err error) { t.Helper(); require.NoError(t, err) }
	cfg := clientv3.Config{Endpoints: []string{c.Members[0].URL()}, TLS: secure, Logger: zap.NewNop()}
	first, err := clientv3.New(cfg)
	require.NoError(t, err)
	defer first.Close()
	ctx := t.Context()

	for _, key := range []string{"/shop/lock", "/billing/lock"} {
		lease, err := first.Grant(ctx, 3600)
		require.NoError(t, err)
		check(first.Put(ctx, key, "worker-1", clientv3.WithLease(lease.ID)))
	}
	check(first.Put(ctx, "/shop/config", `{"open":true,"currency":"EUR"}`))
	check(first.Put(ctx, "/shop/catalog", strings.Repeat("tea, ", 6<<10)))
	check(first.Put(ctx, "/shared/region", "eu-west"))
	check(first.Put(ctx, "/billing/invoices", strings.Repeat("x", 90<<10)))

	for _, name := range []string{"root", "alice"} {
		check(first.UserAdd(ctx, name, "secret"))
		check(first.RoleAdd(ctx, name))
		check(first.UserGrantRole(ctx, name, name))
	}
	check(first.RoleGrantPermission(ctx, "alice", "/shop/", "/shop0", clientv3.PermissionType(clientv3.PermReadWrite)))
	check(first.RoleGrantPermission(ctx, "alice", "/shared/", "/shared0", clientv3.PermissionType(clientv3.PermRead)))
	check(first.AuthEnable(ctx))

	cfg.Username, cfg.Password = "root", "secret"
	c.root, err = clientv3.New(cfg)
	require.NoError(t, err)
	t.Cleanup(func() { c.root.Close() })
}

// endpoints returns the --endpoints of "dolmen console".
func (c *tlsCluster) endpoints() string {
	urls := []string{c.Members[0].URL()}
	if !slices.Contains(c.pages, urls[0]) {
		urls = append(urls, c.pages...)
	}
	return strings.Join(urls, ",")
}

// consoleFlags returns the flags of "dolmen console" for the certificate of a user.
func (c *tlsCluster) consoleFlags(cert, key string) []string {
	switch {
	case c.isGenerated():
		return []string{"--insecure-skip-tls-verify"}
	case c.demandsCertificate:
		return []string{"--cacert=" + filepath.Join(c.dir, "ca.crt"), "--cert=" + cert, "--key=" + key}
	}
	return []string{"--cacert=" + filepath.Join(c.dir, "ca.crt")}
}

// prepareProfile returns the options of a Chromium that trusts the members, and shows the
// certificate of a user without asking.
func (c *tlsCluster) prepareProfile(t *testing.T, cert, key string) []chromedp.ExecAllocatorOption {
	if c.isGenerated() { // the user accepts the browser's warning
		return []chromedp.ExecAllocatorOption{chromedp.IgnoreCertErrors}
	}

	// Chromium may still write there when the test removes its own directories.
	home, err := os.MkdirTemp("", "chromium")
	require.NoError(t, err)
	t.Cleanup(func() { os.RemoveAll(home) })
	script := `mkdir -p .pki/nssdb profile/Default
		certutil -d sql:.pki/nssdb -N --empty-password
		certutil -d sql:.pki/nssdb -A -n authority -t C,, -i "$1"
		openssl pkcs12 -export -in "$2" -inkey "$3" -out user.p12 -passout pass:secret
		pk12util -d sql:.pki/nssdb -i user.p12 -W secret`
	cmd := exec.Command("bash", "-ec", script, "bash", filepath.Join(c.dir, "ca.crt"), cert, key)
	cmd.Dir = home
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s", out)

	profile := filepath.Join(home, "profile")
	servertest.WriteFile(t, filepath.Join(profile, "Default"), "Preferences", fmt.Appendf(nil,
		`{"profile":{"content_settings":{"exceptions":{"auto_select_certificate":{"%s,*":{"setting":{"filters":[{}]}}}}}}}`,
		c.pages[0]))
	return []chromedp.ExecAllocatorOption{chromedp.Env("HOME=" + home), chromedp.UserDataDir(profile)}
}

// visitWithTLS looks at the overview, follows the links of the header and of the list of keys, and
// changes a key. unchecked is the number of members that this console cannot check.
func (w *walk) visitWithTLS(c *tlsCluster, unchecked int, console string) {
	if !c.namesUsers {
		w.await(`document.querySelector('main')`)
		w.open("keys") // on a busy machine, the overview may not ask for a user
		w.await(`document.activeElement.name === 'name'`)
		w.keys(w.user + kb.Tab + "secret" + kb.Enter)
	}
	w.see(".user b", w.user)
	w.do(chromedp.EmulateViewport(1060, 900))
	w.open("overview")
	w.count(".members li.good", 3)
	w.await(`document.querySelector('.members').innerText.split('not checked').length === %d`, unchecked+1)
	w.see(".members", "leader")
	w.await(`![...document.querySelectorAll('.findings p')].some(p => /--cacert|--endpoints/.test(p.textContent))`)
	if w.isRoot {
		w.see(".findings", "/billing/")
	} else {
		w.see("#overview h1", "Healthy")
		w.see(".prefixes", "30% of 100KiB")
		w.await(`!document.body.textContent.includes('billing')`)
	}
	w.shoot(console + "-overview")
	w.do(chromedp.EmulateViewport(1060, 620))

	for _, page := range []string{"overview", "cluster", "leases", "users", "keys", "keys?prefix=/shared/"} {
		w.open(page)
		w.await(`(window.statuses ??= Promise.all([...document.querySelectorAll('a[href]')].map(async a =>
			(await fetch(a.href.replace('language=zh-Hans', ''))).ok ? '' : a.href))
			.then(all => window.failed = all.join('')), window.failed === '')`)
		if page == "cluster" || page == "leases" {
			w.shoot(console + "-" + page)
		}
	}

	w.open("live?prefix=/shop/")
	w.see("#state", "Waiting for changes")
	w.put("/shop/note", "old")
	w.see("#live", "/shop/note")
	w.open("keys?prefix=/shop/")
	w.press("note")
	w.see(".pane pre", "old")
	w.shoot(console + "-keys")
	w.follow("Edit")
	w.typeText(" " + w.user)
	w.follow("Show the difference")
	w.follow("Write this value")
	require.Equal(w.t, "old "+w.user, w.get("/shop/note"))
}

// loseCertificate revokes the browser's certificate, which ends its live view and its access.
func (w *walk) loseCertificate(c *tlsCluster, pair *servertest.Pair) {
	w.open("live?prefix=/shop/")
	w.see("#state", "Waiting for changes")
	servertest.WriteFile(w.t, c.dir, "revoked.crl", c.authority.RevocationList(pair))
	w.await(`!document.querySelector('#state').textContent.includes('Waiting')`)
	w.await(`(window.request ??= fetch('key?key=/shop/config').catch(() => window.isRefused = true), window.isRefused)`)
}
