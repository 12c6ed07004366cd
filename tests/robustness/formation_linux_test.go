//go:build outages

package robustness

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/site"
)

// TestFormation runs machines that find their cluster by --join, on a site.
func TestFormation(t *testing.T) {
	if !site.IsInside() {
		program, err := harness.DolmenPath()
		require.NoError(t, err)
		_, part, _ := strings.Cut(flag.Lookup("test.run").Value.String(), "/")
		again := site.Reenter(t, "-test.run=^TestFormation$/"+part, "-test.v", fmt.Sprint("-seed=", *seed))
		again.Env = append(again.Env, "DOLMEN_BINARY="+program)
		again.Stdout, again.Stderr = os.Stdout, os.Stderr
		require.NoError(t, again.Run())
		return
	}
	s := newFormationSite(t)
	t.Run("disturbed", s.testDisturbed)
	t.Run("under load", s.testUnderLoad)
	t.Run("surplus machines", s.testSurplus)
	t.Run("all volumes lost", s.testAllLost)
}

var foundingLine = regexp.MustCompile(`founding a cluster.*"initial-cluster-token": ?"(\w+)"`)

// requireFounded checks how many different clusters the machines have founded in this test.
func (s *formationSite) requireFounded(t *testing.T, want int) {
	t.Helper()
	tokens := map[string]bool{}
	for _, m := range s.machines {
		for _, match := range foundingLine.FindAllStringSubmatch(m.member.AllLogs(), -1) {
			tokens[match[1]] = true
		}
	}
	require.Len(t, tokens, want, "%v", tokens)
}

// testDisturbed founds clusters again and again. Machines start in any order, and a fault strikes
// at some state of the formation.
func (s *formationSite) testDisturbed(t *testing.T) {
	rng := rand.New(rand.NewPCG(*seed, 0))
	for round := range 15 {
		t.Run(fmt.Sprint(round), func(t *testing.T) {
			s.renew(t)
			three := s.machines[:3]
			join := addresses(three)
			for at, i := range rng.Perm(3) {
				s.start(join, []string{"--expect=3"}, three[i])
				if at < 2 && rng.IntN(2) == 0 {
					three[i].awaitLine(t, 0, "this machine belongs to no cluster yet")
				}
			}
			watched, committed := three[rng.IntN(3)], rng.IntN(2) == 0
			for r := watched.record(); r.Proposal == nil || committed && !r.Committed; r = watched.record() {
				sleepContext(t.Context(), time.Millisecond)
			}
			var victims []*machine
			for _, i := range rng.Perm(3)[:1+rng.IntN(3)] {
				victims = append(victims, three[i])
			}
			pause := time.Duration(rng.IntN(2000)) * time.Millisecond
			fault := []string{"disconnected", "killed", "a lost volume"}[rng.IntN(3)]
			t.Logf("%s has committed: %v; then %s: %s, for %v", watched.Name, committed,
				addresses(victims), fault, pause)
			switch fault {
			case "disconnected":
				for _, m := range victims {
					m.connect(t, false)
				}
				sleepContext(t.Context(), pause)
				for _, m := range victims {
					m.connect(t, true)
				}
			case "killed":
				for _, m := range victims {
					m.member.Kill()
				}
				sleepContext(t.Context(), pause)
				s.start(join, []string{"--expect=3"}, victims...)
			default: // only of the first victim, because the cluster could otherwise have lost its majority
				s.replaceVolume(t, three, victims[0])
				awaitVoters(t, three)
				return // the lost machine may have been the only one that knew of the first cluster
			}
			awaitVoters(t, three)
			s.requireFounded(t, 1)
		})
	}
}

// replaceVolume gives one of the machines an empty disk. If the machine was a member, replaceVolume
// also removes that member, as an operator does.
func (s *formationSite) replaceVolume(t *testing.T, machines []*machine, lost *machine) {
	t.Helper()
	skip := len(lost.member.AllLogs())
	lost.loseVolume(t)
	s.start(addresses(machines), []string{"--expect=3"}, lost)
	wasMember := false
	eventually(t, lost.Name+" has a cluster or knows that it has lost its data", func(context.Context) error {
		log := lost.member.AllLogs()[skip:]
		wasMember = strings.Contains(log, "had data at")
		if !wasMember && !strings.Contains(log, "ready to serve client requests") {
			return errors.New("it has not")
		}
		return nil
	})
	if wasMember {
		etcd, err := connect("", endpoints(machines)...)
		require.NoError(t, err)
		removeMember(t, etcd, lost)
		require.NoError(t, etcd.Close())
	}
}

// formationLoad is clients that read and write, and a watcher of all keys.
type formationLoad struct {
	*load
	etcd *clientv3.Client
}

func startFormationLoad(t *testing.T, machines []*machine) *formationLoad {
	etcd, err := connect("", endpoints(machines)...)
	require.NoError(t, err)
	l := &formationLoad{load: newLoad(*seed), etcd: etcd}
	for range 6 {
		l.addClient(l.loading, etcd)
	}
	l.addWatcher(l.watching, newWatcher("the watcher", "", etcd, l.journal, l.eventLog))
	t.Cleanup(func() {
		l.stop()
		_ = etcd.Close()
	})
	return l
}

// awaitWrites returns when some more writes were acknowledged.
func (l *formationLoad) awaitWrites(t *testing.T, more int) {
	t.Helper()
	(&testCluster{tb: t, load: l.load}).awaitWrites(more)
}

// check ends the load and compares what the clients were told with the events and with the data of
// the machines. It returns the last revision.
func (l *formationLoad) check(t *testing.T, machines []*machine) (end int64) {
	l.stopWriters()
	eventually(t, "the last write", func(ctx context.Context) error {
		last, err := l.etcd.Put(ctx, "voters", ownValue)
		if err == nil {
			end = last.Header.Revision
		}
		return err
	})
	eventually(t, "the watcher hears of the end", func(context.Context) error {
		if next := l.watchers[0].next.Load(); next <= end {
			return fmt.Errorf("it has heard up to %d of %d", next-1, end)
		}
		return nil
	})
	_, wrong, _ := l.checkFinished(end)
	require.Empty(t, wrong)
	var hash uint32
	for i, m := range machines {
		eventually(t, "the hash of "+m.Name, func(ctx context.Context) error {
			got, err := l.etcd.HashKV(ctx, m.Address+":2379", end)
			if err == nil {
				require.True(t, i == 0 || got.Hash == hash, "%s has other data", m.Name)
				hash = got.Hash
			}
			return err
		})
	}
	all, acknowledged := l.journal.counts()
	t.Logf("%d operations, %d acknowledged writes, %d revisions; errors: %s", all, acknowledged, end,
		l.journal.errorCounts())
	return end
}

// testUnderLoad restarts, loses and replaces machines of a cluster with clients.
func (s *formationSite) testUnderLoad(t *testing.T) {
	s.renew(t)
	three, args := s.machines[:3], append([]string{"--expect=3"}, flags...)
	join := addresses(three)
	s.start(join, args, three...)
	l := startFormationLoad(t, three)
	for _, killed := range [][]*machine{three[:1], three[1:], three} {
		l.awaitWrites(t, 50)
		for _, m := range killed {
			m.member.Kill()
		}
		s.start(join, args, killed...)
	}
	l.awaitWrites(t, 50)

	t.Log("the log is cut past the state of a machine")
	back := three[2]
	skip := len(back.member.AllLogs())
	back.member.Kill()
	l.awaitWrites(t, 1200)
	s.start(join, args, back)
	back.awaitLine(t, skip, "applied snapshot")
	awaitVoters(t, three)

	t.Log("a volume is lost")
	lost := three[0]
	skip = len(lost.member.AllLogs())
	lost.loseVolume(t)
	s.start(join, args, lost)
	lost.awaitLine(t, skip, "dolmen cluster replace")
	l.awaitWrites(t, 50)
	removeMember(t, l.etcd, lost)
	awaitVoters(t, three)

	t.Log("a machine is replaced by one with another address")
	three[1].member.Kill()
	now := []*machine{three[0], three[2], s.machines[3]}
	s.start(addresses(now), args, s.machines[3])
	s.machines[3].awaitLine(t, 0, "dolmen cluster replace")
	l.awaitWrites(t, 50)
	removeMember(t, l.etcd, three[1])
	awaitVoters(t, now)

	l.check(t, now)
	s.requireFounded(t, 1)
}

// testSurplus starts more machines than found the cluster. All become members.
func (s *formationSite) testSurplus(t *testing.T) {
	s.renew(t)
	five := s.machines[:5]
	s.start(addresses(five), []string{"--expect=3"}, five...)
	awaitVoters(t, five)
	s.requireFounded(t, 1)
}

// testAllLost: machines that have all lost their volumes found no cluster if there is a backup.
// Each prints the command that restores it. Without a backup, they found a new cluster.
func (s *formationSite) testAllLost(t *testing.T) {
	s.renew(t)
	three := s.machines[:3]
	join, archive := addresses(three), t.TempDir()
	backup := []string{"--expect=3", "--backup-to=" + archive}
	s.start(join, backup, three...)
	awaitVoters(t, three)
	l := startFormationLoad(t, three)
	_, err := l.etcd.Put(t.Context(), "kept", ownValue)
	require.NoError(t, err)
	l.awaitWrites(t, 50)
	last := l.check(t, three)
	probes := t.TempDir()
	eventually(t, "a backup of the last write", func(ctx context.Context) error {
		dir, err := os.MkdirTemp(probes, "")
		if err != nil {
			return err
		}
		out, err := s.restore(ctx, "dolmen snapshot restore "+archive+" --at "+fmt.Sprint(last)+" --data-dir "+
			filepath.Join(dir, "data"))
		if strings.Contains(out, "is before the first state in the archive") {
			return nil // the first state is a later one
		}
		return err
	})
	for _, m := range three {
		m.loseVolume(t)
	}
	s.start(join, backup, three...)
	for _, m := range three {
		m.awaitLine(t, 0, "dolmen snapshot restore")
	}
	point := "latest"
	for _, m := range three {
		m.loseVolume(t)
		command := regexp.MustCompile(`dolmen snapshot restore [^;]*`).FindString(m.member.AllLogs())
		if point == "latest" {
			out, err := s.restore(t.Context(), command)
			require.ErrorContains(t, err, "Restore every member")
			point = regexp.MustCompile(`--at=([^; ]+)`).FindStringSubmatch(out)[1]
		}
		_, err = s.restore(t.Context(), strings.Replace(command, "latest", point, 1))
		require.NoError(t, err)
	}
	s.start(join, backup, three...)
	awaitVoters(t, three)
	found, err := l.etcd.Get(t.Context(), "kept")
	require.NoError(t, err)
	require.Len(t, found.Kvs, 1)
	s.requireFounded(t, 1)

	for _, m := range three {
		m.loseVolume(t)
	}
	s.start(join, []string{"--expect=3"}, three...)
	awaitVoters(t, three)
	s.requireFounded(t, 2)
}

// restore runs a command that restores a backup, as a machine has printed it. It returns the
// output, which is also in the error.
func (s *formationSite) restore(ctx context.Context, command string) (string, error) {
	out, err := exec.CommandContext(ctx, s.program, strings.Fields(command)[1:]...).CombinedOutput()
	if err != nil {
		err = fmt.Errorf("%s: %w: %s", command, err, out)
	}
	return string(out), err
}
