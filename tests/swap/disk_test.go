package swap

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/files"
	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/site"
)

// putRandom writes 80 MB that do not compress, which is more than a segment of the log.
func putRandom(t *testing.T, kv pb.KVClient) {
	value := make([]byte, 100_000)
	for i := range 800 {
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
			putRandom(t, kv)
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

// onSmallVolume runs Dolmen on a copy of its directory, on a volume with $FREE_MB left. If Dolmen
// fails, $OLD_ETCD runs in its place. The first flag names the directory.
const onSmallVolume = `set -e
[ "$1" != "$OLD_ETCD" ] || exec "$@"
dir=${2#--data-dir=}
cd "$dir"
mount -t tmpfs -o size=700m small "$dir"
tar -c --exclude='*.tmp' member | tar -x -C "$dir"
fallocate -l $(($(df -B1 --output=avail "$dir" | tail -1) - FREE_MB * 1000000)) "$dir/fill"
"$@" || { shift; exec "$OLD_ETCD" "$@"; }`

func TestFullDisk(t *testing.T) {
	for freeMB, fits := range map[int]bool{70: false, 235: false, 290: false, 425: true} {
		t.Run(fmt.Sprint(freeMB), func(t *testing.T) {
			opts := with(t, harness.Etcd35Path, "--snapshot-count=100")
			opts.Env = []string{fmt.Sprint("FREE_MB=", freeMB), "OLD_ETCD=" + opts.EtcdProgram}
			opts.Launcher = func(int) []string {
				return site.OwnProcesses.Wrap("sh", "-c", onSmallVolume, "sh")
			}
			c := startEtcd(t, 1, opts)
			m := c.Members[0]
			putRandom(t, pb.NewKVClient(m.Dial()))
			m.Kill()

			startAs(c, harness.Dolmen, 0)
			c.AwaitReady(0)
			_, err := pb.NewKVClient(m.Dial()).Put(t.Context(), &pb.PutRequest{Key: []byte("after")})
			require.NoError(t, err)
			require.Equal(t, !fits, strings.Contains(m.Log(), "enlarge the volume"))
		})
	}
}
