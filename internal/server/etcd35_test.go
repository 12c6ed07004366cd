package server

import (
	"net/url"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/bbolt"
	"go.etcd.io/etcd/server/v3/etcdserver/api/snap"
	etcdwal "go.etcd.io/etcd/server/v3/storage/wal"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// versionsOf35 are the versions of etcd 3.5 that have left directories in testdata. Each archive
// has the member "one", which was killed before its first snapshot, and the members "a", "b" and
// "d" of another cluster. "d" was a learner. The cluster also has a learner that never ran, and had
// a member "c". After the last snapshot, further entries were written.
var versionsOf35 = []string{"3.5.19", "3.5.21", "3.5.36"}

// describeMembers returns the members with their names and peer URLs.
func describeMembers(v *membership.View) (all []string) {
	for _, m := range v.Members() {
		text := strings.Join(append([]string{m.Name}, m.PeerURLs...), " ")
		if m.IsLearner {
			text += " learner"
		}
		all = append(all, text)
	}
	return all
}

// requireDataOf35 checks what all clusters in the archives have.
func requireDataOf35(t *testing.T, m *Member) {
	t.Helper()
	require.Equal(t, int64(2), versionOf(t, m, "k"))
	require.Zero(t, versionOf(t, m, "gone"))
	require.Equal(t, "1", string(read(t, m, "last").Value))
	leases := m.lessor.Expiry.IDsByExpiry()
	require.Len(t, leases, 1)
	require.Equal(t, leases[0], read(t, m, "leased").LeaseID)
	v := m.storage.state.AcquireView()
	defer v.Release()
	require.True(t, v.Auth.HasRole("u", "r"))
	_, err := v.KV.Range(mvcc.RangeOptions{Key: []byte("k"), Revision: 3})
	require.ErrorIs(t, err, mvcc.ErrCompacted)
}

// TestConvertOneMemberOf35 opens the directory of a killed member, and opens it again.
func TestConvertOneMemberOf35(t *testing.T) {
	slowtest.Skip(t)
	for _, version := range versionsOf35 {
		t.Run(version, func(t *testing.T) {
			cfg, dir := quietConfig(t, config.EngineMemory), t.TempDir()
			unpackReleased(t, "etcd-"+version, dir)
			cfg.DataDir = filepath.Join(dir, "one")
			for range 2 {
				m := serve(t, cfg)
				requireDataOf35(t, m)
				stop(t, m)
			}
		})
	}
}

// TestConvertThreeMembersOf35: the members form the same cluster again, at their old URLs.
func TestConvertThreeMembersOf35(t *testing.T) {
	slowtest.Skip(t)
	for _, version := range versionsOf35 {
		t.Run(version, func(t *testing.T) {
			f, dir := newEmptyFleet(t), t.TempDir()
			unpackReleased(t, "etcd-"+version, dir)
			t.Chdir(dir) // for the sockets in the URLs
			for i, name := range []string{"a", "b", "d"} {
				cfg := f.configure(config.EngineMemory)
				cfg.Name, cfg.DataDir = name, filepath.Join(dir, name)
				cfg.ListenPeerURLs = []url.URL{{Scheme: "unix", Host: name + ":2380"}}
				cfg.AdvertisePeerURLs = cfg.ListenPeerURLs
				f.open(i)
			}
			for i := range f.members {
				f.awaitReady(i)
			}
			f.put(1, "new", "1")
			f.require("new", "1")
			for _, m := range f.members {
				requireDataOf35(t, m)
				v := m.storage.state.AcquireView()
				require.ElementsMatch(t, []string{
					"a unix://a:2380", "b unix://b:2380", "d unix://d:2380", " unix://f:2380 learner",
				},
					describeMembers(v.Members))
				require.Len(t, v.Members.RemovedIDs(), 1)
				v.Release()
			}
			f.requireEqual()
		})
	}
}

// TestJoinAfterConversionOf35: a new member joins although one of the old members never answers.
func TestJoinAfterConversionOf35(t *testing.T) {
	slowtest.Skip(t)
	f, dir := newEmptyFleet(t), t.TempDir()
	unpackReleased(t, "etcd-3.5.21", dir)
	t.Chdir(dir)                                   // for the sockets in the URLs
	for _, name := range []string{"a", "b", "f"} { // f was added as a learner, and d is lost
		cfg := f.configure(config.EngineMemory)
		cfg.Name, cfg.DataDir = name, filepath.Join(dir, name)
		cfg.ListenPeerURLs = []url.URL{{Scheme: "unix", Host: name + ":2380"}}
		cfg.AdvertisePeerURLs = cfg.ListenPeerURLs
	}
	f.open(0)
	f.open(1)
	require.Eventually(t, func() bool {
		return f.members[0].clusterVersion() == "3.6.0" && f.members[1].clusterVersion() == "3.6.0"
	}, fleetPatience, 10*time.Millisecond)

	f.cfgs[2].InitialCluster, f.cfgs[2].InitialClusterState = f.cluster()+",d=unix://d:2380", config.ClusterExisting
	f.open(2)
	f.awaitReady(2)
	requireDataOf35(t, f.members[2])
}

// TestEtcd36AfterConversion: etcd 3.6 builds a database without the restored keys as 3.5 does, but
// records its version in it. TestEtcd35AfterConversion describes the directory.
func TestEtcd36AfterConversion(t *testing.T) {
	cfg, dir := quietConfig(t, config.EngineMemory), t.TempDir()
	unpackReleased(t, "etcd-3.5-restored", dir)
	cfg.DataDir = filepath.Join(dir, "rebuilt")
	db, err := bbolt.Open(databaseOf(cfg), 0o600, nil)
	require.NoError(t, err)
	require.NoError(t, db.Update(func(tx *bbolt.Tx) error {
		return tx.Bucket([]byte("meta")).Put([]byte("storageVersion"), []byte("3.6.0"))
	}))
	require.NoError(t, db.Close())

	m := serve(t, cfg)
	for _, key := range []string{"old1", "after", "dolmen", "by35"} {
		require.Equal(t, int64(1), versionOf(t, m, key), key)
	}
	stop(t, m)
}

// TestEtcd35AfterConversion uses two directories of a member that etcd 3.5.21 has restored with the
// key old1, and that then got the key "after". "restored" is as etcd has left it. In "rebuilt",
// Dolmen has converted it and written "dolmen". Then etcd has started again, without old1, and
// written "by35".
func TestEtcd35AfterConversion(t *testing.T) {
	slowtest.Skip(t)
	for name, keys := range map[string][]string{
		"restored": {"old1", "after"},
		"rebuilt":  {"old1", "after", "dolmen", "by35"},
	} {
		t.Run(name, func(t *testing.T) {
			cfg, dir := quietConfig(t, config.EngineMemory), t.TempDir()
			unpackReleased(t, "etcd-3.5-restored", dir)
			cfg.DataDir = filepath.Join(dir, name)

			for range 2 {
				m := serve(t, cfg)
				for _, key := range keys {
					require.Equal(t, int64(1), versionOf(t, m, key), key)
				}
				stop(t, m)

				// etcd 3.5 stops if it finds a snapshot in this way, and no database for it. It
				// leaves an empty database.
				marks, err := etcdwal.ValidSnapshotEntries(zap.NewNop(), walDirectory(cfg))
				require.NoError(t, err)
				_, err = snap.New(zap.NewNop(), filepath.Dir(databaseOf(cfg))).LoadNewestAvailable(marks)
				require.NoError(t, err)
				require.NoFileExists(t, databaseOf(cfg))
				write(t, "", databaseOf(cfg))
			}
		})
	}
}

// TestDataOfAPIv2 refuses members with keys of the API v2, whether these are in the snapshot or
// only in the log. After etcd has deleted the keys and written another snapshot, the member opens.
func TestDataOfAPIv2(t *testing.T) {
	slowtest.Skip(t)
	dir := t.TempDir()
	unpackReleased(t, "etcd-v2", dir)
	cfg := quietConfig(t, config.EngineMemory)
	for _, name := range []string{"v2log", "v2snap"} {
		cfg.DataDir = filepath.Join(dir, name)
		before := filesIn(t, cfg.DataDir)
		_, err := Open(t.Context(), cfg, zap.NewNop())
		require.ErrorIs(t, err, etcdfile.ErrV2Keys, name)
		require.Equal(t, before, filesIn(t, cfg.DataDir))
	}
	cfg.DataDir = filepath.Join(dir, "v2deleted")
	stop(t, serve(t, cfg))
}
