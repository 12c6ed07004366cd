package crashfs_test

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/testkit/crashfs"
)

// TestSameAsOS makes random calls to this file system and to that of the operating system, and
// compares all answers.
func TestSameAsOS(t *testing.T) {
	for seed := range uint64(40) {
		ours := &caller{sys: crashfs.New(crashfs.Options{}), root: "/data"}
		real := &caller{sys: files.OS(), root: filepath.Join(t.TempDir(), "data")}
		require.NoError(t, ours.sys.MkdirAll(ours.root, files.DirMode))
		require.NoError(t, real.sys.MkdirAll(real.root, files.DirMode))
		for step := range 300 {
			draw := seed<<32 + uint64(step)
			want := real.call(newRand(draw))
			require.Equal(t, want, ours.call(newRand(draw)), "seed %d, step %d", seed, step)
		}
		real.closeAll()
	}
}

// caller makes calls and says what they answered.
type caller struct {
	sys  files.System
	root string
	open []files.File
}

func (c *caller) closeAll() {
	for _, f := range c.open {
		_ = f.Close()
	}
}

func (c *caller) path(rng *rand.Rand) string {
	path := c.root
	for range 1 + rng.IntN(2) {
		path = filepath.Join(path, string(rune('a'+rng.IntN(3))))
	}
	return path
}

func (c *caller) call(rng *rand.Rand) string {
	path := c.path(rng)
	switch rng.IntN(14) {
	case 0:
		return "mkdir " + kind(c.sys.Mkdir(path, files.DirMode))
	case 1:
		return "mkdirall " + kind(c.sys.MkdirAll(path, files.DirMode))
	case 2:
		return "rename " + kind(c.sys.Rename(path, c.path(rng)))
	case 3:
		return "remove " + kind(c.sys.Remove(path))
	case 4:
		if rng.IntN(3) == 0 {
			return "removeall " + kind(c.sys.RemoveAll(path))
		}
		return "syncdir " + kind(c.sys.SyncDir(c.root))
	case 5:
		entries, err := c.sys.ReadDir(path)
		text := "readdir " + kind(err)
		for _, e := range entries {
			text += fmt.Sprint(" ", e.Name(), e.IsDir())
		}
		return text
	case 6:
		info, err := c.sys.Stat(path)
		return "stat " + describe(info, err)
	case 7, 8, 9:
		flags := []int{os.O_RDONLY, os.O_RDWR, os.O_WRONLY | os.O_CREATE, os.O_RDWR | os.O_CREATE | os.O_TRUNC,
			os.O_RDWR | os.O_CREATE | os.O_EXCL, os.O_RDWR | os.O_CREATE | os.O_APPEND}
		f, err := c.sys.OpenFile(path, flags[rng.IntN(len(flags))], files.FileMode)
		if err == nil {
			c.open = append(c.open, f)
		}
		return "open " + kind(err)
	}
	if len(c.open) == 0 {
		return "nothing is open"
	}
	i := rng.IntN(len(c.open))
	return c.use(c.open[i], rng)
}

// use makes a call to an open file.
func (c *caller) use(f files.File, rng *rand.Rand) string {
	b := make([]byte, 1+rng.IntN(1000))
	switch rng.IntN(8) {
	case 0:
		n, err := f.Read(b)
		return fmt.Sprint("read ", string(b[:n]), kind(err))
	case 1:
		n, err := f.ReadAt(b, rng.Int64N(1000))
		return fmt.Sprint("readat ", string(b[:n]), kind(err))
	case 2:
		b[0] = byte(rng.Uint32())
		n, err := f.Write(b)
		return fmt.Sprint("write ", n, kind(err))
	case 3:
		_, err := f.WriteAt(b, rng.Int64N(1000))
		if err != nil {
			return "writeat fails"
		}
		return "writeat"
	case 4:
		return "truncate " + kind(f.Truncate(rng.Int64N(1000)))
	case 5:
		return "sync " + kind(f.Sync())
	case 6:
		info, err := f.Stat()
		return "stat " + describe(info, err)
	}
	return "close " + kind(f.Close())
}

func describe(info fs.FileInfo, err error) string {
	if err != nil {
		return kind(err)
	}
	if info.IsDir() {
		return info.Name() + " " + info.Mode().String()
	}
	return fmt.Sprint(info.Name(), " ", info.Mode(), " ", info.Size())
}

// kind names an error without its path.
func kind(err error) string {
	for _, known := range []error{io.EOF, fs.ErrNotExist, fs.ErrExist, fs.ErrClosed, syscall.EISDIR, syscall.ENOTDIR,
		syscall.EBADF, syscall.EINVAL, syscall.EBUSY} {
		if errors.Is(err, known) {
			return known.Error()
		}
	}
	if err != nil {
		return err.Error()
	}
	return "ok"
}
