package crashfs_test

import (
	"errors"
	"io/fs"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/testkit/crashfs"
)

func newRand(seed uint64) *rand.Rand { return rand.New(rand.NewPCG(seed, 1)) }

func create(t *testing.T, fsys files.System, name, text string) files.File {
	t.Helper()
	f, err := fsys.OpenFile(name, os.O_RDWR|os.O_CREATE|os.O_TRUNC, files.FileMode)
	require.NoError(t, err)
	_, err = f.Write([]byte(text))
	require.NoError(t, err)
	return f
}

func read(t *testing.T, fsys files.System, name string) string {
	t.Helper()
	b, err := files.ReadFile(fsys, name)
	require.NoError(t, err)
	return string(b)
}

func list(t *testing.T, fsys files.System, name string) string {
	t.Helper()
	entries, err := fsys.ReadDir(name)
	require.NoError(t, err)
	var all []string
	for _, e := range entries {
		all = append(all, e.Name())
	}
	return strings.Join(all, " ")
}

// TestNames cuts the power after some changes of names. With order a later one never survives
// without those before it, and without order it may. A file never loses both names in a rename.
func TestNames(t *testing.T) {
	for _, ordered := range []bool{true, false} {
		seen := map[string]bool{}
		for seed := range uint64(300) {
			d := crashfs.New(crashfs.Options{Ordered: ordered})
			create(t, d, "a", "")
			create(t, d, "b", "")
			require.NoError(t, d.SyncDir("."))
			create(t, d, "c", "")
			require.NoError(t, d.Rename("b", "d"))
			require.NoError(t, d.Remove("a"))
			seen[list(t, d.Crash(newRand(seed), 50), ".")] = true
		}
		if ordered {
			require.Equal(t, map[string]bool{"a b": true, "a b c": true, "a c d": true, "c d": true}, seen)
		} else {
			require.Equal(t, map[string]bool{"a b": true, "a b c": true, "a c d": true, "c d": true,
				"b": true, "b c": true, "a d": true, "d": true}, seen)
		}
	}
}

// TestSyncDir: the names of one directory become durable, and with a rename those of the other one.
func TestSyncDir(t *testing.T) {
	d := crashfs.New(crashfs.Options{})
	require.NoError(t, d.MkdirAll("x/y", files.DirMode))
	require.NoError(t, d.Mkdir("z", files.DirMode))
	require.NoError(t, create(t, d, "x/y/file", "text").Sync())
	require.Empty(t, list(t, d.Crash(newRand(1), 0), "."), "the file is durable, but no name leads to it")
	require.NoError(t, d.SyncDir("."))
	require.NoError(t, d.SyncDir("x"))
	require.Equal(t, "y", list(t, d.Crash(newRand(1), 0), "x"))
	require.NoError(t, d.Rename("x/y/file", "z/file"))
	require.NoError(t, d.SyncDir("z"))
	after := d.Crash(newRand(1), 0)
	require.Equal(t, "text", read(t, after, "z/file"))
	require.Empty(t, list(t, after, "x/y"))
}

// TestMkdirAllDurably: a directory that a process has made survives, and also one that it had no
// time to sync.
func TestMkdirAllDurably(t *testing.T) {
	d := crashfs.New(crashfs.Options{})
	require.NoError(t, files.MkdirAllDurably(d, "/a/b/c"))
	require.Equal(t, "c", list(t, d.Crash(newRand(1), 0), "/a/b"))
	require.NoError(t, d.Mkdir("/a/b/d", files.DirMode))
	require.NoError(t, files.MkdirAllDurably(d, "/a/b/d"))
	require.Equal(t, "c d", list(t, d.Crash(newRand(1), 0), "/a/b"))
}

// TestSectors: what was not synced survives in sectors, and what was synced as a whole.
func TestSectors(t *testing.T) {
	seen := map[string]bool{}
	sector := func(c string) string { return strings.Repeat(c, 512) }
	for seed := range uint64(200) {
		d := crashfs.New(crashfs.Options{})
		f := create(t, d, "f", sector("a")+sector("b"))
		require.NoError(t, f.Sync())
		require.NoError(t, d.SyncDir("."))
		_, err := f.WriteAt([]byte(sector("c")+sector("d")+"e"), 512)
		require.NoError(t, err)
		text := read(t, d.Crash(newRand(seed), 50), "f")
		var short []byte
		for i := 0; i < len(text); i += 512 {
			require.Equal(t, strings.Repeat(text[i:i+1], min(512, len(text)-i)), text[i:min(i+512, len(text))])
			short = append(short, text[i])
		}
		seen[string(short)] = true
	}
	var all []string
	for s := range seen {
		all = append(all, s)
	}
	slices.Sort(all)
	require.Equal(t, []string{
		"ab", "ab\x00\x00", "ab\x00e", "abd", "abd\x00", "abde", "ac", "ac\x00\x00", "ac\x00e", "acd",
		"acd\x00", "acde",
	}, all)
}

// TestTruncated: a file that is written anew has its old content or a part of the new one.
func TestTruncated(t *testing.T) {
	seen := map[string]bool{}
	for seed := range uint64(100) {
		d := crashfs.New(crashfs.Options{})
		require.NoError(t, create(t, d, "f", "before").Sync())
		require.NoError(t, d.SyncDir("."))
		create(t, d, "f", "now")
		seen[read(t, d.Crash(newRand(seed), 50), "f")] = true
	}
	require.Equal(t, map[string]bool{"before": true, "": true, "now": true, "\x00\x00\x00": true}, seen)
}

// TestFailedSync: after a sync that failed the data can be read and the next sync succeeds, but it
// is not on the disk.
func TestFailedSync(t *testing.T) {
	d := crashfs.New(crashfs.Options{})
	f := create(t, d, "f", "old")
	require.NoError(t, f.Sync())
	require.NoError(t, d.SyncDir("."))
	_, err := f.WriteAt([]byte("new"), 0)
	require.NoError(t, err)
	d.InjectFaults(func(op crashfs.Op, name string) error {
		if op == crashfs.OpSync && name == "f" {
			return syscall.EIO
		}
		return nil
	})
	require.ErrorIs(t, f.SyncData(), syscall.EIO)
	d.InjectFaults(nil)
	require.NoError(t, f.SyncData())
	require.Equal(t, "new", read(t, d, "f"))
	require.Equal(t, "old", read(t, d.Crash(newRand(1), 100), "f"))
	_, err = f.WriteAt([]byte("new"), 0)
	require.NoError(t, err)
	require.NoError(t, f.SyncData())
	require.Equal(t, "new", read(t, d.Crash(newRand(1), 0), "f"))
}

// TestWriteBack: a sector may survive as it was between two writes.
func TestWriteBack(t *testing.T) {
	d := crashfs.New(crashfs.Options{})
	f := create(t, d, "f", "1")
	require.NoError(t, d.SyncDir("."))
	d.WriteBack(newRand(1), 100)
	_, err := f.WriteAt([]byte("2"), 0)
	require.NoError(t, err)
	require.Equal(t, "1", read(t, d.Crash(newRand(1), 0), "f"))
}

func TestEndProcess(t *testing.T) {
	d := crashfs.New(crashfs.Options{})
	f, err := d.Lock("LOCK", os.O_RDWR|os.O_CREATE, files.FileMode)
	require.NoError(t, err)
	_, err = d.Lock("LOCK", os.O_RDWR|os.O_CREATE, files.FileMode)
	require.ErrorIs(t, err, files.ErrLocked)
	d.EndProcess()
	_, err = f.Write([]byte("late"))
	require.ErrorIs(t, err, fs.ErrClosed)
	require.ErrorIs(t, f.Close(), fs.ErrClosed)
	f, err = d.Lock("LOCK", os.O_RDWR|os.O_CREATE, files.FileMode)
	require.NoError(t, err)
	require.NoError(t, f.Close())
	require.Empty(t, read(t, d, "LOCK"))
	require.ErrorIs(t, f.Sync(), fs.ErrClosed)
}

// TestEndProcessAfter ends a process between two changes. Its later changes have no effect.
func TestEndProcessAfter(t *testing.T) {
	d := crashfs.New(crashfs.Options{})
	f := create(t, d, "f", "1")
	d.EndProcessAfter(1)
	_, err := f.Write([]byte("2"))
	require.NoError(t, err)
	require.Equal(t, "12", read(t, d, "f"))
	require.False(t, d.ProcessEnded())
	require.ErrorIs(t, f.Sync(), crashfs.ErrProcessEnded)
	require.True(t, d.ProcessEnded())
	_, err = d.Stat("f")
	require.ErrorIs(t, err, crashfs.ErrProcessEnded)
	require.NoError(t, d.Crash(newRand(1), 0).Mkdir("d", files.DirMode))
	d.EndProcess()
	require.Equal(t, "12", read(t, d, "f"))
	require.NoError(t, d.SyncDir("."))
	require.Equal(t, "12", read(t, d.Crash(newRand(1), 100), "f"),
		"the sync that did not happen has not lost what was written")
}

func TestSpace(t *testing.T) {
	d := crashfs.New(crashfs.Options{Size: 1000})
	f := create(t, d, "f", strings.Repeat("x", 600))
	n, err := f.Write(make([]byte, 600))
	require.ErrorIs(t, err, syscall.ENOSPC)
	require.Equal(t, 400, n)
	require.ErrorIs(t, f.Preallocate(1001), syscall.ENOSPC)
	require.NoError(t, f.Truncate(100))
	free := func(want int64) {
		t.Helper()
		size, free, err := d.Space("f")
		if errors.Is(err, fs.ErrNotExist) {
			size, free, err = d.Space(".")
		}
		require.NoError(t, err)
		require.EqualValues(t, 1000, size)
		require.Equal(t, want, free)
	}
	free(900)
	require.NoError(t, d.Remove("f"))
	free(900)
	require.NoError(t, f.Close())
	free(1000)
}

// TestCrashAt records a power cut between two changes.
func TestCrashAt(t *testing.T) {
	d := crashfs.New(crashfs.Options{})
	called := false
	taken := d.CrashAt(2, newRand(1), func() { called = true })
	f := create(t, d, "f", "1")
	require.NoError(t, d.SyncDir("."))
	require.True(t, called)
	require.NoError(t, f.Sync())
	require.Contains(t, []string{"", "f"}, list(t, taken(), "."))
	require.Nil(t, d.CrashAt(100, newRand(1), func() {})())
}
