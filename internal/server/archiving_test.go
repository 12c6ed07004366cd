package server

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap/zaptest"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/server/archiving"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// archivedRevisions returns the revision that each key was written at, as the segments of a backup
// say. It checks that every entry since the first full snapshot is there.
func archivedRevisions(t *testing.T, cfg *config.Config) map[string]int64 {
	t.Helper()
	target, err := archiving.OpenTarget(&cfg.Backup)
	require.NoError(t, err)
	catalog, err := archive.ReadCatalog(t.Context(), target)
	require.NoError(t, err)
	require.Len(t, catalog.Timelines, 1)
	l := catalog.Timelines[0]
	require.Len(t, l.Ranges(), 1, "there is no gap")
	revisions := map[string]int64{}
	var last uint64
	for _, s := range l.Segments {
		r, err := target.Open(t.Context(), s.Name())
		require.NoError(t, err)
		require.NoError(t, archive.ReadSegment(r, func(_ *archive.SegmentHeader, e *archive.Entry) error {
			if last != 0 && e.Index != last+1 {
				return fmt.Errorf("entry %d follows entry %d", e.Index, last)
			}
			last = e.Index
			request := &pb.InternalRaftRequest{}
			if err := proto.Unmarshal(e.Data, request); err != nil || request.Put == nil {
				return nil // a change of the members
			}
			revisions[string(request.Put.Key)] = e.Revision
			return nil
		}))
		require.NoError(t, r.Close())
	}
	return revisions
}

// configWithArchive has a backup in a directory. The engine in memory writes its snapshots beside
// the data before they are sent.
func configWithArchive(t *testing.T, cfg *config.Config) *config.Config {
	cfg.Backup.To = t.TempDir()
	require.NoError(t, os.MkdirAll(memberDirectory(cfg), 0o700))
	return cfg
}

// TestArchiving finds each write of a member in its backup with its revision, also after restarts.
func TestArchiving(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg, disk := configWithArchive(t, quietConfig(t, config.EngineMemory)), newCrashDisk(config.EngineMemory)
		written := map[string]int64{}
		for round := range 3 {
			m, err := openOn(t, cfg, zaptest.NewLogger(t), disk)
			require.NoError(t, err)
			<-m.Ready()
			if round == 0 {
				time.Sleep(10 * time.Second) // the timeline begins with what is newest
			}
			for n := range 50 {
				key := fmt.Sprintf("key %d of round %d", n, round)
				res, err := m.requests.proposer.Propose(t.Context(), put(key, "v"))
				require.NoError(t, err)
				written[key] = res.Revision
			}
			time.Sleep(15 * time.Second)
			require.Equal(t, written, archivedRevisions(t, cfg))
			status := m.archiving.Status()
			require.Empty(t, status.Error)
			require.True(t, status.Writer)
			require.Zero(t, status.LagSeconds)
			_, err = m.archiving.TakeFull(t.Context())
			require.NoError(t, err)
			require.NoError(t, m.Stop(context.Background()))
		}
	})
}

// TestArchivingAfterPowerCut cuts the power when the engine is durable and the spool of the backup
// is not: the raft log still has what is to be archived.
func TestArchivingAfterPowerCut(t *testing.T) {
	slowtest.Skip(t)
	synctest.Test(t, func(t *testing.T) {
		cfg, disk := configWithArchive(t, crashConfig(t, config.EngineMemory)), newCrashDisk(config.EngineMemory)
		rng := rand.New(rand.NewPCG(1, 2))
		written := map[string]bool{}
		for round := range 10 {
			m, err := openOn(t, cfg, zaptest.NewLogger(t), disk)
			require.NoError(t, err)
			<-m.Ready()
			time.Sleep(15 * time.Second)
			revisions := archivedRevisions(t, cfg)
			for key := range written {
				require.Contains(t, revisions, key)
			}
			for n := range 10 + 10*round {
				key := fmt.Sprintf("key %d of round %d", n, round)
				propose(t, m, key, "v")
				written[key] = true
			}
			require.NoError(t, m.storage.eng.Flush())
			after := disk.crash(rng, rng.IntN(101))
			require.NoError(t, m.Stop(context.Background()))
			disk = after
		}
	})
}

// TestArchivingFollowsSettings begins a backup in a running member, and ends it.
func TestArchivingFollowsSettings(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg, disk := quietConfig(t, config.EngineMemory), newCrashDisk(config.EngineMemory)
		m, err := openOn(t, cfg, zaptest.NewLogger(t), disk)
		require.NoError(t, err)
		<-m.Ready()
		_, err = m.archiving.TakeFull(t.Context())
		require.ErrorIs(t, err, archiving.ErrNoTarget)
		require.False(t, m.archiving.Status().Enabled)

		with := *cfg
		configWithArchive(t, &with)
		require.NoError(t, m.Reload(&with))
		time.Sleep(15 * time.Second)
		require.Empty(t, archivedRevisions(t, &with), "without any write there is a full snapshot")
		propose(t, m, "k", "v")
		time.Sleep(15 * time.Second)
		require.Len(t, archivedRevisions(t, &with), 1)

		require.NoError(t, m.Reload(cfg))
		synctest.Wait()
		require.False(t, m.archiving.Status().Enabled)
		propose(t, m, "l", "v")
		time.Sleep(15 * time.Second)
		require.Len(t, archivedRevisions(t, &with), 1)
		require.NoError(t, m.Stop(context.Background()))
		if err := m.Err(); err != nil && !errors.Is(err, context.Canceled) {
			t.Fatal(err)
		}
	})
}

// TestStartWithoutBackupFiles starts a member, and changes its settings, while the files that its
// backup needs are missing.
func TestStartWithoutBackupFiles(t *testing.T) {
	server := httptest.NewTLSServer(http.NotFoundHandler())
	defer server.Close()
	missing := filepath.Join(t.TempDir(), "missing")
	t.Setenv("AWS_SHARED_CREDENTIALS_FILE", missing)
	for _, name := range []string{"AWS_ACCESS_KEY_ID", "AWS_ACCESS_KEY", "AWS_SECRET_ACCESS_KEY", "AWS_SECRET_KEY"} {
		t.Setenv(name, "")
	}
	synctest.Test(t, func(t *testing.T) {
		cfg, disk := quietConfig(t, config.EngineMemory), newCrashDisk(config.EngineMemory)
		cfg.Backup.To, cfg.Backup.S3.Endpoint, cfg.Backup.S3.CAFile = "s3://bucket/prefix", server.URL, missing
		cfg.IgnoreExistingBackup = true // a founder would wait for the target
		m, err := openOn(t, cfg, zaptest.NewLogger(t), disk)
		require.NoError(t, err)
		<-m.Ready()
		time.Sleep(time.Minute)
		require.Contains(t, m.archiving.Status().Error, missing)

		next := *cfg
		next.Backup.S3.CAFile = ""
		require.NoError(t, m.Reload(&next))
		time.Sleep(time.Minute)
		require.Contains(t, m.archiving.Status().Error, "there are no credentials for S3")

		next.Backup.To = "s3://bucket:80"
		require.ErrorContains(t, m.Reload(&next), "--backup-to")
		require.NoError(t, m.Stop(context.Background()))
	})
}

// datedDisk is a crashDisk whose raft log tells when it was last written.
type datedDisk struct {
	*crashDisk
	dir     string // where the configuration has the log
	written time.Time
}

// FileSystem implements disk.
func (d datedDisk) FileSystem() files.System { return datedFiles{d.crashDisk.FileSystem(), d} }

type datedFiles struct {
	files.System
	disk datedDisk
}

// ReadDir implements files.System.
func (f datedFiles) ReadDir(name string) ([]fs.DirEntry, error) {
	if name == f.disk.dir {
		name = logDir
	}
	return f.System.ReadDir(name)
}

// Stat implements files.System.
func (f datedFiles) Stat(name string) (fs.FileInfo, error) {
	if filepath.Dir(name) != f.disk.dir {
		return f.System.Stat(name)
	}
	info, err := f.System.Stat(filepath.Join(logDir, filepath.Base(name)))
	return datedInfo{info, f.disk.written}, err
}

type datedInfo struct {
	fs.FileInfo
	written time.Time
}

// ModTime implements fs.FileInfo.
func (i datedInfo) ModTime() time.Time { return i.written }

// archivedTimes returns when each key was written, as the segments of a backup say.
func archivedTimes(t *testing.T, cfg *config.Config) map[string]time.Time {
	t.Helper()
	target, err := archiving.OpenTarget(&cfg.Backup)
	require.NoError(t, err)
	catalog, err := archive.ReadCatalog(t.Context(), target)
	require.NoError(t, err)
	times := map[string]time.Time{}
	for _, l := range catalog.Timelines {
		for _, s := range l.Segments {
			r, err := target.Open(t.Context(), s.Name())
			require.NoError(t, err)
			require.NoError(t, archive.ReadSegment(r, func(_ *archive.SegmentHeader, e *archive.Entry) error {
				request := &pb.InternalRaftRequest{}
				if err := proto.Unmarshal(e.Data, request); err == nil && request.Put != nil {
					times[string(request.Put.Key)] = e.Time
				}
				return nil
			}))
			require.NoError(t, r.Close())
		}
	}
	return times
}

// TestArchivedTimeAfterCrash kills an idle member just after a write, and starts it later: the
// write is neither as old as the one before, nor as new as the start.
func TestArchivedTimeAfterCrash(t *testing.T) {
	slowtest.Skip(t)
	for name, flushed := range map[string]bool{"applied again": false, "in the engine": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cfg, before := configWithArchive(t, quietConfig(t, config.EngineMemory)),
					newCrashDisk(config.EngineMemory)
				m, err := openOn(t, cfg, zaptest.NewLogger(t), before)
				require.NoError(t, err)
				<-m.Ready()
				time.Sleep(10 * time.Second)
				propose(t, m, "early", "v")
				time.Sleep(10 * time.Minute)
				propose(t, m, "late", "v")
				if flushed {
					require.NoError(t, m.storage.eng.Flush())
				}
				written := time.Now()
				after := datedDisk{
					before.crash(rand.New(rand.NewPCG(1, 2)), 0), datadir.WALDir(cfg.DataDir, cfg.WALDir), written,
				}
				// The old process archives nothing more.
				m.spooler.Spool().Clear()
				require.NoError(t, m.Stop(context.Background()))
				time.Sleep(10 * time.Minute)

				m, err = openOn(t, cfg, zaptest.NewLogger(t), after)
				require.NoError(t, err)
				<-m.Ready()
				propose(t, m, "next", "v")
				next := time.Now()
				time.Sleep(15 * time.Second)
				revisions := archivedRevisions(t, cfg)
				require.Zero(t, revisions["late"], "its time is an estimate")
				require.NotZero(t, revisions["next"])
				times := archivedTimes(t, cfg)
				require.WithinDuration(t, written, times["late"], time.Second)
				require.WithinDuration(t, next, times["next"], time.Second)
				require.NoError(t, m.Stop(context.Background()))
			})
		})
	}
}

// TestRestoreTesterWithoutProgram: a member inside another program cannot restore its backup, and
// says so.
func TestRestoreTesterWithoutProgram(t *testing.T) {
	slowtest.Skip(t)
	synctest.Test(t, func(t *testing.T) {
		cfg, disk := configWithArchive(t, quietConfig(t, config.EngineMemory)), newCrashDisk(config.EngineMemory)
		cfg.HeartbeatInterval, cfg.ElectionTimeout = time.Second, 10*time.Second // fewer ticks in two hours
		m, err := openOn(t, cfg, zaptest.NewLogger(t), disk)
		require.NoError(t, err)
		<-m.Ready()
		time.Sleep(time.Hour)
		require.Empty(t, m.archiving.Status().TestRestore.Skipped, "there are no two full snapshots to replay between")
		propose(t, m, "k", "v")
		_, err = m.archiving.TakeFull(t.Context())
		require.NoError(t, err)
		time.Sleep(time.Hour)
		status, report := m.archiving.Status(), m.archiving.Report()
		require.Contains(t, status.TestRestore.Skipped, "inside another program")
		require.Equal(t, status.TestRestore, report.TestRestore)
		require.Equal(t, status.Target, report.Target)
		require.Contains(t, report.Newest, status.Timeline)
		require.NoError(t, m.Stop(context.Background()))
	})
}
