package robustness

import (
	"context"
	"crypto/rand"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/proc/loopdisk"
	"github.com/dolmen-io/dolmen/tests/harness/site"
)

// TestIngestedTables covers the four imports that write Pebble's tables directly. Each meets a full
// disk, a power cut while it writes a table, and another one just after it has ended. The last release
// must then open the result.
func TestIngestedTables(t *testing.T) {
	skipUnlessNamed(t)
	site.WithOwnMounts(t, func(bool) {
		released := harness.BuildLatestRelease(t)
		for name, prepare := range map[string]func(*testing.T, string) importer{
			"files":    func(t *testing.T, dir string) importer { return prepareSnapshot(t, dir, "") },
			"snapshot": func(t *testing.T, dir string) importer { return prepareSnapshot(t, dir, released) },
			"restore":  prepareRestore, "conversion": prepareConversion,
		} {
			t.Run(name, func(t *testing.T) {
				disk := mountLoopDisk(t, loopdisk.Ext4)
				testImport(t, disk, prepare(t, filepath.Join(disk.Dir, "data")), released)
			})
		}
	})
}

// importer brings the data of loadForImport into a data directory.
type importer struct {
	want uint32 // the data's HashKV

	// begin starts the import, and returns the process that runs it.
	begin func() *harness.Member

	// complete runs the import to its end, and returns a running member with the data.
	complete func() *harness.Server
}

func testImport(t *testing.T, disk *loopdisk.Disk, in importer, released string) {
	cutPower := func(m *harness.Member) {
		m.MayEnd = true
		require.NoError(t, disk.CutPower())
		m.Kill()
		require.NoError(t, disk.Unmount())
		require.NoError(t, disk.Mount())
	}
	// beginTable returns a process that is frozen while it writes a table.
	beginTable := func() *harness.Member {
		began, m := time.Now(), in.begin()
		require.Eventually(t, func() bool {
			loaded, _ := filepath.Glob(filepath.Join(disk.Dir, "data", "member*", "engine*", "load-*.sst"))
			fetched, _ := filepath.Glob(filepath.Join(disk.Dir, "data", "member", "incoming", "*.sst*"))
			return slices.ContainsFunc(append(loaded, fetched...), func(path string) bool {
				info, err := os.Stat(path)
				return err == nil && info.ModTime().After(began) // and not left by the last attempt
			})
		}, killDeadline, time.Millisecond, "no table is loaded")
		require.NoError(t, syscall.Kill(m.Pid(), syscall.SIGSTOP))
		return m
	}
	require.NoError(t, disk.Sync())

	// The disk fills up after the import has checked its room.
	m := beginTable()
	m.MayEnd = true
	filler := exec.Command("fallocate", "--length=1T", filepath.Join(disk.Dir, fillName))
	require.Error(t, filler.Run(), "it fails when it has taken all blocks, also those reserved for root")
	require.NoError(t, syscall.Kill(m.Pid(), syscall.SIGCONT))
	_, err := m.Process().AwaitLine(killDeadline, lacksRoom.MatchString)
	require.NoError(t, err, m.Log())
	m.Kill()
	require.NoError(t, freeDisk(disk.Dir))
	require.NoError(t, disk.Sync())

	cutPower(beginTable())
	s := in.complete()
	cutPower(s.Member)

	for _, program := range []string{"", released} {
		s.SetProgram(program)
		s.Restart()
		require.Equal(t, in.want, hashOf(t, s))
		s.Stop()
	}
}

var lacksRoom = regexp.MustCompile(`no space left|too full`)

// loadForImport writes more data than fits one table, and returns its HashKV.
func loadForImport(t *testing.T, s *harness.Server) uint32 {
	kv, value := pb.NewKVClient(s.Dial()), make([]byte, 512<<10)
	for i := range 300 {
		_, _ = rand.Read(value)
		_, err := kv.Put(t.Context(), &pb.PutRequest{Key: fmt.Append(nil, i), Value: value})
		require.NoError(t, err)
	}
	return hashOf(t, s)
}

func hashOf(t *testing.T, s *harness.Server) uint32 {
	ctx, cancel := context.WithTimeout(t.Context(), killDeadline)
	defer cancel()
	conn := s.Dial()
	_, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte("0"), CountOnly: true})
	require.NoError(t, err)
	res, err := pb.NewMaintenanceClient(conn).HashKV(ctx, &pb.HashKVRequest{})
	require.NoError(t, err)
	return res.GetHash()
}

// memberImporter returns the importer of a stopped member that imports when it starts.
func memberImporter(c *harness.Cluster, want uint32) importer {
	return importer{
		want:     want,
		begin:    func() *harness.Member { c.StartNoWait(0); return c.Members[0].Member },
		complete: func() *harness.Server { c.Restart(0); return c.Members[0] },
	}
}

// prepareSnapshot lets a member lag behind two others that run a program. This one ("") sends the
// files of its engine, and the last release sends records.
func prepareSnapshot(t *testing.T, dataDir, program string) importer {
	c := harness.StartCluster(t, harness.Dolmen, 3, harness.ClusterOptions{
		Options:  harness.Options{Engine: "pebble", Args: []string{"--snapshot-count=20", "--snapshot-catchup-entries=5"}},
		DataDirs: []string{dataDir}, Heartbeat: 100 * time.Millisecond, Election: 2 * time.Second,
	})
	for i := 1; i <= 2 && program != ""; i++ {
		c.Members[i].Stop()
		c.Members[i].SetProgram(program)
		c.Restart(i)
	}
	c.Members[0].Stop()
	return memberImporter(c, loadForImport(t, c.Members[1]))
}

func prepareConversion(t *testing.T, dataDir string) importer {
	c := harness.StartCluster(t, harness.Etcd, 1, harness.ClusterOptions{
		Options: harness.Options{Engine: "pebble"}, DataDirs: []string{dataDir},
	})
	want := loadForImport(t, c.Members[0])
	c.Members[0].Stop()
	c.Members[0].Kind = harness.Dolmen
	return memberImporter(c, want)
}

func prepareRestore(t *testing.T, dataDir string) importer {
	source := harness.Start(t, harness.Etcd, harness.Options{})
	want := loadForImport(t, source)
	source.Stop()

	program, err := harness.DolmenPath()
	require.NoError(t, err)
	restore := harness.NewMember(t, "restore")
	begin := func() *harness.Member {
		restore.Launch(exec.Command(program, "snapshot", "restore", "--skip-hash-check", "--keep-revisions",
			"--data-dir="+dataDir, filepath.Join(source.DataDir, "member", "snap", "db")))
		return restore
	}
	return importer{want: want, begin: begin, complete: func() *harness.Server {
		require.NoError(t, begin().Wait(), restore.Log())
		return harness.Start(t, harness.Dolmen, harness.Options{Engine: "pebble", DataDir: dataDir})
	}}
}
