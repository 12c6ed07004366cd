package offline

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/embed"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
	"github.com/dolmen-io/dolmen/internal/testkit/enginetest"
	"github.com/dolmen-io/dolmen/internal/testkit/linked"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// crashedMember is the directory of a member that has written key00 to key39, at the revisions 2 to
// 41. The engine has only the first 20 keys.
type crashedMember struct {
	datadir.Layout
	dir, engine string
}

func (m crashedMember) start(t *testing.T) (*embed.Member, error) {
	cfg := embed.NewConfig()
	cfg.DataDir, cfg.StorageEngine = m.dir, m.engine
	return embed.Start(t.Context(), cfg)
}

func newCrashedMember(t *testing.T, engine string) crashedMember {
	t.Helper()
	m := crashedMember{dir: t.TempDir(), engine: engine}
	write := func(first int) {
		member, err := m.start(t)
		require.NoError(t, err)
		client, err := member.Client()
		require.NoError(t, err)
		for i := first; i < first+20; i++ {
			_, err := client.Put(t.Context(), fmt.Sprintf("key%02d", i), strings.Repeat("v", 2000))
			require.NoError(t, err)
		}
		require.NoError(t, client.Close())
		require.NoError(t, member.Close(t.Context()))
	}

	// The engine of the first run gets the log of both.
	write(0)
	log := datadir.NewLayout(files.OS(), m.dir, "").WAL
	early := m.copy(t)
	write(20)
	require.NoError(t, os.RemoveAll(early.WAL))
	require.NoError(t, os.Rename(log, early.WAL))
	return early
}

// copy copies the directory as "cp -r" does, but without the unused end of the log.
func (m crashedMember) copy(t *testing.T) crashedMember {
	t.Helper()
	at := datadir.NewLayout(files.OS(), m.dir, "")
	segments, err := wal.SegmentFiles(files.OS(), at.WAL)
	require.NoError(t, err)
	require.Len(t, segments, 1)
	require.NoError(t, os.Truncate(segments[0].Path, 256<<10))

	to := t.TempDir()
	require.NoError(t, os.CopyFS(to, os.DirFS(m.dir)))
	return crashedMember{datadir.NewLayout(files.OS(), to, ""), to, m.engine}
}

// find returns the segment, and the position of a text in it.
func (m crashedMember) find(t *testing.T, text string) (path string, offset int64) {
	t.Helper()
	segments, err := wal.SegmentFiles(files.OS(), m.WAL)
	require.NoError(t, err)
	content, err := os.ReadFile(segments[0].Path)
	require.NoError(t, err)
	require.True(t, bytes.Contains(content, []byte(text)))
	return segments[0].Path, int64(bytes.Index(content, []byte(text)))
}

// loseBlock overwrites a part of the log with zeros, from a text on. "" is the header.
func (m crashedMember) loseBlock(t *testing.T, text string) {
	t.Helper()
	path, offset := m.find(t, text)
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	require.NoError(t, err)
	defer f.Close()
	_, err = f.WriteAt(make([]byte, 1024), offset)
	require.NoError(t, err)
}

// restoreDamaged restores from a directory, and returns the revision, the warning and the result.
func restoreDamaged(t *testing.T, from string, flags ...string) (revision int64, warning string, into []string) {
	t.Helper()
	into = []string{"--data-dir=" + t.TempDir(), "--storage-engine=memory"}
	args := append([]string{"snapshot", "restore", from, "--skip-hash-check", "-w=json"}, into...)
	if len(flags) == 0 {
		flags = []string{"--keep-revisions"}
	}
	c := call(t, command.StatusOK, append(args, flags...)...)

	var result struct {
		Revision int64
		Damage   string
	}
	require.NoError(t, json.Unmarshal(c.Out.Bytes(), &result))
	require.Contains(t, c.Errs.String(), result.Damage)
	return result.Revision, result.Damage, into
}

func TestRestoreDamagedLog(t *testing.T) {
	slowtest.Skip(t)
	for _, engine := range linked.Engines() {
		sound := newCrashedMember(t, engine)
		for name, tc := range map[string]struct {
			lost           string
			isCopy         bool
			lowest, latest int64 // the write before the damage counts only if a commit index follows it
		}{
			"after the engine":         {lost: "key30", lowest: 30, latest: 31},
			"before the engine":        {lost: "key10", lowest: 21, latest: 21},
			"in the header":            {lost: "", lowest: 21, latest: 21},
			"copy, after the engine":   {lost: "key30", isCopy: true, lowest: 31, latest: 31},
			"copy, lost in the header": {lost: "", isCopy: true, lowest: 21, latest: 21},
		} {
			t.Run(engine+"/"+name, func(t *testing.T) {
				m := sound.copy(t)
				m.loseBlock(t, tc.lost)
				if tc.isCopy {
					running := []byte(`{"running":true}`)
					require.NoError(t, os.WriteFile(filepath.Join(m.Member, "PROGRESS"), running, 0o600))
				} else {
					_, err := m.start(t)
					require.ErrorIs(t, err, wal.ErrCorrupt)
					require.Regexp(t, "cluster replace.*from a backup.*--skip-hash-check", err.Error())
				}

				before := enginetest.DirectoryState(t, m.dir)
				revision, warning, into := restoreDamaged(t, m.dir)
				require.Equal(t, before, enginetest.DirectoryState(t, m.dir))
				require.True(t, tc.lowest <= revision && revision <= tc.latest, "revision %d", revision)
				require.Contains(t, warning, m.WAL)
				require.Contains(t, warning, fmt.Sprintf("at revision %d,", revision))
				require.Contains(t, warning, "--bump-revision=")

				client, err := embedtest.Start(t, into...).Client()
				require.NoError(t, err)
				defer client.Close()
				got, err := client.Get(t.Context(), "key", clientv3.WithPrefix())
				require.NoError(t, err)
				require.Len(t, got.Kvs, int(revision-1))
			})
		}
	}
}

// badBlockDisk fails to read a file from an offset on.
type badBlockDisk struct {
	files.System
	path   string
	offset int64
}

func (d badBlockDisk) OpenFile(name string, flag int, perm fs.FileMode) (files.File, error) {
	f, err := d.System.OpenFile(name, flag, perm)
	if err != nil || name != d.path {
		return f, err
	}
	return &badBlockFile{f, d.offset}, nil
}

type badBlockFile struct {
	files.File
	readable int64
}

func (f *badBlockFile) Read(p []byte) (int, error) {
	if f.readable == 0 {
		return 0, syscall.EIO
	}
	n, err := f.File.Read(p[:min(int64(len(p)), f.readable)])
	f.readable -= int64(n)
	return n, err
}

func TestRestoreDamagedLogCases(t *testing.T) {
	slowtest.Skip(t)
	sound := newCrashedMember(t, "memory")
	refuse := func(t *testing.T, m crashedMember, want string) {
		t.Helper()
		c := call(t, command.StatusFailed, "snapshot", "restore", m.dir, "--skip-hash-check", "--data-dir="+t.TempDir())
		require.Contains(t, c.Errs.String(), want)
	}

	t.Run("no damage", func(t *testing.T) {
		revision, warning, _ := restoreDamaged(t, sound.dir)
		require.EqualValues(t, 41, revision)
		require.Empty(t, warning)
	})

	t.Run("the log ends before the engine", func(t *testing.T) {
		m := sound.copy(t)
		path, offset := m.find(t, "key10")
		require.NoError(t, errors.Join(os.Truncate(path, offset&^511), os.Truncate(path, 256<<10)))
		require.NoError(t, os.WriteFile(filepath.Join(m.Member, "PROGRESS"), []byte("{}"), 0o600))
		revision, warning, _ := restoreDamaged(t, m.dir)
		require.EqualValues(t, 21, revision)
		require.Contains(t, warning, "before the engine")
	})

	t.Run("the advice is followed", func(t *testing.T) {
		m := sound.copy(t)
		m.loseBlock(t, "key30")
		_, warning, _ := restoreDamaged(t, m.dir)
		flags := regexp.MustCompile(`--bump-revision=\d+ --mark-compacted`).FindString(warning)
		revision, warning, _ := restoreDamaged(t, m.dir, strings.Fields(flags)...)
		require.Greater(t, revision, int64(41))
		require.Contains(t, warning, "The restore stops there")
		require.NotContains(t, warning, "--bump-revision")
	})

	t.Run("the disk cannot read the block", func(t *testing.T) {
		path, offset := sound.find(t, "key30")
		disk, into := badBlockDisk{files.OS(), path, offset}, t.TempDir()
		exported, err := exportMember(t.Context(), disk, sound.Layout, filepath.Join(into, "copy"),
			filepath.Join(into, "db"), 2)
		require.NoError(t, err)
		require.Contains(t, []int64{30, 31}, exported.revision)
		require.Contains(t, exported.damage, fmt.Sprintf("%s at offset %d: %v", path, offset, syscall.EIO))
	})

	t.Run("outvoted", func(t *testing.T) {
		m := sound.copy(t)
		m.loseBlock(t, "key30")
		require.ErrorIs(t, datadir.RecordOutvoted(files.OS(), m.Member, time.Now()), datadir.ErrOutvoted)
		refuse(t, m, datadir.ErrOutvoted.Error())
	})

	t.Run("nothing is left", func(t *testing.T) {
		m := sound.copy(t)
		loseEngine(t, m.dir)
		m.loseBlock(t, "")
		refuse(t, m, "no write precedes the damage")
	})
}
