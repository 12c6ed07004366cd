package server

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestServers(t *testing.T) {
	var p Programs
	require.NoError(t, p.Build(t.Context(), ""))
	for name, binary := range map[string]string{"etcd": p.Etcd, "dolmen": p.Dolmen} {
		t.Run(name, func(t *testing.T) {
			s, err := New(binary, t.TempDir())
			require.NoError(t, err)
			defer func() { require.NoError(t, s.Kill()) }()
			const n = 300
			for again := range 3 {
				ready, err := s.Start(t.Context())
				require.NoError(t, err)
				require.Positive(t, ready)
				if again == 0 {
					var most atomic.Int64
					err = s.PutKeys(t.Context(), n, func(i int) ([]byte, []byte) {
						return []byte{byte(i), byte(i >> 8)}, []byte("v")
					},
						func(done int) { most.Store(max(most.Load(), int64(done))) })
					require.NoError(t, err)
					require.EqualValues(t, n, most.Load())
				}
				count, err := s.CountKeys(t.Context())
				require.NoError(t, err)
				require.EqualValues(t, n, count)
				require.Positive(t, s.Pid())
				require.NoError(t, []func() error{s.Kill, s.Stop, s.Stop}[again]())
			}
		})
	}
	t.Run("which does not start", func(t *testing.T) {
		s, err := New(p.Dolmen, t.TempDir(), "--no-such-flag")
		require.NoError(t, err)
		_, err = s.Start(t.Context())
		require.ErrorContains(t, err, "no-such-flag")
	})
	t.Run("which ends by itself", func(t *testing.T) {
		s, err := New(p.Dolmen, t.TempDir())
		require.NoError(t, err)
		require.NoError(t, s.CheckRunning())
		_, err = s.Start(t.Context())
		require.NoError(t, err)
		require.NoError(t, s.CheckRunning())
		require.NoError(t, syscall.Kill(s.Pid(), syscall.SIGTERM))
		require.Eventually(t, func() bool { return s.CheckRunning() != nil }, time.Minute, time.Millisecond)
		require.ErrorContains(t, s.CheckRunning(), "dolmen has ended: ")
		require.NoError(t, s.Stop())
		require.NoError(t, s.CheckRunning())
	})
	t.Run("which is gone", func(t *testing.T) {
		s, err := New(p.Dolmen, t.TempDir())
		require.NoError(t, err)
		_, err = s.Start(t.Context())
		require.NoError(t, err)
		require.NoError(t, s.Kill())
		require.ErrorContains(t, s.PutKeys(t.Context(), 10, func(int) ([]byte, []byte) { return []byte("k"), nil },
			func(int) {}), "put: ")
	})
}

// Members of a cluster can start concurrently, and Pause suspends a member until Resume.
func TestCluster(t *testing.T) {
	var p Programs
	require.NoError(t, p.Build(t.Context(), ""))
	members, err := NewCluster(3, p.Dolmen, t.TempDir())
	require.NoError(t, err)
	failures := make(chan error, len(members))
	for _, s := range members {
		go func() {
			_, err := s.Start(t.Context())
			failures <- err
		}()
	}
	for range members {
		require.NoError(t, <-failures)
	}
	defer func() {
		for _, s := range members {
			require.NoError(t, s.Kill())
		}
	}()
	for i, s := range members {
		require.NoError(t, s.PutKeys(t.Context(), 10, func(n int) ([]byte, []byte) {
			return []byte{byte(i), byte(n)}, nil
		}, func(int) {}))
	}
	for _, s := range members {
		require.Contains(t, s.Address(), "127.0.0.1:")
		count, err := s.CountKeys(t.Context())
		require.NoError(t, err)
		require.EqualValues(t, 30, count)
		require.NoError(t, s.Pause())
		require.Eventually(t, func() bool { return processState(t, s) == "T" }, time.Minute, time.Millisecond)
		require.NoError(t, s.Resume())
		require.Eventually(t, func() bool { return processState(t, s) != "T" }, time.Minute, time.Millisecond)
	}
}

// processState returns the state of a process in /proc: T if it is suspended.
func processState(t *testing.T, s *Server) string {
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", s.Pid()))
	require.NoError(t, err)
	return strings.Fields(string(text))[2]
}

func TestReadyPrograms(t *testing.T) {
	ready := filepath.Join(t.TempDir(), "ready")
	require.NoError(t, os.WriteFile(ready, nil, 0o700))
	p := Programs{Dolmen: ready, Etcd: ready}
	require.NoError(t, p.Build(t.Context(), ""))
	require.Equal(t, Programs{Dolmen: ready, Etcd: ready}, p)
	p.Etcd += ".not"
	require.ErrorIs(t, p.Build(t.Context(), ""), os.ErrNotExist)
}
