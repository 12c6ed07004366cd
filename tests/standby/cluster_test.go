//go:build outages

package standby

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/protocol"
	sitestate "github.com/dolmen-io/dolmen/internal/state/site"
	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
	"github.com/dolmen-io/dolmen/tests/harness/site"
)

// cluster is a site and its members. Only the test's goroutine may use it.
type cluster struct {
	w       *world
	name    string
	subnet  string // the first three numbers of its addresses
	network site.Network
	members []*member
}

// member is a member of Dolmen or etcd. A test may change program, flags and dir between starts.
type member struct {
	*harness.Member
	c            *cluster
	address      string
	program, dir string
	flags        []string
	hasPeerTLS   bool

	direct *clientv3.Client // nil before the first call of client
}

// address returns the site's address with the last number n. Programs can listen at any of them.
func (c *cluster) address(n int) string { return fmt.Sprint(c.subnet, n) }

func (c *cluster) other() *cluster {
	if c == c.w.a {
		return c.w.b
	}
	return c.w.a
}

// add adds n members, and does not start them.
func (c *cluster) add(program string, n int, flags ...string) {
	for range n {
		number := len(c.members) + 1
		m := &member{
			c: c, address: c.address(number), hasPeerTLS: c.w.hasPeerTLS,
			program: program, dir: filepath.Join(c.w.t.TempDir(), "data"), flags: slices.Clone(flags),
		}
		m.Member = harness.NewMember(c.w.t, fmt.Sprint(c.name, number))
		m.Timeout = patience
		c.members = append(c.members, m)
	}
}

// found starts a new cluster, and waits until it is ready.
func (c *cluster) found(program string, n int, flags ...string) {
	c.w.t.Helper()
	c.add(program, n, flags...)
	c.start()
}

// foundStandby starts a standby of the other site, and waits until it has its first copy.
func (c *cluster) foundStandby(n int, flags ...string) {
	c.w.t.Helper()
	c.found(dolmenProgram(c.w.t), n, append(c.standbyFlags(), flags...)...)
}

func (c *cluster) standbyFlags() []string {
	flags := []string{"--standby-of=" + strings.Join(c.other().urls(), ",")}
	if c.w.tls != nil {
		flags = append(flags, "--standby-user=root:"+rootPassword)
	}
	return flags
}

// launch starts the members that do not run.
func (c *cluster) launch() {
	for _, m := range c.members {
		if !m.IsRunning() {
			m.launch()
		}
	}
}

// start is launch, and waits until all members are ready.
func (c *cluster) start() {
	c.w.t.Helper()
	c.launch()
	for _, m := range c.members {
		m.awaitLog(harness.ReadyLine)
	}
}

func (c *cluster) kill() {
	for _, m := range c.members {
		m.kill()
	}
}

func (c *cluster) running() []*member {
	return slices.DeleteFunc(slices.Clone(c.members), func(m *member) bool { return !m.IsRunning() })
}

func (c *cluster) urls() (urls []string) {
	for _, m := range c.members {
		urls = append(urls, m.url())
	}
	return urls
}

// connect returns a new client of all members.
func (c *cluster) connect() *clientv3.Client { return c.w.connect(c.urls()...) }

// leader waits until a running member leads.
func (c *cluster) leader() (leader *member) {
	c.w.t.Helper()
	c.w.await(c.name+" has a leader", func(ctx context.Context) error {
		failures := errors.New("no member leads")
		for _, m := range c.running() {
			s, err := pb.NewMaintenanceClient(m.client().ActiveConnection()).Status(ctx, &pb.StatusRequest{})
			if err == nil && s.Leader == s.Header.MemberId {
				leader = m
				return nil
			}
			failures = errors.Join(failures, err)
		}
		return failures
	})
	return leader
}

// startDolmen starts a command of Dolmen in the outside network.
func (w *world) startDolmen(urls []string, args ...string) *proc.Process {
	t, endpoints := w.t, "--endpoints="+strings.Join(urls, ",")
	cmd := w.outside.Command(t.Context(),
		slices.Concat([]string{dolmenProgram(t)}, args, []string{endpoints}, w.accessFlags)...)
	cmd.Env = proc.PlainEnvironment()
	p, err := proc.Start(cmd)
	require.NoError(t, err)
	return p
}

// tryDolmen runs a command with the site's endpoints. The error includes the output.
func (c *cluster) tryDolmen(args ...string) (output string, err error) {
	p := c.w.startDolmen(c.urls(), args...)
	if err = p.Wait(); err != nil {
		err = fmt.Errorf("dolmen %s at %s: %w\n%s", strings.Join(args, " "), c.name, err, &p.Output)
	}
	return p.Output.String(), err
}

// dolmen runs a command that must succeed.
func (c *cluster) dolmen(args ...string) (output string) {
	c.w.t.Helper()
	output, err := c.tryDolmen(args...)
	require.NoError(c.w.t, err)
	return output
}

// awaitPages waits until a condition holds for the page of each running member.
func (c *cluster) awaitPages(what string, holds func(*protocol.SitePage) bool) {
	c.w.t.Helper()
	for _, m := range c.running() {
		c.w.await(m.Name+" "+what, func(ctx context.Context) error { return m.checkPage(ctx, holds) })
	}
}

// catchPage returns the first running member for whose page a condition holds. It polls often
// enough for states that last half a round trip.
func (c *cluster) catchPage(what string, holds func(*protocol.SitePage) bool) *member {
	c.w.t.Helper()
	ctx, cancel := context.WithTimeout(c.w.t.Context(), patience)
	var polling sync.WaitGroup
	var first atomic.Pointer[member]
	errs := make([]error, len(c.members))
	for i, m := range c.running() {
		polling.Go(func() {
			for deadline.Sleep(ctx, roundTrip/10) {
				// A member holds a request from its first moments until it is ready.
				limited, release := context.WithTimeout(ctx, time.Second)
				errs[i] = m.checkPage(limited, holds)
				release()
				if errs[i] == nil {
					first.CompareAndSwap(nil, m)
					cancel()
				}
			}
		})
	}
	polling.Wait()
	cancel()
	require.NotNil(c.w.t, first.Load(), "waited in vain until %s %s: %v", c.name, what, errs)
	return first.Load()
}

func (c *cluster) awaitRole(role sitestate.Role) {
	c.w.t.Helper()
	c.awaitPages("has the role "+string(role), func(p *protocol.SitePage) bool { return p.Role == role })
}

// awaitFollowing waits until the site is a standby with all writes from before the call.
func (c *cluster) awaitFollowing() {
	c.w.t.Helper()
	c.awaitPages("follows", func(p *protocol.SitePage) bool {
		return p.Standby != nil && !p.Standby.NeedsCopy && p.Standby.Stopped == "" && p.Other.Role == sitestate.Primary
	})
	for _, m := range c.running() {
		c.w.await(m.Name+" has caught up", func(ctx context.Context) error {
			_, err := m.client().Get(ctx, "any")
			return err
		})
	}
}

// countLogged returns how often a text occurs in the logs of all runs of all members.
func (c *cluster) countLogged(text string) (n int) {
	for _, m := range c.members {
		n += strings.Count(m.AllLogs(), text)
	}
	return n
}

func (m *member) url() string {
	if m.c.w.tls != nil {
		return "https://" + m.address + ":2379"
	}
	return "http://" + m.address + ":2379"
}

func (m *member) peerURL() string {
	if m.hasPeerTLS {
		return "https://" + m.address + ":2380"
	}
	return "http://" + m.address + ":2380"
}

// identityFlags returns the flags that a start and a restore have in common.
func (m *member) identityFlags() []string {
	var peers []string
	for _, peer := range m.c.members {
		peers = append(peers, peer.Name+"="+peer.peerURL())
	}
	return []string{"--name=" + m.Name, "--data-dir=" + m.dir, "--initial-advertise-peer-urls=" + m.peerURL(),
		"--initial-cluster=" + strings.Join(peers, ",")}
}

func (m *member) commandLine() []string {
	return slices.Concat([]string{m.program}, harness.URLFlags(m.url(), m.peerURL()), m.identityFlags(),
		m.c.w.serverFlags, m.flags)
}

// launch starts the member without waiting. The test fails if the member ends by itself.
func (m *member) launch() {
	m.Launch(m.c.network.Command(context.Background(), m.commandLine()...))
	m.c.w.t.Cleanup(m.kill) // before the clean-up of what the test has prepared for this start
}

// awaitLog waits until the current run has logged a text.
func (m *member) awaitLog(text string) {
	m.c.w.t.Helper()
	require.NoError(m.c.w.t, m.AwaitLog(text), "%s has not logged %q", m.Name, text)
}

func (m *member) kill() {
	if last, died := m.Died(); died {
		m.c.w.t.Errorf("%s has ended by itself:\n%s", m.Name, last)
	}
	m.Kill()
}

// client returns a client of only this member.
func (m *member) client() *clientv3.Client {
	if m.direct == nil {
		m.direct = m.c.w.connect(m.url())
	}
	return m.direct
}

// checkPage returns an error unless a member of Dolmen has a page for which a condition holds.
func (m *member) checkPage(ctx context.Context, holds func(*protocol.SitePage) bool) error {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, m.url()+protocol.StatusPath, nil)
	if err != nil {
		return err
	}
	request.Header.Set("User-Agent", protocol.StatusMark)
	if m.c.w.tls != nil {
		request.SetBasicAuth("root", rootPassword)
	}
	response, err := m.c.w.http.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()

	var page protocol.StatusPage
	if err := json.NewDecoder(response.Body).Decode(&page); err != nil {
		return err
	}
	if page.Site == nil || !holds(page.Site) {
		text, _ := json.Marshal(page.Site)
		return fmt.Errorf("the page of %s is %s", m.Name, text)
	}
	return nil
}
