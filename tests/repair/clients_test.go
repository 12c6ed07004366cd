package repair

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/tests/harness"
)

const (
	// patience is how long a cluster may take for anything on a busy machine.
	patience = 3 * time.Minute

	keyPrefix = "/data/"
)

// valueOf returns the only value that a key ever has. It does not compress.
func valueOf(key string) []byte {
	value := make([]byte, 4000)
	_, _ = rand.NewChaCha8(sha256.Sum256([]byte(key))).Read(value)
	return value
}

// connect returns a client of some members. files is zero without TLS.
func connect(t *testing.T, files harness.ClientFiles, members ...*harness.Server) *clientv3.Client {
	t.Helper()
	cfg := clientv3.Config{TLS: files.TLS, Logger: zap.NewNop()}
	for _, m := range members {
		cfg.Endpoints = append(cfg.Endpoints, m.URL())
	}
	client, err := clientv3.New(cfg)
	require.NoError(t, err)
	t.Cleanup(func() { client.Close() })
	return client
}

// ledger has the keys whose puts were acknowledged.
type ledger struct {
	next, failures atomic.Int64

	mu   sync.Mutex
	keys []string
}

func (l *ledger) list() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.keys
}

// put writes a new key.
func (l *ledger) put(ctx context.Context, client *clientv3.Client) error {
	key := fmt.Sprintf("%s%08d", keyPrefix, l.next.Add(1))
	if _, err := client.Put(ctx, key, string(valueOf(key))); err != nil {
		return err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.keys = append(l.keys, key)
	return nil
}

// fill writes some keys.
func (l *ledger) fill(t *testing.T, client *clientv3.Client, keys int) {
	t.Helper()
	const writers = 10
	var writing sync.WaitGroup
	for range writers {
		writing.Go(func() {
			for range keys / writers {
				puts := func() bool { return l.put(t.Context(), client) == nil }
				assert.Eventually(t, puts, patience, time.Millisecond)
			}
		})
	}
	writing.Wait()
}

// load writes new keys until stop is called, and reads back one of the last keys after each. It
// counts failed requests. A wrong answer fails the test.
func (l *ledger) load(t *testing.T, client *clientv3.Client, readsLast int) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() {
		for deadline.Sleep(ctx, 20*time.Millisecond) {
			attempt, cancel := context.WithTimeout(t.Context(), 10*time.Second)
			keys := l.list()
			key := keys[len(keys)-1-rand.IntN(min(readsLast, len(keys)))]
			putErr := l.put(attempt, client)
			res, getErr := client.Get(attempt, key)
			cancel()

			if putErr != nil || getErr != nil {
				l.failures.Add(1)
			}
			if getErr == nil && (len(res.Kvs) != 1 || !bytes.Equal(res.Kvs[0].Value, valueOf(key))) {
				t.Errorf("a read of %s was wrong, at member %x", key, res.Header.GetMemberId())
			}
		}
	})

	stop = func() {
		cancel()
		running.Wait()
	}
	t.Cleanup(stop)
	return stop
}

// checkData returns an error unless a member's own data has some keys, and no wrong value. It reads
// all values, so that the member meets any damage that is left.
func checkData(ctx context.Context, client *clientv3.Client, keys []string) error {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	res, err := client.Get(ctx, keyPrefix, clientv3.WithPrefix(), clientv3.WithSerializable())
	if err != nil {
		return err
	}

	has := map[string]bool{}
	for _, kv := range res.Kvs {
		if has[string(kv.Key)] = true; !bytes.Equal(kv.Value, valueOf(string(kv.Key))) {
			return fmt.Errorf("%s has a wrong value", kv.Key)
		}
	}
	for _, key := range keys {
		if !has[key] {
			return fmt.Errorf("%s is missing", key)
		}
	}
	return nil
}
