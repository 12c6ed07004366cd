package migrate

import (
	"bufio"
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

// testTimeout is the timeout for a cluster on a busy machine.
const testTimeout = 3 * time.Minute

// site runs the members of a cluster. The commands of its plan only write a request into a pipe.
// The test reads the pipe and starts and stops the members, so that they are processes of the test
// and end with it.
type site struct {
	t       *testing.T
	dir     string
	plan    string // path of the plan
	program string // path of the program dolmen
	machine map[string]*machine
	names   []string
	wishes  chan []string // requests from the pipe: verb, name and settings
}

// machine holds the addresses, the settings and the process of one member.
type machine struct {
	*harness.Member
	program      string
	client, peer string // URLs
	settings     []string
}

// newSite starts a cluster of three etcd members, a, b and c, which are to be replaced by a2, b2
// and c2.
func newSite(t *testing.T) *site {
	t.Helper()
	s := &site{t: t, dir: t.TempDir(), machine: map[string]*machine{}, wishes: make(chan []string)}
	s.plan = filepath.Join(s.dir, "migration.yaml")
	etcd, err := harness.EtcdPath()
	require.NoError(t, err)
	s.program, err = harness.DolmenPath()
	require.NoError(t, err)
	addresses := harness.Addresses(t, 12)
	for i, name := range []string{"a", "a2", "b", "b2", "c", "c2"} {
		m := &machine{program: etcd, client: "http://" + addresses[2*i], peer: "http://" + addresses[2*i+1]}
		m.Member = harness.NewMember(t, name)
		m.MayEnd, m.Timeout = true, testTimeout
		if strings.HasSuffix(name, "2") {
			m.program = s.program
		}
		s.machine[name], s.names = m, append(s.names, name)
	}
	require.NoError(t, syscall.Mkfifo(s.pipe(), 0o600))
	s.writePlan(s.names...)
	s.runRequests()
	for _, name := range []string{"a", "b", "c"} {
		m := s.machine[name]
		cluster := fmt.Sprintf("a=%s,b=%s,c=%s", s.machine["a"].peer, s.machine["b"].peer, s.machine["c"].peer)
		s.start(name, []string{
			"ETCD_NAME=" + name, "ETCD_INITIAL_CLUSTER=" + cluster, "ETCD_INITIAL_ADVERTISE_PEER_URLS=" + m.peer,
			"ETCD_LISTEN_PEER_URLS=" + m.peer, "ETCD_ADVERTISE_CLIENT_URLS=" + m.client,
			"ETCD_LISTEN_CLIENT_URLS=" + m.client,
		})
	}
	return s
}

func (s *site) pipe() string { return filepath.Join(s.dir, "wishes") }

// writePlan writes a plan for the named members. Each name is followed by the name of its
// replacement.
func (s *site) writePlan(names ...string) {
	var text strings.Builder
	fmt.Fprintf(&text, "endpoints: [%s]\ntimeout: %v\nmembers:\n", strings.Join(s.endpoints(), ", "), timeout())
	for i, name := range names {
		begin, indent := "- ", "  "
		if i%2 == 1 {
			begin, indent = "  replacement:\n    ", "    "
		}
		m := s.machine[name]
		fmt.Fprintf(&text, "%[1]sname: %[3]s\n%[2]speer-urls: [%[4]s]\n%[2]sclient-urls: [%[5]s]\n", begin, indent,
			name, m.peer, m.client)
		// The command writes its request with one write, which a pipe keeps together.
		fmt.Fprintf(&text,
			"%[1]sstart: printf '%%s\\n' \"start %[2]s $(tr '\\n' ' ')\" >%[3]s\n%[1]sstop: echo stop %[2]s >%[3]s\n",
			indent, name, s.pipe())
		fmt.Fprintf(&text, "%sclear: rm -rf %s\n", indent, filepath.Join(s.dir, name+".etcd"))
	}
	require.NoError(s.t, os.WriteFile(s.plan, []byte(text.String()), 0o600))
}

// runRequests passes the requests from the pipe on until the test ends.
func (s *site) runRequests() {
	// opened for writing too, so that it stays open while no command writes
	pipe, err := os.OpenFile(s.pipe(), os.O_RDWR, 0)
	require.NoError(s.t, err)
	s.t.Cleanup(func() { pipe.Close() })
	ctx := s.t.Context()
	go func() {
		for lines := bufio.NewScanner(pipe); lines.Scan(); {
			select {
			case s.wishes <- strings.Fields(lines.Text()):
			case <-ctx.Done():
				return
			}
		}
	}()
}

// start starts a member with new settings. If settings is nil, it starts a member that does not run
// with its previous settings, if it had any.
func (s *site) start(name string, settings []string) {
	s.t.Helper()
	m := s.machine[name]
	if settings != nil {
		m.Kill() // a removed member may still run
		m.settings = settings
	} else if m == nil || m.IsRunning() || m.settings == nil {
		return
	}
	// With the check, changes of members are refused during the first 5 seconds of a connection.
	cmd := exec.Command(m.program, "--data-dir="+filepath.Join(s.dir, name+".etcd"),
		"--strict-reconfig-check="+strict(),
		"--unsafe-no-fsync", "--heartbeat-interval=50", "--election-timeout=500")
	cmd.Env = m.settings
	m.Launch(cmd)
}

// kill kills a member and reports whether it was running.
func (s *site) kill(name string) bool {
	m := s.machine[name]
	if !m.IsRunning() {
		return false
	}
	m.Kill()
	return m.Process().ExitStatus() == proc.Killed
}

// awaitJoining waits until a member that was started listens for the other members. It then begins
// to receive their data.
func (s *site) awaitJoining(name string) {
	s.t.Helper()
	require.Eventually(s.t, func() bool {
		conn, err := net.Dial("tcp", strings.TrimPrefix(s.machine[name].peer, "http://"))
		return err == nil && conn.Close() == nil
	}, testTimeout, time.Millisecond)
}

// migrate runs "dolmen migrate" in a direction, and meanwhile executes the requests of the plan's
// commands. It calls see for each step that the command reports, and each time a member was
// started. see may kill members, and returns false to kill the command. migrate reports whether the
// command succeeded.
func (s *site) migrate(direction string, see func(line string) bool, flags ...string) bool {
	s.t.Helper()
	ctx, cancel := context.WithTimeout(s.t.Context(), testTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, s.program,
		append([]string{"migrate", direction, "-f", s.plan, "--yes"}, flags...)...)
	cmd.Env = append(os.Environ(), harness.QuickExit)
	var errs strings.Builder
	cmd.Stderr = &errs
	p, err := proc.Start(cmd)
	require.NoError(s.t, err)
	steps := make(chan string)
	go func() {
		defer close(steps)
		for lines := bufio.NewScanner(p.Follow()); lines.Scan(); {
			steps <- lines.Text()
		}
	}()
	for {
		select {
		case wish := <-s.wishes:
			if wish[0] == "start" {
				s.start(wish[1], wish[2:])
				if !see(started + wish[1]) {
					_ = p.Signal(syscall.SIGKILL)
				}
			} else {
				s.machine[wish[1]].Stop()
			}
		case line, more := <-steps:
			if !more {
				err := p.Wait()
				s.t.Logf("%s ends: %v %s", direction, err, &errs)
				return err == nil
			}
			s.t.Logf("%s %s", time.Now().Format("05.000"), line)
			if !see(line) {
				_ = p.Signal(syscall.SIGKILL)
			}
		}
	}
}

// endpoints returns the client URLs of all members, including those that do not run.
func (s *site) endpoints() (all []string) {
	for _, name := range s.names {
		all = append(all, s.machine[name].client)
	}
	slices.Sort(all)
	return all
}
