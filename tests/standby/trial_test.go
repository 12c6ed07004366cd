//go:build outages

package standby

import (
	"context"
	"encoding/json"
	"fmt"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

// This file has the first steps of a user who tries Dolmen on an etcd.

// statusProblems returns the problems that "dolmen status" reports, by their keys.
func (w *world) statusProblems(urls ...string) map[string]diagnosis.Reported {
	w.t.Helper()
	p := w.startDolmen(urls, "status", "--json")
	err := p.Wait()
	var report struct{ Problems []diagnosis.Reported }
	require.NoError(w.t, json.NewDecoder(strings.NewReader(p.Output.String())).Decode(&report), "%s", &p.Output)

	all, isHealthy := map[string]diagnosis.Reported{}, true
	for _, problem := range report.Problems {
		all[problem.Problem], isHealthy = problem, isHealthy && problem.Severity == diagnosis.Note
	}
	require.Equal(w.t, isHealthy, err == nil)
	return all
}

func (w *world) awaitProblem(key string, urls ...string) (found diagnosis.Reported) {
	w.t.Helper()
	w.await("status reports "+key, func(context.Context) error {
		all := w.statusProblems(urls...)
		if found = all[key]; found.Problem == "" {
			return fmt.Errorf("it reports %v", all)
		}
		return nil
	})
	return found
}

// runRemedy runs the command of a problem in a shell.
func (w *world) runRemedy(p diagnosis.Reported) {
	w.t.Helper()
	w.shell(w.outside, "cd %s\ndolmen() { %s \"$@\"; }\n%s || exit 1", w.t.TempDir(), dolmenProgram(w.t), p.Command)
}

// etcd demands client certificates and has no users, as under kubeadm.
func TestStandbyOfLockedEtcd(t *testing.T) {
	t.Parallel()
	const warning = "more open than its source"
	w := newWorld(t)
	w.secure()
	w.accessFlags = w.accessFlags[:3] // without the user
	w.a.add(program(t, harness.EtcdPath), 1)
	w.a.members[0].flags = []string{"--peer-auto-tls"}
	w.a.members[0].hasPeerTLS = true
	w.a.start()
	w.a.put("/registry/secrets/s", "secret")

	// The standby has the certificates only to reach its source.
	source, ownTLS := "--standby-of="+w.a.urls()[0], w.serverFlags
	flags := []string{source}
	var peerTLS []string
	for i, flag := range w.accessFlags {
		flags = append(flags, strings.Replace(flag, "--", "--standby-", 1))
		peerTLS = append(peerTLS, strings.Replace(ownTLS[i], "--", "--peer-", 1))
	}
	w.b.add(dolmenProgram(t), 1, flags...)
	m, lockedTLS := w.b.members[0], w.tls
	w.tls, w.serverFlags = nil, nil

	restart := func(more ...string) {
		w.b.kill()
		m.flags = slices.Concat(flags, more)
		w.b.start()
	}

	// Without a terminal, the standby waits for the flag.
	w.b.launch()
	m.awaitLog("set --standby-accept-open")
	waiting := w.awaitProblem("first-copy", m.url())
	require.Contains(t, waiting.Sentence, warning)
	require.Contains(t, waiting.Advice, "--standby-accept-open")
	require.NotContains(t, m.Log(), harness.ReadyLine)
	restart("--standby-accept-open")
	w.b.requireKey("/registry/secrets/s")

	// A standby that has its copy goes on, as after an upgrade.
	restart()
	m.awaitLog(warning)
	problem := w.awaitProblem("standby-open", m.url())
	require.Equal(t, diagnosis.Critical, problem.Severity)
	require.Regexp(t, "client port.*peer port", problem.Sentence)

	// The member remembers the locks of its source, also in a drill. It fetches no new copy.
	w.b.dolmen("cluster", "take-over", "--drill", "--yes")
	follow := w.startDolmen(w.b.urls(), "cluster", "follow", "--yes")
	require.Error(t, follow.Wait())
	require.Contains(t, follow.Output.String(), "set --standby-accept-open")
	w.link.Cut()
	restart()
	m.awaitLog(warning)
	w.awaitProblem("standby-open", m.url())
	w.link.Heal()

	restart("--standby-accept-open")
	require.NotContains(t, w.statusProblems(m.url()), "standby-open")
	require.NotContains(t, m.Log(), warning)

	w.b.kill()
	m.dir, m.flags = m.dir+".terminal", flags
	checkQuestion(m)

	w.tls, w.serverFlags = lockedTLS, ownTLS
	restart()
	require.NotContains(t, w.awaitProblem("standby-open", m.url()).Sentence, "client port")

	m.dir, m.hasPeerTLS = m.dir+".secured", true
	restart(peerTLS...)
	require.NotContains(t, w.statusProblems(m.url()), "standby-open")
	require.NotContains(t, m.Log(), warning)
}

// checkQuestion starts an open standby without data on a terminal. It answers no, and then yes.
func checkQuestion(m *member) {
	w, t := m.c.w, m.c.w.t.(*testing.T)
	answer := func(keys, result string) *exec.Cmd {
		ctx, cancel := context.WithTimeout(t.Context(), patience)
		t.Cleanup(cancel)
		terminal := commandtest.OpenTerminal(t, 200, 50)
		cmd := m.c.network.Command(ctx, m.commandLine()...)
		cmd.Env = proc.PlainEnvironment()
		terminal.Start(cmd)
		terminal.TTY.Close() // so that WaitFor ends with the program

		require.Contains(t, terminal.WaitFor("[y/N]"), "[y/N]")
		require.Contains(t, w.awaitProblem("first-copy", m.url()).Sentence, "waits for an answer")
		terminal.SendKeys(keys)
		require.Contains(t, terminal.WaitFor(result), result)
		return cmd
	}
	require.ErrorContains(t, answer("\n", "Nothing was copied").Wait(), "exit status 1")

	// The data directory exists now, but still has no copy.
	cmd := answer("y\n", "is ready")
	require.NoError(t, cmd.Process.Kill())
	cmd.Wait()
}

const smallQuota = "--quota-backend-bytes=8388608"

// checkRemediesForSpace fills the quota of the etcd at site a with old revisions, twice.
func checkRemediesForSpace(w *world) {
	t, client, value := w.t, w.a.connect(), strings.Repeat("v", 100<<10)

	w.await("the file is nearly full", func(ctx context.Context) error {
		for {
			if _, err := client.Put(ctx, "k", value); err != nil {
				return err
			}
			// The files differ in size, and the largest raises the alarm.
			for _, url := range w.a.urls() {
				// A hash commits the file, so that its size is current.
				_, err := client.HashKV(ctx, url, 0)
				require.NoError(t, err)
				status, err := client.Status(ctx, url)
				if err != nil || status.DbSize > 7200<<10 {
					return err
				}
			}
		}
	})
	last, err := client.Get(t.Context(), "k")
	require.NoError(t, err)
	_, err = client.Compact(t.Context(), last.Header.Revision, clientv3.WithCompactPhysical())
	require.NoError(t, err)
	w.await("status sees only free pages", func(ctx context.Context) error {
		// etcd 3.4 counts the pages that a compaction has freed only after further commits.
		if _, err := client.Put(ctx, "small", ""); err != nil {
			return err
		}
		if p := w.awaitProblem("quota", w.a.urls()...); !strings.Contains(p.Advice, "free pages") {
			return fmt.Errorf("it advises: %s", p.Advice)
		}
		return nil
	})
	w.runRemedy(w.awaitProblem("quota", w.a.urls()...))
	require.NotContains(t, w.statusProblems(w.a.urls()...), "quota")

	for i := 0; err == nil && i < 1000; i++ {
		_, err = client.Put(t.Context(), "k", value)
	}
	require.ErrorContains(t, err, "space exceeded")
	w.runRemedy(w.awaitProblem("nospace", w.a.urls()...))
	for range 20 {
		_, err = client.Put(t.Context(), "k", value)
		require.NoError(t, err)
	}
}

func TestRemediesWorkOnEtcd(t *testing.T) {
	t.Parallel()
	t.Run("space", func(t *testing.T) {
		t.Parallel()
		w := newWorld(t)
		w.a.found(program(t, harness.EtcdPath), 3, smallQuota)
		checkRemediesForSpace(w)
	})
	t.Run("lost member", func(t *testing.T) {
		t.Parallel()
		w := newWorld(t)
		w.a.found(program(t, harness.EtcdPath), 3)
		w.a.put("k", "v")
		lost := w.a.members[2]
		lost.kill()

		// etcd changes its members only when the others have been connected for five seconds.
		w.a.put("/clock", "v", clientv3.WithLease(w.a.grant(6)))
		w.await("the lease ends", func(ctx context.Context) error {
			found, err := w.a.members[0].client().Get(ctx, "/clock")
			if err == nil && found.Count > 0 {
				err = fmt.Errorf("it has %v", found.Kvs)
			}
			return err
		})
		w.runRemedy(w.awaitProblem("member-down", w.a.urls()...))

		lost.dir, lost.flags = lost.dir+".new", []string{"--initial-cluster-state=existing"}
		w.a.start()
		require.NotContains(t, w.statusProblems(w.a.urls()...), "member-down")
	})
}

// An unrelated etcd at the addresses of the old site is neither a second primary nor fenced.
func TestUnrelatedEtcdAtOldSite(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.a.found(program(t, harness.EtcdPath), 1)
	w.b.foundStandby(1)
	w.b.dolmen("cluster", "take-over", "--yes")

	w.a.kill()
	w.a.members[0].dir += ".new"
	w.a.members[0].flags = []string{"--initial-cluster-token=unrelated"}
	w.a.start()
	_, err := w.b.tryDolmen("cluster", "fence", "--yes")
	require.ErrorContains(t, err, "another cluster")
	w.a.put("k", "v")

	w.b.awaitPages("sees it", func(p *protocol.SitePage) bool {
		return strings.Contains(p.Other.Error, "another cluster")
	})
	problem := w.awaitProblem("old-site-silent", w.b.urls()...)
	require.NotContains(t, w.statusProblems(w.b.urls()...), "two-primaries")
	w.runRemedy(problem)
	require.NotContains(t, w.statusProblems(w.b.urls()...), "old-site-silent")
}

// fetchEtcd34 unpacks the distribution's etcd without installing it.
func fetchEtcd34(t *testing.T) string {
	fetch := exec.CommandContext(t.Context(), "sh", "-ec",
		"apt-get download etcd-server; dpkg-deb --extract etcd-server_3.4.*.deb .")
	fetch.Dir = t.TempDir()
	if out, err := fetch.CombinedOutput(); err != nil {
		t.Skipf("this needs the package etcd-server 3.4, as in Debian 12 and Ubuntu 24.04: %v\n%s", err, out)
	}
	return filepath.Join(fetch.Dir, "usr/bin/etcd")
}

// The way from etcd 3.4 is a restore, and the refusals of the other ways name it.
func TestEtcd34(t *testing.T) {
	t.Parallel()
	etcd := fetchEtcd34(t)
	const way = "`dolmen snapshot restore`; keys of the API v2 do not come along"

	t.Run("space", func(t *testing.T) {
		t.Parallel()
		w := newWorld(t)
		w.a.found(etcd, 1, smallQuota)
		checkRemediesForSpace(w)
	})
	t.Run("standby", func(t *testing.T) {
		t.Parallel()
		w := newWorld(t)
		w.a.found(etcd, 1)
		w.b.add(dolmenProgram(t), 1, w.b.standbyFlags()...)
		w.b.launch()
		w.b.members[0].awaitLog(way)
		require.Contains(t, w.awaitProblem("first-copy", w.b.urls()...).Sentence, way)

		// Other commands name the wait too, and do not blame the endpoint's protocol.
		takeOver := []string{dolmenProgram(t), "cluster", "take-over", "--endpoints=" + w.b.urls()[0]}
		out, err := w.b.network.Command(t.Context(), takeOver...).CombinedOutput()
		require.Error(t, err)
		require.Contains(t, string(out), "still waits for its first copy")
	})
	t.Run("restore", func(t *testing.T) {
		t.Parallel()
		w := newWorld(t)
		w.a.found(etcd, 1)
		w.a.compact(w.a.churn())
		w.a.churn()
		old, want := w.a.members[0], w.a.contents()
		ctx, client := t.Context(), w.a.connect()
		must := func(_ any, err error) { require.NoError(t, err) }
		must(client.UserAdd(ctx, "root", rootPassword))
		must(client.UserGrantRole(ctx, "root", "root"))
		file := filepath.Join(t.TempDir(), "3.4.db")
		w.a.dolmen("ctl", "snapshot", "save", file)

		old.Stop()
		old.program = dolmenProgram(t)
		out, err := w.a.network.Command(ctx, old.commandLine()...).CombinedOutput()
		require.ErrorContains(t, err, "exit status 1")
		require.Contains(t, string(out), way)
		out, err = exec.CommandContext(ctx, dolmenProgram(t), "check", "--data-dir="+old.dir).CombinedOutput()
		require.Error(t, err)
		require.Contains(t, string(out), way)
		require.NotContains(t, string(out), "DAMAGED")
		old.program = etcd
		w.a.start()

		w.b.add(dolmenProgram(t), 1)
		restore := append([]string{"snapshot", "restore", "--keep-revisions", file},
			w.b.members[0].identityFlags()...)
		out, err = exec.CommandContext(ctx, dolmenProgram(t), restore...).CombinedOutput()
		require.NoError(t, err, "%s", out)
		require.Contains(t, string(out), "API v2")
		w.b.start()
		got := w.b.contents()
		require.Equal(t, want.Keys, got.Keys)
		require.Equal(t, want.Leases, got.Leases)
		w.b.churn()

		must(w.b.connect().AuthEnable(ctx))
		w.b.dolmen("ctl", "--user=root:"+rootPassword, "put", "k", "v")
	})
}
