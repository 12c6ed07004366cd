package repair

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/wal"
	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/proc/loopdisk"
	"github.com/dolmen-io/dolmen/tests/harness/site"
)

// poweredCluster is a cluster without a supervisor, whose power can be cut.
type poweredCluster struct {
	*harness.Cluster
	t     *testing.T
	disks []*loopdisk.Disk // nil if this machine can only kill the members
}

// addDisks gives some members a disk each, if this machine can cut their power.
func addDisks(t *testing.T, members int, o *harness.ClusterOptions) (disks []*loopdisk.Disk) {
	for i := 0; i < members && site.HasRootMounts() && loopdisk.Ext4.Check() == nil; i++ {
		disk, err := loopdisk.New(t.TempDir(), loopdisk.Ext4)
		require.NoError(t, err)
		t.Cleanup(func() { assert.NoError(t, disk.Unmount()) })
		disks, o.DataDirs = append(disks, disk), append(o.DataDirs, filepath.Join(disk.Dir, "data"))
	}
	return disks
}

func startPowered(t *testing.T, members int) *poweredCluster {
	o := harness.ClusterOptions{Heartbeat: 100 * time.Millisecond, Election: 2 * time.Second}
	o.Engine, o.Timeout = "pebble", patience
	disks := addDisks(t, members, &o)
	return &poweredCluster{harness.StartCluster(t, harness.Dolmen, members, o), t, disks}
}

// cutPower ends all members at once.
func (c *poweredCluster) cutPower() {
	for _, disk := range c.disks {
		require.NoError(c.t, disk.CutPower())
	}
	for _, m := range c.Members {
		m.Kill()
	}
	for _, disk := range c.disks {
		require.NoError(c.t, errors.Join(disk.Unmount(), disk.Mount()))
	}
}

// flipBitIn flips a bit where one of some files has a text. It reports whether one has it.
func flipBitIn(t *testing.T, paths []string, text []byte) (found bool) {
	for _, path := range paths {
		content, err := os.ReadFile(path)
		require.NoError(t, err)
		if at := bytes.Index(content, text); at >= 0 {
			f, err := os.OpenFile(path, os.O_WRONLY, 0)
			require.NoError(t, err)
			_, err = f.WriteAt([]byte{content[at] ^ 1}, int64(at))
			require.NoError(t, errors.Join(err, f.Sync(), f.Close()))
			found = true
		}
	}
	return found
}

// model has the keys that a store must have.
type model struct {
	t      *testing.T
	random *rand.Rand
	values map[string]string
}

func (m *model) newValue() string {
	value := make([]byte, 200+m.random.IntN(3000))
	for i := range value {
		value[i] = byte(m.random.Uint32())
	}
	return string(value)
}

// write puts and deletes random keys, except some.
func (m *model) write(client *clientv3.Client, writes int, except ...string) {
	for range writes {
		var err error
		switch key := fmt.Sprintf("k%03d", m.random.IntN(300)); {
		case slices.Contains(except, key):
		case m.random.IntN(5) == 0:
			delete(m.values, key)
			_, err = client.Delete(m.t.Context(), key)
		default:
			m.values[key] = m.newValue()
			_, err = client.Put(m.t.Context(), key, m.values[key])
		}
		require.NoError(m.t, err)
	}
}

// check reads each key, and returns those whose values are lost.
func (m *model) check(client *clientv3.Client) (lost []string) {
	all, err := client.Get(m.t.Context(), "k", clientv3.WithPrefix(), clientv3.WithKeysOnly())
	require.NoError(m.t, err)
	require.Len(m.t, all.Kvs, len(m.values))
	for _, key := range slices.Sorted(maps.Keys(m.values)) {
		res, err := client.Get(m.t.Context(), key)
		if status.Code(err) == codes.DataLoss {
			lost = append(lost, key)
			continue
		}
		require.NoError(m.t, err)
		require.True(m.t, len(res.Kvs) == 1 && string(res.Kvs[0].Value) == m.values[key], key)
	}
	return lost
}

// compactAll compacts to the current revision.
func compactAll(t *testing.T, client *clientv3.Client) {
	res, err := client.Get(t.Context(), "none")
	require.NoError(t, err)
	_, err = client.Compact(t.Context(), res.Header.Revision, clientv3.WithCompactPhysical())
	require.NoError(t, err)
}

func TestSoleMember(t *testing.T) {
	site.WithOwnMounts(t, func(bool) {
		for seed := *firstSeed; seed < *firstSeed+min(*seeds, 5); seed++ {
			t.Run(fmt.Sprint(seed), func(t *testing.T) { testSoleMember(t, seed) })
		}
	})
}

func testSoleMember(t *testing.T, seed uint64) {
	c, m := startPowered(t, 1), &model{t, rand.New(rand.NewPCG(seed, 0)), map[string]string{}}
	sole := c.Members[0]
	client := connect(t, harness.ClientFiles{}, sole)
	m.write(client, 600)
	sole.Stop()

	keys := slices.Sorted(maps.Keys(m.values))
	tables, err := filepath.Glob(filepath.Join(findFiles(t, sole.DataDir).dir, "*.sst"))
	require.NoError(t, err)
	require.True(t, flipBitIn(t, tables, []byte(m.values[keys[m.random.IntN(len(keys))]][100:120])))

	t.Log("no restore leaves the block out")
	out, err := runCommand(t, "snapshot", "restore", sole.DataDir, "--skip-hash-check",
		"--data-dir="+filepath.Join(t.TempDir(), "data"))
	require.Error(t, err)
	require.Contains(t, out, "checksum mismatch")

	t.Log("the member serves the other keys through a compaction and a power cut")
	c.Restart(0)
	client = connect(t, harness.ClientFiles{}, sole)
	compactAll(t, client)
	lost := m.check(client)
	require.NotEmpty(t, lost)
	require.Less(t, len(lost), 20, "a block has few values")
	m.write(client, 200, lost...)
	compactAll(t, client)
	c.cutPower()
	c.Restart(0)
	client = connect(t, harness.ClientFiles{}, sole)
	require.Equal(t, lost, m.check(client))

	t.Log("status and the snapshot name the lost keys")
	snapshot := filepath.Join(t.TempDir(), "rescued.db")
	out, err = runCommand(t, "ctl", "snapshot", "save", snapshot, "--endpoints="+sole.URL())
	require.Error(t, err)
	require.Contains(t, out, strings.Join(lost, ", "))
	awaitStatus(t, sole, require.Error, "of "+strings.Join(lost, ", ")+")")

	t.Log("the advised way out")
	for _, key := range lost {
		op := clientv3.OpDelete(key, clientv3.WithPrevKV())
		if delete(m.values, key); m.random.IntN(2) == 0 {
			m.values[key] = m.newValue()
			op = clientv3.OpPut(key, m.values[key], clientv3.WithPrevKV())
		}
		_, err := client.Do(t.Context(), op)
		require.ErrorContains(t, err, "the request was applied")
	}
	c.cutPower()
	c.Restart(0)
	t.Chdir(filepath.Dir(snapshot))
	followAdvice(t, sole, "compaction")
	followAdvice(t, sole, "snapshot save rescued")

	restored := filepath.Join(t.TempDir(), "data")
	out, err = runCommand(t, "snapshot", "restore", snapshot, "--data-dir="+restored)
	require.NoError(t, err, out)
	successor := harness.Start(t, harness.Dolmen, harness.Options{DataDir: restored, Timeout: patience})
	require.Empty(t, m.check(connect(t, harness.ClientFiles{}, successor)))
}

// followAdvice waits until `dolmen status` prints a command with some words, and runs it.
func followAdvice(t *testing.T, m *harness.Server, words string) {
	t.Helper()
	awaitStatus(t, m, require.Error, " "+words)
	out, _ := runCommand(t, "status", "--endpoints="+m.URL()) // it fails, as before
	command := regexp.MustCompile(`dolmen (ctl .*` + words + `.*)`).FindStringSubmatch(out)
	require.NotNil(t, command, out)
	undated := regexp.MustCompile(`-\$\(date .*\)`).ReplaceAllString(command[1], "") // no shell runs it
	out, err := runCommand(t, strings.Fields(undated)...)
	require.NoError(t, err, out)
}

// TestLogsOfAllVoters: no member could start again without the scrub.
func TestLogsOfAllVoters(t *testing.T) {
	if testing.Short() {
		t.Skip("waits for the first scrub")
	}
	site.WithOwnMounts(t, func(bool) {
		c, l := startPowered(t, 3), &ledger{}
		l.fill(t, connect(t, harness.ClientFiles{}, c.Members...), 100)
		for i, m := range c.Members {
			// The first scrub may be over on a slow machine.
			m.Stop()
			c.Restart(i)
			segments, err := wal.SegmentFiles(files.OS(), datadir.NewLayout(files.OS(), m.DataDir, "").WAL)
			require.NoError(t, err)
			require.True(t, flipBitIn(t, []string{segments[0].Path}, valueOf(l.list()[10*i])[:20]))
		}
		for _, m := range c.Members {
			require.NoError(t, m.AwaitLog("replaced the damaged part of the raft log"))
		}

		c.cutPower()
		for i, m := range c.Members {
			out, err := runCommand(t, "check", "--data-dir="+m.DataDir)
			require.NoError(t, err, out)
			c.StartNoWait(i)
		}
		for i, m := range c.Members {
			c.AwaitReady(i)
			require.NoError(t, checkData(t.Context(), connect(t, harness.ClientFiles{}, m), l.list()))
		}
	})
}

// TestWithoutASupervisor: a voter of three meets damage in different ways, and repairs itself in the
// same process. A client of all members gets each value, and each event.
func TestWithoutASupervisor(t *testing.T) {
	if testing.Short() {
		t.Skip("starts three clusters")
	}
	for name, meet := range map[string]func(*testing.T, *clientv3.Client, *ledger){
		"a list": func(t *testing.T, client *clientv3.Client, l *ledger) {
			require.NoError(t, checkData(t.Context(), client, l.list()))
		},
		"a write": func(t *testing.T, client *clientv3.Client, l *ledger) {
			key := l.list()[0]
			_, err := client.Put(t.Context(), key, string(valueOf(key)), clientv3.WithPrevKV())
			require.ErrorContains(t, err, "the request was applied")
		},
		"a snapshot": func(t *testing.T, client *clientv3.Client, l *ledger) {
			out, err := runCommand(t, "ctl", "snapshot", "save", filepath.Join(t.TempDir(), "db"),
				"--endpoints="+client.Endpoints()[0])
			require.Error(t, err)
			require.Contains(t, out, l.list()[0])
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c, l := startWithColdData(t)
			victim := c.Members[0]
			victim.Stop()
			table := findFiles(t, victim.DataDir).largestTable
			require.True(t, flipBitIn(t, []string{table}, valueOf(l.list()[0])[100:120]))
			c.Restart(0)

			all := connect(t, harness.ClientFiles{}, c.Members...)
			meet(t, connect(t, harness.ClientFiles{}, victim), l)
			events := all.Watch(t.Context(), keyPrefix, clientv3.WithPrefix(), clientv3.WithRev(1))
			require.NoError(t, victim.AwaitLog(repairedLine))
			require.Equal(t, 1, strings.Count(victim.Log(), "Running: "), "it is the same process")

			for seen := 0; seen < len(l.list()); {
				res := <-events
				require.NoError(t, res.Err())
				for _, e := range res.Events {
					require.True(t, bytes.Equal(valueOf(string(e.Kv.Key)), e.Kv.Value))
					seen++
				}
			}
		})
	}
}
