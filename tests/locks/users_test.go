package locks

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/concurrency"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// TestChangingUsers: a lock is handed on while users change. Each change makes all signed tokens
// invalid, so the watches of waiters are refused.
func TestChangingUsers(t *testing.T) {
	const clients, waiters = 3, 10
	changes := 40
	if testing.Short() {
		changes = 5
	}
	for _, kind := range []harness.Kind{harness.Etcd, harness.Dolmen} {
		t.Run(kind.String(), func(t *testing.T) {
			t.Parallel()
			key := filepath.Join(t.TempDir(), "key")
			require.NoError(t, os.WriteFile(key, bytes.Repeat([]byte("k"), 64), 0o600))
			s := harness.Start(t, kind, harness.Options{
				NoFsync: true,
				Args:    []string{"--auth-token=jwt,sign-method=HS256,priv-key=" + key, "--bcrypt-cost=4"},
			})
			ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
			defer cancel()
			admin := enableAuth(ctx, t, s)

			working, stop := context.WithCancel(ctx)
			var running sync.WaitGroup
			defer running.Wait()
			defer stop()
			var acquired atomic.Int64
			for range clients {
				session, err := concurrency.NewSession(ctx, logIn(t, s), ttl)
				require.NoError(t, err)
				for range waiters {
					running.Go(func() {
						for working.Err() == nil {
							h, err := concurrency.NewMutex(session, t.Name()).Lock(working)
							if err == nil {
								acquired.Add(1)
								err = h.Release(working)
							}
							if err != nil && !errors.Is(err, context.Canceled) {
								t.Error(err)
							}
						}
					})
				}
			}
			for i := range changes {
				require.NoError(t, errorOf(admin.UserAdd(ctx, fmt.Sprint(i), "x")))
				seen := acquired.Load()
				require.Eventually(t, func() bool { return acquired.Load() > seen+clients*waiters }, 30*time.Second,
					time.Millisecond,
					"no waiter gets the lock after change %d", i)
			}
		})
	}
}

func errorOf[T any](_ T, err error) error { return err }

// enableAuth turns authentication on and returns a client of the administrator.
func enableAuth(ctx context.Context, t *testing.T, s *harness.Server) *clientv3.Client {
	c, err := clientv3.New(clientv3.Config{Endpoints: []string{s.Endpoint()}, Logger: zap.NewNop()})
	require.NoError(t, err)
	defer c.Close()
	for _, step := range []func() error{
		func() error { return errorOf(c.UserAdd(ctx, "root", "secret")) },
		func() error { return errorOf(c.RoleAdd(ctx, "root")) },
		func() error { return errorOf(c.UserGrantRole(ctx, "root", "root")) },
		func() error { return errorOf(c.AuthEnable(ctx)) },
	} {
		require.NoError(t, step())
	}
	return logIn(t, s)
}

// logIn returns a client of the administrator.
func logIn(t *testing.T, s *harness.Server) *clientv3.Client {
	c, err := clientv3.New(clientv3.Config{
		Endpoints: []string{s.Endpoint()},
		Username:  "root",
		Password:  "secret",
		Logger:    zap.NewNop(),
	})
	require.NoError(t, err)
	t.Cleanup(func() { go c.Close() }) // etcd's client does not return from Close if it has stopped serving a stream
	return c
}
