package datadir

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// volumes is a file system on which sizes and free space are as a test says, by the name of a
// directory; "" is for all others.
type volumes struct {
	files.System
	size, free map[string]int64
}

// Space implements files.System.
func (v volumes) Space(name string) (size, free int64, err error) {
	if _, err := v.Stat(name); err != nil {
		return 0, 0, err
	}
	key := filepath.Base(name)
	if _, found := v.size[key]; !found {
		key = ""
	}
	if v.size[key] == 0 {
		return 0, 0, errors.ErrUnsupported
	}
	return v.size[key], v.free[key], nil
}

// Stat implements files.System. A directory with a size of its own is on a device of its own.
func (v volumes) Stat(name string) (fs.FileInfo, error) {
	info, err := v.System.Stat(name)
	if _, own := v.size[filepath.Base(name)]; own && err == nil {
		return onOtherDevice{info}, nil
	}
	return info, err
}

// onOtherDevice is the information about a file as if it were on another device.
type onOtherDevice struct{ fs.FileInfo }

// Sys implements fs.FileInfo.
func (d onOtherDevice) Sys() any {
	stat := *d.FileInfo.Sys().(*syscall.Stat_t)
	stat.Dev++
	return &stat
}

// writtenTo is a volume that has less free space at each call.
type writtenTo struct {
	files.System
	free int64
}

// Space implements files.System.
func (w *writtenTo) Space(string) (size, free int64, err error) {
	w.free -= 4 << 10
	return 1 << 40, w.free, nil
}

const mib = 1 << 20

// TestSpaceDuringWrites: the reserve of a volume for both data and log does not depend on writes
// between two measurements.
func TestSpaceDuringWrites(t *testing.T) {
	o := testOptions(t, config.EngineMemory)
	o.Files = &writtenTo{files.OS(), 180 * mib}
	require.NoError(t, os.MkdirAll(WALDir(o.DataDir, o.WALDir), 0o700))
	s, err := o.Space()
	require.NoError(t, err)
	require.EqualValues(t, 3*wal.DefaultSegmentBytes, s.Reserve)
	require.True(t, s.IsLow())
}

func TestSpace(t *testing.T) {
	for name, tc := range map[string]struct {
		size, free map[string]int64
		copies     int
		low        bool
		dataLow    bool
	}{
		"small volume, as good as empty": {
			map[string]int64{"": 200 * mib},
			map[string]int64{"": 100 * mib},
			0,
			false,
			false,
		},
		"small volume, full": {
			map[string]int64{"": 200 * mib},
			map[string]int64{"": 30 * mib},
			0,
			true,
			true,
		},
		"large volume": {
			map[string]int64{"": 1 << 40},
			map[string]int64{"": 193 * mib},
			0,
			false,
			false,
		},
		"large volume, full": {
			map[string]int64{"": 1 << 40},
			map[string]int64{"": 180 * mib},
			0,
			true,
			true,
		},
		"large volume, full by a copy": {
			map[string]int64{"": 1 << 40},
			map[string]int64{"": 180 * mib},
			20 * mib,
			false,
			false,
		},
		"no room even without the copy": {
			map[string]int64{"": 1 << 40},
			map[string]int64{"": 20 * mib},
			500 * mib,
			true,
			true,
		},
		"the log's own volume is small": {
			map[string]int64{"": 1 << 40, "log": 100 * mib},
			map[string]int64{"": 1 << 39, "log": 50 * mib},
			0,
			false,
			false,
		},
		"the log's own volume is full": {
			map[string]int64{"": 1 << 40, "log": 100 * mib},
			map[string]int64{"": 1 << 39, "log": 10 * mib},
			0,
			true,
			false,
		},
		"the data's volume is full, alone": {
			map[string]int64{"": 1 << 40, "log": 1 << 30},
			map[string]int64{"": 50 * mib, "log": 1 << 29},
			0,
			true,
			true,
		},
		"the log has a volume as large": {
			map[string]int64{"": 1 << 40, "log": 1 << 40},
			map[string]int64{"": 150 * mib, "log": 1 << 39},
			0,
			false,
			false,
		},
		"both are full, the log's more": {
			map[string]int64{"": 1 << 40, "log": 1 << 40},
			map[string]int64{"": 60 * mib, "log": 60*mib - 1},
			0,
			true,
			true,
		},
	} {
		t.Run(name, func(t *testing.T) {
			o := testOptions(t, config.EngineMemory)
			o.Files = volumes{files.OS(), tc.size, tc.free}
			if len(tc.size) > 1 {
				o.WALDir = filepath.Join(t.TempDir(), "log")
			}
			require.NoError(t, os.MkdirAll(WALDir(o.DataDir, o.WALDir), 0o700))
			require.NoError(t, os.MkdirAll(ExportDir(o.DataDir), 0o700))
			f, err := os.Create(filepath.Join(ExportDir(o.DataDir), "1.db"))
			require.NoError(t, err)
			require.NoError(t, f.Truncate(int64(tc.copies)))
			require.NoError(t, f.Close())
			s, err := o.Space()
			require.NoError(t, err)
			require.Equal(t, tc.low, s.IsLow(), "%+v", s)
			require.Equal(t, tc.dataLow, s.DataLow, "%+v", s)
		})
	}
	_, err := testOptions(t, config.EngineMemory).Space()
	require.ErrorIs(t, err, os.ErrNotExist)
}

// TestSmallVolume: the segments of the log fit it.
func TestSmallVolume(t *testing.T) {
	o := testOptions(t, config.EngineMemory)
	o.WAL = wal.Options{}
	o.Files = volumes{files.OS(), map[string]int64{"": 128 * mib}, map[string]int64{"": 120 * mib}}
	d, err := Open(t.Context(), o)
	require.NoError(t, err)
	log, err := d.CreateLog(wal.Metadata{NodeID: 1, ClusterID: 2})
	require.NoError(t, err)
	require.NoError(t, log.Close())
	segments, err := wal.SegmentFiles(o.Files, d.logDir)
	require.NoError(t, err)
	require.Equal(t, int64(8*mib), segments[0].Bytes)
	require.NoError(t, d.Close())
}

func TestCheckRoom(t *testing.T) {
	fsys := volumes{files.OS(), map[string]int64{"": 1 << 40}, map[string]int64{"": 100 * mib}}
	dir := t.TempDir()
	require.NoError(t, CheckRoom(fsys, dir, 10_000), "a few KB fit")
	err := CheckRoom(fsys, dir, 80*mib)
	require.ErrorIs(t, err, files.ErrNoRoom)
	require.ErrorContains(t, err, "make room")
	require.ErrorIs(t, CheckRoom(fsys, filepath.Join(t.TempDir(), "none"), 0), os.ErrNotExist)
}

// TestFitsData: data goes to the volume of the data directory, however small that of the log is.
func TestFitsData(t *testing.T) {
	for name, tc := range map[string]struct {
		dataFree, logFree, bytes int64
		fits                     bool
	}{
		"larger than the log's volume": {1 << 39, 50 * mib, 1 << 30, true},
		"too large for both":           {1 << 30, 50 * mib, 1 << 30, false},
		"the log's volume is full":     {1 << 39, mib, 0, false},
		"the data's volume is tighter": {70 * mib, 90 * mib, 50 * mib, false},
	} {
		t.Run(name, func(t *testing.T) {
			o := testOptions(t, config.EngineMemory)
			o.WALDir = filepath.Join(t.TempDir(), "log")
			o.Files = volumes{
				files.OS(), map[string]int64{"": 1 << 40, "log": 100 * mib},
				map[string]int64{"": tc.dataFree, "log": tc.logFree},
			}
			require.NoError(t, os.MkdirAll(o.WALDir, 0o700))
			require.NoError(t, os.MkdirAll(MemberDir(o.DataDir), 0o700))
			s, err := o.Space()
			require.NoError(t, err)
			require.Equal(t, tc.fits, s.FitsData(tc.bytes), "%+v", s)
		})
	}
}

// TestVolumeWithoutSize: a volume that reports no size refuses nothing, and does not hide that the
// other one is full.
func TestVolumeWithoutSize(t *testing.T) {
	o := testOptions(t, config.EngineMemory)
	require.NoError(t, os.MkdirAll(WALDir(o.DataDir, o.WALDir), 0o700))
	o.Files = volumes{System: files.OS()}
	_, err := o.Space()
	require.ErrorIs(t, err, errors.ErrUnsupported)
	require.NoError(t, CheckRoom(o.Files, o.DataDir, mib))

	for _, known := range []string{"member", walDir} {
		for _, free := range []int64{0, 500 * mib} {
			o.Files = volumes{files.OS(), map[string]int64{known: 1 << 40}, map[string]int64{known: free}}
			s, err := o.Space()
			require.NoError(t, err)
			require.Equal(t, free, s.Free, known)
			require.Equal(t, free > 0, s.FitsData(mib), known)
		}
	}
}
