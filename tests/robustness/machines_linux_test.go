//go:build outages

package robustness

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/site"
)

// formationSite has the machines of a site. The test starts their members itself, with flags.
type formationSite struct {
	program  string
	machines []*machine
}

// machine is one machine of a site. Its address is 192.0.2.1, 192.0.2.2 and so on.
type machine struct {
	*site.Machine
	dataDir string
	member  *harness.Member
}

func runIP(t *testing.T, args string) {
	t.Helper()
	out, err := exec.CommandContext(t.Context(), "ip", strings.Fields(args)...).CombinedOutput()
	require.NoError(t, err, "ip %s: %s", args, out)
}

func newFormationSite(t *testing.T) *formationSite {
	program, err := harness.DolmenPath()
	require.NoError(t, err)

	s, network := &formationSite{program: program}, site.New(t)
	for range 6 {
		s.machines = append(s.machines, &machine{Machine: network.NewMachine()})
	}
	return s
}

// renew gives all machines empty disks for a test, and ends their processes after it.
func (s *formationSite) renew(t *testing.T) {
	for _, m := range s.machines {
		m.dataDir = filepath.Join(t.TempDir(), "data")
		m.member = harness.NewMember(t, m.Name)
		m.member.MayEnd = true
	}
}

// start starts machines with the same command, as docs/cluster.md says.
func (s *formationSite) start(join string, args []string, machines ...*machine) {
	for _, m := range machines {
		m.member.Launch(m.Command(context.Background(), append([]string{
			s.program, "--join=" + join, "--data-dir=" + m.dataDir, "--insecure", "--heartbeat-interval=50",
			"--election-timeout=500",
		}, args...)...))
	}
}

func (m *machine) loseVolume(t *testing.T) {
	t.Helper()
	m.member.Kill()
	require.NoError(t, os.RemoveAll(m.dataDir))
}

// connect connects or disconnects the machine and the network.
func (m *machine) connect(t *testing.T, up bool) {
	t.Helper()
	runIP(t, "link set "+m.Name+map[bool]string{true: " up", false: " down"}[up])
}

func eventually(t *testing.T, what string, f func(context.Context) error) {
	t.Helper()
	(&testCluster{tb: t}).eventually(what, f)
}

// awaitLine returns when the machine has logged a text after the first skip bytes of its log.
func (m *machine) awaitLine(t *testing.T, skip int, text string) {
	t.Helper()
	eventually(t, m.Name+" logs "+text, func(context.Context) error {
		if !strings.Contains(m.member.AllLogs()[skip:], text) {
			return errors.New("it has not")
		}
		return nil
	})
}

func endpoints(machines []*machine) (all []string) {
	for _, m := range machines {
		all = append(all, m.Address+":2379")
	}
	return all
}

func addresses(machines []*machine) string {
	var all []string
	for _, m := range machines {
		all = append(all, m.Address)
	}
	return strings.Join(all, ",")
}

// awaitVoters returns when all machines can write and say that the cluster has exactly them, as
// voters.
func awaitVoters(t *testing.T, machines []*machine) {
	t.Helper()
	for _, m := range machines {
		etcd, err := connect("", m.Address+":2379")
		require.NoError(t, err)
		eventually(t, m.Name+" sees all voters", func(ctx context.Context) error {
			if _, err := etcd.Put(ctx, "voters", ownValue); err != nil {
				return err
			}
			list, err := etcd.MemberList(ctx)
			if err == nil && (len(list.Members) != len(machines) ||
				slices.ContainsFunc(list.Members, func(m *pb.Member) bool { return m.IsLearner })) {
				err = fmt.Errorf("the members are %v", list.Members)
			}
			return err
		})
		require.NoError(t, etcd.Close())
	}
}

// record returns what the machine has recorded about its formation.
func (m *machine) record() (r struct {
	Proposal  *struct{ Token string }
	Committed bool
}) {
	text, err := os.ReadFile(datadir.FoundingPath(filepath.Join(m.dataDir, "member")))
	if err == nil {
		_ = json.Unmarshal(text, &r) // it is replaced as a whole
	}
	return r
}

// removeMember removes the member of a machine, as an operator does.
func removeMember(t *testing.T, etcd *clientv3.Client, m *machine) {
	t.Helper()
	eventually(t, "the removal of "+m.Name, func(ctx context.Context) error {
		list, err := etcd.MemberList(ctx)
		if err != nil {
			return err
		}
		for _, member := range list.Members {
			if slices.Contains(member.PeerURLs, "http://"+m.Address+":2380") {
				_, err = etcd.MemberRemove(ctx, member.ID)
			}
		}
		return err
	})
}
