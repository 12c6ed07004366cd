package files

import (
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestNeeded(t *testing.T) {
	dir, n := t.TempDir(), NewNeeded(OS())
	defer n.Close()
	path := func(i int) string { return filepath.Join(dir, fmt.Sprint(i)) }
	create := func(i int) { require.NoError(t, os.WriteFile(path(i), nil, FileMode)) }
	for i := range 3 * looksPerCheck {
		create(i)
		n.Add(path(i))
	}
	n.Add(path(-1)) // it does not exist

	require.NoError(t, os.Remove(path(1)))
	require.NoError(t, os.Remove(path(2)))
	for range 4 {
		_ = n.Check() // one round
	}
	for i := range 2 {
		require.ErrorIs(t, n.Check(), ErrGone)
		require.ErrorIs(t, n.Check(), ErrGone)
		create(i + 1)
	}
	require.NoError(t, n.Check(), "copies will do")

	n.Hold(path(0))
	require.NoError(t, os.Remove(path(0)))
	create(0)
	require.ErrorIs(t, n.Check(), ErrGone)
	n.Forget(path(0))
	require.NoError(t, n.Check())
}

// TestNeededDuringRotation: files that their owner removes raise no alarm.
func TestNeededDuringRotation(t *testing.T) {
	path, n := filepath.Join(t.TempDir(), "file"), NewNeeded(OS())
	defer n.Close()
	done := make(chan struct{})
	var checker sync.WaitGroup
	defer checker.Wait()
	defer close(done)
	checker.Go(func() {
		for {
			select {
			case <-done:
				return
			default:
			}
			if err := n.Check(); err != nil {
				t.Error(err)
				return
			}
		}
	})
	for range 500 {
		require.NoError(t, os.WriteFile(path, nil, FileMode))
		n.Hold(path)
		n.Forget(path)
		require.NoError(t, os.Remove(path))
	}
}
