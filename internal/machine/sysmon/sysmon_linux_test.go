//go:build amd64 || arm64

package sysmon

import (
	"os"
	"runtime"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// occupyThread starts a goroutine that has a thread to itself until the test ends. It returns the ID of the thread, and a function that reads its slack.
func occupyThread(t *testing.T, prepare func()) (id int, readSlack func() int) {
	ask, answer := make(chan struct{}), make(chan int)
	go func() {
		runtime.LockOSThread() // the thread ends with the goroutine
		prepare()
		answer <- unix.Gettid()
		for range ask {
			n, _ := unix.PrctlRetInt(unix.PR_GET_TIMERSLACK, 0, 0, 0, 0)
			answer <- n
		}
	}()
	t.Cleanup(func() { close(ask) })
	return <-answer, func() int {
		ask <- struct{}{}
		return <-answer
	}
}

func TestSetSlack(t *testing.T) {
	action, err := swapAction(nil)
	require.NoError(t, err)
	thread, readSlack := occupyThread(t, func() {})
	require.Less(t, readSlack(), slack)
	require.NoError(t, setSlack(thread))
	require.Equal(t, slack, readSlack())

	blocked, readSlack := occupyThread(t, func() {
		_ = unix.PthreadSigmask(unix.SIG_BLOCK, &unix.Sigset_t{Val: [16]uint64{1 << (signal - 1)}}, nil)
	})
	require.ErrorContains(t, setSlack(blocked), "has not handled")
	require.Less(t, readSlack(), slack)

	restored, err := swapAction(nil)
	require.NoError(t, err)
	require.Equal(t, action, restored)
}

// TestThrottle occupies all threads that can run goroutines. It fails if a new version of Go starts one of them before the monitor.
func TestThrottle(t *testing.T) {
	require.NoError(t, Throttle())
	monitor, err := findMonitor()
	require.NoError(t, err)
	threads, err := os.ReadDir("/proc/self/task")
	require.NoError(t, err)
	for range threads {
		thread, readSlack := occupyThread(t, func() {})
		require.NotEqual(t, monitor, thread)
		require.Less(t, readSlack(), slack)
	}
}
