package swap

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/site"
)

// putRandom writes megabytes that do not compress. A segment of etcd's log has 64.
func putRandom(t *testing.T, kv pb.KVClient, megabytes int) {
	value := make([]byte, 100_000)
	for i := range 10 * megabytes {
		rand.Read(value)
		_, err := kv.Put(t.Context(), &pb.PutRequest{Key: fmt.Append(nil, i), Value: value})
		assert.NoError(t, err)
	}
}

func TestInspectBesideEtcd(t *testing.T) {
	for _, etcd := range []func() (string, error){harness.Etcd35Path, harness.Etcd36Path} {
		m := startEtcd(t, 1, with(t, etcd, "--snapshot-count=100")).Members[0]
		kv := pb.NewKVClient(m.Dial())
		writing, finish := context.WithCancel(t.Context())
		var writer sync.WaitGroup
		writer.Go(func() {
			defer finish()
			putRandom(t, kv, 80)
		})

		o := datadir.Options{Files: files.OS(), Logger: zap.NewNop(), DataDir: m.DataDir}
		var err error
		for err == nil && writing.Err() == nil {
			var found *datadir.EtcdDirectory
			if found, err = datadir.InspectEtcd(t.Context(), o); err == nil {
				err = errors.Join(found.Problems...)
			}
		}
		writer.Wait()
		require.NoError(t, err)
	}
}

// onSmallVolume runs Dolmen on a copy of its directory, on a volume of $SIZE_MIB with $FREE_MIB
// left. The copy lacks the files $REMOVED. If Dolmen fails, $OLD_ETCD runs in its place. The first
// flag names the directory.
const onSmallVolume = `set -e
[ "$1" != "$OLD_ETCD" ] || exec "$@"
dir=${2#--data-dir=}
cd "$dir"
mount -t tmpfs -o size=${SIZE_MIB}m small "$dir"
tar -c --exclude="$REMOVED" member | tar -x -C "$dir"
fallocate -l $(($(df -B1 --output=avail "$dir" | tail -1) - FREE_MIB * 1048576)) "$dir/fill"
"$@" || { shift; exec "$OLD_ETCD" "$@"; }`

func TestFullDisk(t *testing.T) {
	// The launcher passes no SIGTERM on, so a stop is a kill without etcd's spare segment.
	const kill, stop = "nothing", "*.tmp"
	for name, v := range map[string]struct {
		removed                  string
		dataMB, sizeMiB, freeMiB int
		fits                     bool
	}{
		"no room to serve":          {stop, 80, 700, 70, false},
		"no room for the import":    {stop, 130, 700, 180, false},
		"no room after the import":  {stop, 80, 700, 225, false},
		"ample room":                {stop, 80, 700, 405, true},
		"etcd's spare segment":      {kill, 20, 2048, 220, true},
		"one spare segment":         {stop, 20, 512, 170, true},
		"no room for the first cut": {stop, 55, 512, 192, false},
		"room for the first cut":    {stop, 55, 512, 215, true},
	} {
		t.Run(name, func(t *testing.T) {
			opts := with(t, harness.Etcd35Path, "--snapshot-count=100")
			opts.Env = []string{
				fmt.Sprint("SIZE_MIB=", v.sizeMiB), fmt.Sprint("FREE_MIB=", v.freeMiB), "OLD_ETCD=" + opts.EtcdProgram,
				"REMOVED=" + v.removed,
			}
			opts.Launcher = func(int) []string {
				return site.OwnProcesses.Wrap("sh", "-c", onSmallVolume, "sh")
			}
			c := startEtcd(t, 1, opts)
			m := c.Members[0]
			putRandom(t, pb.NewKVClient(m.Dial()), v.dataMB)
			m.Kill()

			startAs(c, harness.Dolmen, 0)
			c.AwaitReady(0)
			_, err := pb.NewKVClient(m.Dial()).Put(t.Context(), &pb.PutRequest{Key: []byte("after")})
			require.NoError(t, err)
			require.Equal(t, !v.fits, strings.Contains(m.Log(), "enlarge the volume"))
			require.NotContains(t, m.Log(), "no space left")
		})
	}
}

// TestRestoreOnFullDisk repeats the restore, because a commit waits for the failing flush only
// sometimes.
func TestRestoreOnFullDisk(t *testing.T) {
	m := startEtcd(t, 1, with(t, harness.Etcd36Path)).Members[0]
	putRandom(t, pb.NewKVClient(m.Dial()), 80)
	file, volume := filepath.Join(t.TempDir(), "snapshot.db"), t.TempDir()
	run(t, harness.DolmenPath, "ctl", "--endpoints", m.URL(), "snapshot", "save", file)
	program, err := harness.DolmenPath()
	require.NoError(t, err)

	const restore = `mount -t tmpfs -o size=30m small "$2"
timeout -s KILL 20 "$0" snapshot restore "$1" --data-dir "$2/data"
echo "status $?, left: [$(find "$2" -type f)]"`
	for range 6 {
		args := site.OwnProcesses.Wrap("sh", "-c", restore, program, file, volume)
		out, err := exec.Command(args[0], args[1:]...).CombinedOutput()
		require.NoError(t, err, "%s", out)
		require.Contains(t, string(out), "status 1, left: []")
		require.Contains(t, string(out), "no space left")
	}
}
