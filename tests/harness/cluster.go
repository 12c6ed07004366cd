package harness

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// ClusterOptions are the options of a cluster. The zero value is ready to use.
type ClusterOptions struct {
	Options // of every member; DataDir is not used

	// Heartbeat and Election are the heartbeat interval and the election timeout. 0 selects 50 ms
	// and 500 ms, which a busy machine with two cores can keep.
	Heartbeat, Election time.Duration

	// Kinds are the kinds of the first members. The others have the kind of the cluster.
	Kinds []Kind

	// DataDirs are the data directories of the first members. The others get new ones.
	DataDirs []string

	// PeerTLS makes the peer URLs https. Args must then name the files.
	PeerTLS bool

	// Advertise returns the host:port that member i advertises to the others. The member listens at
	// listens. It serves to put a proxy between the members. If it is nil, they connect directly.
	Advertise func(i int, listens string) string

	// MemberArgs returns further flags for a new member that listens for clients at a host:port. It
	// may be nil.
	MemberArgs func(client string) []string

	// Launcher returns a command that runs the member with an injected fault. The command of the
	// member is appended to it. The launcher must exec that command, so that signals reach the
	// member. It may be nil.
	Launcher func(i int) []string
}

// Cluster is a cluster whose members are processes. Only the test's goroutine may call its methods,
// unless they say otherwise.
type Cluster struct {
	Kind    Kind      // of the members that are made from now on
	Members []*Server // by number; a member keeps its addresses and its data over its starts

	tb   testing.TB
	opts ClusterOptions
}

// memberPlace has the addresses and flags of a member that stay the same after a restart.
type memberPlace struct {
	name         string
	client, peer string // host:port that it listens at
	advertised   string // host:port for the other members
	peerScheme   string // "http://" or "https://"
	launcher     []string

	cluster, state      string // --initial-cluster and --initial-cluster-state
	join                string // --join of a read replica, which has neither of these
	heartbeat, election time.Duration
	removed             bool // no member of the cluster any more
}

func (p *memberPlace) args(clientURL string) []string {
	args := []string{
		"--name=" + p.name,
		"--advertise-client-urls=" + clientURL,
		"--initial-advertise-peer-urls=" + p.peerScheme + p.advertised,
		fmt.Sprintf("--heartbeat-interval=%d", p.heartbeat.Milliseconds()),
		fmt.Sprintf("--election-timeout=%d", p.election.Milliseconds()),
	}
	if p.join != "" {
		return append(args, "--join="+p.join, "--read-replica")
	}
	return append(args, "--initial-cluster="+p.cluster, "--initial-cluster-state="+p.state)
}

// StartCluster starts n members and returns when all are ready. They are killed when the test ends;
// their logs are kept if it failed.
func StartCluster(tb testing.TB, kind Kind, n int, opts ClusterOptions) *Cluster {
	tb.Helper()
	if opts.Heartbeat == 0 {
		opts.Heartbeat = 50 * time.Millisecond
	}
	if opts.Election == 0 {
		opts.Election = 500 * time.Millisecond
	}
	c := &Cluster{Kind: kind, tb: tb, opts: opts}
	var err error
	for range bindAttempts {
		c.Members = nil
		for range n {
			c.newMember("new")
		}
		for _, m := range c.Members {
			m.place.cluster = c.initialCluster()
		}
		if err = c.startMembers(c.Members...); !errors.Is(err, errPortTaken) {
			break
		}
	}
	if err != nil {
		tb.Fatalf("start a cluster of %s: %v", kind, err)
	}
	return c
}

// newMember adds a member to c.Members and does not start it.
func (c *Cluster) newMember(state string) *Server {
	c.tb.Helper()
	client, peer := servertest.Address(c.tb), servertest.Address(c.tb)
	i := len(c.Members)
	p := &memberPlace{name: fmt.Sprintf("m%d", i), client: client, peer: peer, advertised: peer, state: state,
		heartbeat: c.opts.Heartbeat, election: c.opts.Election, peerScheme: "http://"}
	if c.opts.PeerTLS {
		p.peerScheme = "https://"
	}
	if c.opts.Advertise != nil {
		p.advertised = c.opts.Advertise(i, p.peer)
	}
	if c.opts.Launcher != nil {
		p.launcher = c.opts.Launcher(i)
	}
	kind := c.Kind
	if i < len(c.opts.Kinds) {
		kind = c.opts.Kinds[i]
	}
	dataDir := filepath.Join(c.tb.TempDir(), p.name)
	if i < len(c.opts.DataDirs) {
		dataDir = c.opts.DataDirs[i]
	}
	s := newServer(c.tb, kind, dataDir, c.opts.Options)
	s.place, s.endpoint, s.peerURL = p, p.client, p.peerScheme+p.peer
	if c.opts.MemberArgs != nil {
		s.opts.Args = slices.Concat(s.opts.Args, c.opts.MemberArgs(client))
	}
	c.Members = append(c.Members, s)
	return s
}

// Addresses returns n loopback addresses that no other test gets, see servertest.Address.
func Addresses(tb testing.TB, n int) []string {
	tb.Helper()
	addresses := make([]string, n)
	for i := range addresses {
		addresses[i] = servertest.Address(tb)
	}
	return addresses
}

// initialCluster returns the value of --initial-cluster with all present members.
func (c *Cluster) initialCluster() string {
	var parts []string
	for _, m := range c.Members {
		if m.place.removed {
			continue
		}
		parts = append(parts, m.place.name+"="+m.place.peerScheme+m.place.advertised)
	}
	return strings.Join(parts, ",")
}

// startMembers starts members at once, since none is ready before a majority runs. After an error
// none of them runs.
func (c *Cluster) startMembers(members ...*Server) error {
	for _, m := range members {
		m.startProcess()
	}
	for _, m := range members {
		if err := m.Await(); err != nil {
			killAll(members)
			return fmt.Errorf("member %s: %w\n%s", m.place.name, err, m.Process().Output.Tail(shownLines))
		}
	}
	return nil
}

func killAll(members []*Server) {
	for _, m := range members {
		m.Kill()
	}
}

// StartNoWait starts member i, which does not run, and does not wait until it is ready: alone it
// may have no majority.
func (c *Cluster) StartNoWait(i int) {
	c.tb.Helper()
	c.Members[i].startProcess()
}

// AwaitReady waits until member i, which StartNoWait started, is ready.
func (c *Cluster) AwaitReady(i int) {
	c.tb.Helper()
	m := c.Members[i]
	if err := m.Await(); err != nil {
		c.tb.Fatalf("member %s: %v\n%s", m.place.name, err, m.Process().Output.Tail(shownLines))
	}
}

// Restart starts member i, which does not run, on its data and addresses, and returns when it is
// ready.
func (c *Cluster) Restart(i int) {
	c.tb.Helper()
	c.StartNoWait(i)
	c.AwaitReady(i)
}

// PrepareMember creates a member that is to join the running cluster. Its flags name all present
// members and itself. The caller must add peerURL to the cluster, and then start the member with
// Restart.
func (c *Cluster) PrepareMember() (i int, peerURL string) {
	c.tb.Helper()
	m := c.newMember("existing")
	m.place.cluster = c.initialCluster()
	return len(c.Members) - 1, m.place.peerScheme + m.place.advertised
}

// PrepareReplica creates a read replica, which joins by itself when the caller starts it. The voters
// need a --max-learners that allows for it.
func (c *Cluster) PrepareReplica() (i int) {
	c.tb.Helper()
	var join []string
	for _, m := range c.Members {
		if !m.place.removed && m.place.join == "" {
			join = append(join, m.place.peerScheme+m.place.advertised)
		}
	}
	c.newMember("").place.join = strings.Join(join, ",")
	return len(c.Members) - 1
}

// MarkRemoved marks member i as removed, so that the next PrepareMember does not name it. The
// member must not run.
func (c *Cluster) MarkRemoved(i int) {
	c.tb.Helper()
	c.Members[i].Kill()
	c.Members[i].place.removed = true
}

// Pause stops member i where it is, with SIGSTOP, until Resume. The signal takes a moment to reach
// all threads. On Linux, Pause waits for that.
func (c *Cluster) Pause(i int) {
	m := c.Members[i]
	m.signal(syscall.SIGSTOP)

	// A thread that waits for a hanging disk stops only afterwards.
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	for hasActiveThread(m.Pid()) && deadline.Sleep(ctx, time.Millisecond) {
	}
}

// hasActiveThread reports whether a process has a thread that has neither stopped nor ended.
func hasActiveThread(pid int) bool {
	threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/status", pid))
	return slices.ContainsFunc(threads, func(path string) bool {
		status, err := os.ReadFile(path)
		_, state, _ := strings.Cut(string(status), "State:\t")
		return err == nil && strings.IndexAny(state, "TtZX") != 0
	})
}

// Resume lets a member that Pause stopped go on.
func (c *Cluster) Resume(i int) { c.Members[i].signal(syscall.SIGCONT) }

// Endpoints returns the host:port of each member's client listener, including members that were
// passed to MarkRemoved.
func (c *Cluster) Endpoints() []string {
	var all []string
	for _, m := range c.Members {
		all = append(all, m.endpoint)
	}
	return all
}
