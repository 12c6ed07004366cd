package datadir

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
)

// inspected is a file system that predicts what a test says.
type inspected struct {
	files.System
	inodes   int64
	isDenied bool
}

func (i *inspected) FreeInodes(string) (int64, error) { return i.inodes, nil }

func (i *inspected) CheckWritable(dir string) error {
	if i.isDenied {
		return fmt.Errorf("%s %w", dir, files.ErrUnwritable)
	}
	return nil
}

func TestObstacles(t *testing.T) {
	open := func(t *testing.T, fsys files.System) func() files.Space {
		d, err := Open(t.Context(), Options{
			Files: fsys, Logger: zap.NewNop(), DataDir: t.TempDir(), WALDir: t.TempDir(),
			Engine: "memory", Engines: engines.Opener{},
		})
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, d.Close()) })
		return func() files.Space {
			space, err := d.Space()
			require.NoError(t, err)
			return space
		}
	}

	t.Run("true predictions", func(t *testing.T) {
		fsys := &inspected{System: files.OS(), inodes: inodeReserve}
		space := open(t, fsys)
		require.False(t, space().IsLow())
		fsys.inodes = inodeReserve - 1
		require.True(t, space().IsLow() && !space().IsFull())
		fsys.inodes = 0
		require.True(t, space().IsFull() && space().DataFull)
		fsys.inodes, fsys.isDenied = inodeReserve, true
		require.ErrorIs(t, space().Obstacle, files.ErrUnwritable)
	})
	t.Run("a file system that always predicts a failure", func(t *testing.T) {
		require.False(t, open(t, &inspected{System: files.OS(), isDenied: true})().IsLow())
	})
}
