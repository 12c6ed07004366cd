package robustness

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/proc/loopdisk"
	"github.com/dolmen-io/dolmen/tests/harness/site"
)

var slowLogRounds = flag.Int("slow-log-rounds", 6, "kills and power cuts of TestSlowLog for each engine")

// TestSlowLog ends a member under a bulk load while only its --wal-dir is slow. Its engine could
// then flush entries long before the log has them, and the member would refuse to start.
func TestSlowLog(t *testing.T) {
	skipUnlessNamed(t)
	site.WithOwnMounts(t, func(bool) {
		for _, engine := range harness.Engines() {
			t.Run(engine, func(t *testing.T) { testSlowLog(t, engine) })
		}
	})
}

func testSlowLog(t *testing.T, engine string) {
	disk, syncs := mountLoopDisk(t, loopdisk.Ext4), newDisks(t)
	walDir := filepath.Join(disk.Dir, "wal")
	walArgs := []string{"--wal-dir=" + walDir}
	c := harness.StartCluster(t, harness.Dolmen, 3, harness.ClusterOptions{
		Options:   harness.Options{Engine: engine, Args: []string{"--snapshot-count=100"}},
		Heartbeat: 100 * time.Millisecond, Election: 3 * time.Second,
		DataDirs: []string{filepath.Join(disk.Dir, "data")},
		MemberArgs: func(string) (args []string) {
			args, walArgs = walArgs, nil // only for the first member
			return args
		},
		Launcher: func(i int) []string { return syncs.launchCommand(i, 0) },
	})

	slow, rng := c.Members[0], rand.New(rand.NewPCG(*seed, 0))
	for round := range *slowLogRounds {
		syncs.all[0].SetDelayIn(walDir, 300*time.Millisecond)
		cutsPower := round%2 == 1
		acknowledged := loadUntil(t, slow, fmt.Sprint(round), 1000+rng.IntN(2000), func() {
			if cutsPower {
				require.NoError(t, disk.CutPower())
			}
			slow.Kill()
		})
		if cutsPower {
			require.NoError(t, disk.Unmount())
			require.NoError(t, disk.Mount())
		}

		syncs.setDelay(0, 0)
		c.Restart(0)
		requireKeys(t, slow, fmt.Sprint(round), acknowledged)
	}
}

// loadUntil puts keys with a prefix at a member, calls end after count puts while further ones are in
// flight, and returns the acknowledged keys.
func loadUntil(t *testing.T, s *harness.Server, prefix string, count int, end func()) (acknowledged []string) {
	ctx, cancel := context.WithTimeout(t.Context(), killDeadline)
	defer cancel()
	kv, value := pb.NewKVClient(s.Dial()), make([]byte, 8<<10)

	keys := make(chan string)
	var clients sync.WaitGroup
	for client := range 16 {
		clients.Go(func() {
			for i := 0; ctx.Err() == nil; i++ {
				key := fmt.Sprint(prefix, "/", client, "/", i)
				if _, err := kv.Put(ctx, &pb.PutRequest{Key: []byte(key), Value: value}); err == nil {
					keys <- key
				}
			}
		})
	}
	go func() {
		clients.Wait()
		close(keys)
	}()

	for key := range keys {
		if acknowledged = append(acknowledged, key); len(acknowledged) == count {
			end()
			cancel()
		}
	}
	require.GreaterOrEqual(t, len(acknowledged), count)
	return acknowledged
}

// requireKeys checks that a member has keys, which begin with a prefix.
func requireKeys(t *testing.T, s *harness.Server, prefix string, keys []string) {
	ctx, cancel := context.WithTimeout(t.Context(), killDeadline)
	defer cancel()
	res, err := pb.NewKVClient(s.Dial()).Range(ctx, &pb.RangeRequest{
		Key: []byte(prefix + "/"), RangeEnd: []byte(prefix + "0"), KeysOnly: true,
	})
	require.NoError(t, err)

	stored := map[string]bool{}
	for _, kv := range res.GetKvs() {
		stored[string(kv.GetKey())] = true
	}
	for _, key := range keys {
		require.True(t, stored[key], "the acknowledged key %s is lost", key)
	}
}
