package server

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/membershippb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/snap"
	etcdwal "go.etcd.io/etcd/server/v3/storage/wal"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/testkit/linked"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// writtenMember leaves the directory of a member with two keys, of which one has a lease.
func writtenMember(t *testing.T, cfg *config.Config) {
	t.Helper()
	m := serve(t, cfg)
	grant(t, m, 7, 600)
	propose(t, m, "before", "1")
	stop(t, m)
}

// requireEtcds looks at a directory as etcd does when it starts, and then starts ours on it.
func requireEtcds(t *testing.T, cfg *config.Config) {
	t.Helper()
	member := memberDirectory(cfg)
	for _, name := range []string{
		formatFile, givenBackFile, engineDir, exportDir, datadir.ReceivedDir, engineDir + indexSuffix,
	} {
		require.NoFileExists(t, filepath.Join(member, name))
		require.NoDirExists(t, filepath.Join(member, name))
	}
	file, err := etcdfile.Open(t.Context(), databaseOf(cfg))
	require.NoError(t, err)
	contents, err := file.Scan(t.Context(), nil, nil)
	require.NoError(t, err)
	require.NoError(t, file.Close())
	marks, err := etcdwal.ValidSnapshotEntries(zap.NewNop(), walDirectory(cfg))
	require.NoError(t, err)
	last := marks[len(marks)-1]
	require.Equal(t, contents.Index, last.GetIndex(), "etcd 3.7 begins at the newest record")
	require.Equal(t, contents.Term, last.GetTerm())
	saved, err := snap.New(zap.NewNop(), filepath.Join(member, snapDir)).LoadNewestAvailable(marks)
	require.NoError(t, err, "etcd 3.6 begins at the newest file that goes with a record")
	require.Equal(t, contents.Index, saved.GetMetadata().GetIndex())
	require.Equal(t, contents.Conf.GetVoters(), saved.GetMetadata().GetConfState().GetVoters())
	require.Contains(t, string(saved.GetData()), "raftAttributes")
	requireServes(t, cfg)
}

func requireServes(t *testing.T, cfg *config.Config) {
	t.Helper()
	m := serve(t, cfg)
	require.Equal(t, int64(1), versionOf(t, m, "before"))
	require.Equal(t, []int64{7}, m.lessor.Expiry.IDsByExpiry())
	propose(t, m, "after", "2")
	stop(t, m)
}

func TestGiveBack(t *testing.T) {
	for _, engine := range linked.Engines() {
		t.Run(engine, func(t *testing.T) {
			cfg := quietConfig(t, engine)
			cfg.WALDir = filepath.Join(t.TempDir(), "wal")
			writtenMember(t, cfg)
			steps := map[string]bool{}
			for range 2 { // ours converts it in between
				progress := func(step string, done, total int64) {
					require.LessOrEqual(t, done, total)
					steps[step] = true
				}
				given, err := datadir.ConvertToEtcd(t.Context(),
					dataDirOptions(cfg, machine.Budget{}, zap.NewNop(), nil),
					datadir.ConvertOptions{Progress: progress})
				require.NoError(t, err)
				require.Equal(t, 1, given.Leases)
				require.Equal(t, 1, given.Members)
				require.Zero(t, given.Ahead)
				requireEtcds(t, cfg)
			}
			require.Contains(t, steps, "checking")
		})
	}
}

// TestGiveBackKilled: what a killed member has only in its log is left to etcd.
func TestGiveBackKilled(t *testing.T) {
	cfg := quietConfig(t, config.EngineMemory)
	m := serve(t, cfg)
	grant(t, m, 7, 600)
	propose(t, m, "before", "1")
	killed := *cfg
	killed.DataDir = filepath.Join(t.TempDir(), "killed")
	require.NoError(t, os.CopyFS(killed.DataDir, os.DirFS(cfg.DataDir)))
	stop(t, m)
	given, err := giveBack(t, &killed)
	require.NoError(t, err)
	require.Zero(t, given.Index)
	require.Positive(t, given.Ahead)
	killed.StorageEngine = config.EnginePebble // it is etcd's, so any engine converts it
	requireServes(t, &killed)
}

// TestGiveBackAfterCrash begins at each state that a crash in the middle leaves: the call can be
// repeated, and ours can be started.
func TestGiveBackAfterCrash(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	give := func(cfg *config.Config, fsys files.System) error {
		o := dataDirOptions(cfg, machine.Budget{}, zap.NewNop(), nil)
		o.Files = fsys
		_, err := datadir.ConvertToEtcd(t.Context(), o, datadir.ConvertOptions{})
		return err
	}
	t.Run("repeated", func(t *testing.T) {
		killEach(t, config.EngineMemory, writtenMember, give, func(t *testing.T, cfg *config.Config) {
			given, err := giveBack(t, cfg)
			if err != nil {
				require.ErrorContains(t, err, "already belongs to etcd")
			} else {
				require.Equal(t, 1, given.Leases)
			}
			requireEtcds(t, cfg)
		})
	})
	t.Run("started", func(t *testing.T) {
		killEach(t, config.EngineMemory, writtenMember, give, func(t *testing.T, cfg *config.Config) {
			requireServes(t, cfg)
			requireServes(t, cfg)
			require.NoFileExists(t, databaseOf(cfg))
			require.NoFileExists(t, filepath.Join(memberDirectory(cfg), givenBackFile))
		})
	})
	t.Run("an etcd without a database", func(t *testing.T) {
		cfg := quietConfig(t, config.EngineMemory)
		writtenMember(t, cfg)
		write(t, "", memberDirectory(cfg), snapDir, "x")
		_, err := giveBack(t, cfg)
		require.NoError(t, err)
		require.FileExists(t, filepath.Join(memberDirectory(cfg), oldSnapDir, "x"))
		requireEtcds(t, cfg)
	})
}

// TestGiveBackRefused: each directory is left as it was.
func TestGiveBackRefused(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	for name, tc := range map[string]struct {
		spoil func(t *testing.T, cfg *config.Config)
		is    error
		want  string
	}{
		"nothing": {func(t *testing.T, cfg *config.Config) {
			require.NoError(t, os.RemoveAll(memberDirectory(cfg)))
		}, datadir.ErrForeign, "there is no member in"},
		"etcd's": {func(t *testing.T, cfg *config.Config) {
			_, err := giveBack(t, cfg)
			require.NoError(t, err)
		}, datadir.ErrForeign, "already belongs to etcd"},
		"a lost format": {func(t *testing.T, cfg *config.Config) {
			require.NoError(t, os.Remove(filepath.Join(memberDirectory(cfg), formatFile)))
		}, datadir.ErrForeign, "has no FORMAT file"},
		"a newer format": {func(t *testing.T, cfg *config.Config) {
			write(t, `{"product":"dolmen","format":99,"engine":"pebble"}`, memberDirectory(cfg), formatFile)
		}, datadir.ErrForeign, "start the version that wrote it"},
		"another engine": {func(t *testing.T, cfg *config.Config) {
			write(t, `{"product":"dolmen","format":1,"engine":"granite"}`, memberDirectory(cfg), formatFile)
		}, datadir.ErrMismatch, "granite"},
		"no log": {func(t *testing.T, cfg *config.Config) {
			require.NoError(t, os.RemoveAll(walDirectory(cfg)))
		}, datadir.ErrMismatch, "give the --wal-dir"},
		"another log": {func(t *testing.T, cfg *config.Config) {
			require.NoError(t, os.RemoveAll(walDirectory(cfg)))
			log, err := wal.Create(zap.NewNop(), walDirectory(cfg), wal.Metadata{NodeID: 1, ClusterID: 2},
				wal.Options{})
			require.NoError(t, err)
			require.NoError(t, log.Close())
		}, datadir.ErrMismatch, "belongs to other data"},
		"sealed": {func(t *testing.T, cfg *config.Config) {
			m := serve(t, cfg)
			_, err := m.requests.proposer.Propose(t.Context(), &pb.InternalRaftRequest{
				DowngradeInfoSet: &membershippb.DowngradeInfoSetRequest{Ver: membership.SealMark},
			})
			require.NoError(t, err)
			stop(t, m)
		}, datadir.ErrSealed, "save a snapshot"},
		"a damaged engine": {func(t *testing.T, cfg *config.Config) {
			names, err := filepath.Glob(filepath.Join(memberDirectory(cfg), engineDir, "checkpoint-*"))
			require.NoError(t, err)
			require.NoError(t, os.Truncate(names[0], 40))
		}, engine.ErrCorrupt, "which is unchanged"},
	} {
		t.Run(name, func(t *testing.T) {
			cfg := quietConfig(t, config.EngineMemory)
			writtenMember(t, cfg)
			tc.spoil(t, cfg)
			before := filesIn(t, cfg.DataDir)
			_, err := giveBack(t, cfg)
			require.ErrorIs(t, err, tc.is)
			require.ErrorContains(t, err, tc.want)
			require.Equal(t, before, filesIn(t, cfg.DataDir))
		})
	}
}

func TestGiveBackWhileRunning(t *testing.T) {
	slowtest.Skip(t)
	cfg := quietConfig(t, config.EngineMemory)
	m := serve(t, cfg)
	_, err := giveBack(t, cfg)
	require.ErrorIs(t, err, datadir.ErrRunning)
	stop(t, m)
}
