package integration

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

const waitsForOperator = "has no data, but"

// founderFlags returns the flags that the start and the restore of one of three founders share.
func founderFlags(name string) string {
	return fmt.Sprintf("--name %[1]s --data-dir %[1]s.etcd --initial-advertise-peer-urls http://127.0.0.1:%d2380 "+
		"--initial-cluster a=http://127.0.0.1:12380,b=http://127.0.0.1:22380,c=http://127.0.0.1:32380",
		name, name[0]-'a'+1)
}

// startFounders starts members with a backup, and does not wait for them.
func startFounders(r *reader, flags string, names ...string) {
	for _, name := range names {
		r.start(r.address(fmt.Sprintf("dolmen %s --listen-peer-urls http://127.0.0.1:%[2]d2380 "+
			"--listen-client-urls http://127.0.0.1:%[2]d2379 --advertise-client-urls http://127.0.0.1:%[2]d2379 "+
			"--backup-to=archive %s", founderFlags(name), name[0]-'a'+1, flags)))
	}
}

func stopAndEmpty(r *reader, names ...string) {
	for _, name := range names {
		r.followNote("stop "+name, "")
		require.NoError(r.t, os.RemoveAll(filepath.Join(r.dir, name+".etcd")))
	}
}

func lastPointID(t *testing.T, printed string) string {
	ids := regexp.MustCompile(`--at=(\S+\.\d+\.\d+)`).FindAllStringSubmatch(printed, -1)
	require.NotEmpty(t, ids, printed)
	return ids[len(ids)-1][1]
}

// TestNoStartContradictsTheArchive: a member without data founds no cluster beside a backup.
func TestNoStartContradictsTheArchive(t *testing.T) {
	t.Parallel()
	r := newReader(t, false)
	const member = "dolmen --name a --data-dir a.etcd --backup-to=share/archive"

	// The share is not mounted yet.
	r.start(member)
	awaitText(t, r.members["a"], "the backup, which can have the data of an earlier cluster")
	require.NoError(t, os.Mkdir(filepath.Join(r.dir, "share"), 0o700))
	r.awaitReady([]string{"a"})
	r.run("dolmen ctl put k v\ndolmen backup now")

	// The disk is not mounted.
	stopAndEmpty(r, "a")
	r.start(member)
	awaitText(t, r.members["a"], waitsForOperator)

	// The operator wants a second cluster with the same target. Only its first start needs the
	// flag.
	r.followNote("stop a", "")
	r.run(member + " --ignore-existing-backup\ndolmen ctl put k second\ndolmen backup now")
	r.followNote("stop a", "")
	r.run(member)
	require.Equal(t, 2, strings.Count(r.run("dolmen backup verify share/archive"), "Point ID: "))
}

// TestFoundersAndTheArchive: a late founder starts beside its cluster's backup, also after a
// restore. But neither empty directories nor a used point ID begin the cluster anew.
func TestFoundersAndTheArchive(t *testing.T) {
	t.Parallel()
	r := newReader(t, false)
	const archiveNow = "dolmen ctl --endpoints=127.0.0.1:12379 put k v\ndolmen backup now --endpoints=127.0.0.1:12379"
	restore := func(name, at string, fails bool) string {
		return r.runClient(r.address("dolmen snapshot restore archive --at="+at+" "+founderFlags(name)), fails)
	}

	startFounders(r, "", "a", "b")
	r.awaitReady([]string{"a", "b"})
	r.run(archiveNow)
	startFounders(r, "", "c")
	r.awaitReady([]string{"c"})

	stopAndEmpty(r, "a", "b", "c")
	startFounders(r, "", "a", "b", "c")
	for _, name := range []string{"a", "b", "c"} {
		awaitText(t, r.members[name], waitsForOperator)
	}
	stopAndEmpty(r, "a", "b", "c")

	// Two machines are restored, and archive new changes before the third one is.
	id := lastPointID(t, restore("a", "latest", true))
	restore("a", id, false)
	restore("b", id, false)
	startFounders(r, "", "a", "b")
	r.awaitReady([]string{"a", "b"})
	r.run(archiveNow)
	restore("c", id, false)
	startFounders(r, "", "c")
	r.awaitReady([]string{"c"})

	// The same command comes from the shell's history, first beside the cluster and then without
	// it.
	stopAndEmpty(r, "c")
	require.Contains(t, restore("c", id, true), "dolmen cluster replace")
	stopAndEmpty(r, "a", "b")
	fresh := lastPointID(t, restore("a", id, true))
	require.NotEqual(t, id, fresh)
	restore("a", fresh, false)
}

// TestLongestKeepOfMembers: the leader's short period waits while another member has a longer one,
// and for a week after that.
func TestLongestKeepOfMembers(t *testing.T) {
	t.Parallel()
	r := newReader(t, false)
	awaitNote := func(keep time.Duration) {
		pattern := filepath.Join(r.dir, "archive", "lines", "*", "keep", fmt.Sprintf("*-%016x", int64(keep)))
		require.Eventually(t, func() bool {
			found, _ := filepath.Glob(pattern)
			return len(found) > 0
		}, memberPatience, 100*time.Millisecond)
	}

	// Only a can lead, because b never campaigns.
	startFounders(r, "--backup-keep=2h", "a")
	startFounders(r, "--backup-keep=365d --election-timeout=50000", "b")
	r.awaitReady([]string{"a", "b"})
	awaitNote(365 * 24 * time.Hour)

	r.followNote("stop b", "")
	startFounders(r, "--backup-keep=2h", "b", "c")
	awaitNote(2 * time.Hour)
	require.Eventually(t, func() bool {
		status := r.runClient(r.address("dolmen status --endpoints=127.0.0.1:12379 || true"), false)
		return strings.Contains(status, "--backup-keep has become shorter")
	}, memberPatience, 100*time.Millisecond)
}

// TestRestoreKeepsRevocations: a leaked certificate does damage and is revoked. A restore of the
// state before the damage does not make it work again.
func TestRestoreKeepsRevocations(t *testing.T) {
	t.Parallel()
	r := newReader(t, false)
	const member = "dolmen --name a --data-dir a.etcd --cluster-key=cluster.key --backup-to=archive --bcrypt-cost=4"
	r.run(`dolmen certs create cluster.key
		` + member + `
		export DOLMEN_CLUSTER_KEY=cluster.key
		dolmen ctl user add root:first
		dolmen ctl user add gone:secret
		dolmen ctl user add leaked --no-password
		dolmen ctl user add nobody --no-password
		dolmen ctl user grant-role leaked root
		dolmen ctl auth enable
		dolmen certs client leaked
		dolmen certs client nobody
		dolmen ctl put k good
		dolmen backup now`)
	as := func(name string) string {
		return fmt.Sprintf("dolmen ctl --command-timeout=1s --cacert=ca.crt --cert=%[1]s.crt --key=%[1]s.key ", name)
	}

	// The archive also gets a revocation that the members have rejected.
	r.run(as("leaked") + "put k bad")
	r.runClient(as("nobody")+"role add dolmen-revoked/20990101T000000.000000000Z/victim", true)
	r.run(`dolmen certs revoke leaked
		dolmen ctl user delete gone
		echo second | dolmen ctl user passwd root --interactive=false`)

	// The second restore finds two later timelines.
	for range 2 {
		stopAndEmpty(r, "a")
		printed := r.run("dolmen snapshot restore archive --at=2 --data-dir a.etcd --name a " +
			"--initial-cluster a=https://127.0.0.1:2380 --initial-advertise-peer-urls https://127.0.0.1:2380")
		require.Contains(t, printed, "dolmen certs unrevoke leaked --keep FILE")
		require.Contains(t, printed, "deleted later, and are back: gone\n")
		require.Contains(t, printed, "old passwords again: root\n")
		require.NotContains(t, printed, "victim")

		r.run(member)
		require.Contains(t, r.run("dolmen ctl get k"), "good")
		require.Regexp(t, "dolmen-revoked/.*/leaked", r.run("dolmen ctl role list"))
		r.runClient(as("leaked")+"get k", true)
		r.run("dolmen backup now")
	}

	// A lifted revocation does not come back with a restart.
	r.run("dolmen certs unrevoke leaked --keep leaked.crt")
	r.followNote("stop a", "")
	r.run(member + "\n" + as("leaked") + "get k")
}
