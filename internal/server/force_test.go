package server

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/server/start"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/testkit/linked"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// listKeys returns all key-values of a member, which a forced start keeps as they are.
func listKeys(t *testing.T, m *Member) string {
	t.Helper()
	v := m.storage.state.AcquireView()
	defer v.Release()
	all, err := v.Range(mvcc.RangeOptions{Key: []byte{0}, End: []byte{0}})
	require.NoError(t, err)
	require.NotEmpty(t, all.KVs)
	return fmt.Sprintf("%q", all.KVs)
}

// stopClean stops a member of a fleet.
func (f *fleet) stopClean(i int) {
	f.t.Helper()
	require.NoError(f.t, f.members[i].Stop(context.Background()))
	f.members[i] = nil
}

// TestForceNewCluster: two of three members are gone for good, and the third goes on by itself.
func TestForceNewCluster(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	for _, engineName := range linked.Engines() {
		t.Run(engineName, func(t *testing.T) {
			f := newFleet(t, engineName, 3)
			for i := range 120 {
				f.put(i%3, fmt.Sprintf("k%d", i), "v")
			}
			grant(t, f.members[0], 7, 600)
			f.requireEqual()
			want := listKeys(t, f.members[0])
			seen, _ := f.members[0].storage.state.Revisions()
			old := f.cfgs[1]
			f.crash(1)
			f.crash(2)
			f.stopClean(0)

			f.cfgs[0].ForceNewCluster = true
			f.open(0)
			f.awaitReady(0)
			require.Equal(t, want, listKeys(t, f.members[0]))
			revision, compacted := f.members[0].storage.state.Revisions()
			require.Greater(t, revision, seen+1e9)
			require.Equal(t, revision, compacted)
			require.Len(t, f.members[0].appliedMembers(), 1)
			require.Equal(t, 1, f.lines[0].FilterMessage("forcing restart member").Len())
			f.put(0, "alone", "v")

			// One that was dropped is told so, and stops.
			f.cfgs[1].InitialCluster = f.cluster()
			f.open(1)
			<-f.members[1].Done()
			require.NoError(t, f.members[1].Err())
			f.members[1] = nil

			// Without the flag it stays alone, and with it too.
			f.stopClean(0)
			for _, again := range []bool{false, true} {
				f.cfgs[0].ForceNewCluster = again
				f.open(0)
				f.awaitReady(0)
				require.Len(t, f.members[0].appliedMembers(), 1)
				f.put(0, "again", fmt.Sprint(again))
				f.crash(0) // what was acknowledged is in the log only
			}
			f.cfgs[0].ForceNewCluster = false
			f.open(0)
			f.awaitReady(0)
			f.require("again", "true")

			// Members can be added again, at the addresses of those that were dropped too.
			f.cfgs[1], f.cfgs[2] = f.cfgs[0], f.cfgs[0] // those that `cluster` tells of
			f.cfgs = f.cfgs[:1]
			f.members, f.lines = f.members[:1], f.lines[:1]
			at := f.addAs(engineName, old)
			f.awaitReady(at)
			f.require("again", "true")
			f.requireEqual()
			require.Equal(t, []string{"k"}, f.members[at].storage.state.Leases().AttachedKeys(7))
		})
	}
}

// addAs adds a member with the addresses of another one.
func (f *fleet) addAs(engineName string, like *config.Config) (i int) {
	f.t.Helper()
	cfg := f.configure(engineName)
	cfg.ListenPeerURLs, cfg.AdvertisePeerURLs = like.ListenPeerURLs, like.AdvertisePeerURLs
	cfg.InitialClusterState, cfg.InitialCluster = config.ClusterExisting, f.cluster()
	now := time.Now()
	m := membership.NewMember("", []string{cfg.AdvertisePeerURLs[0].String()}, cfg.InitialClusterToken, false, &now)
	_, err := f.members[0].serving.operator.Reconfigure(f.t.Context(),
		membership.Change{Kind: membership.AddNode, ID: m.ID, Member: m})
	require.NoError(f.t, err)
	f.open(len(f.cfgs) - 1)
	return len(f.cfgs) - 1
}

// survivor is the stopped member of a cluster of three of which the others are gone.
func survivor(t *testing.T) (cfg *config.Config, keys string) {
	t.Helper()
	f := newFleet(t, config.EngineMemory, 3)
	for i := range 3 {
		f.put(i, fmt.Sprintf("k%d", i), "v")
	}
	f.requireEqual()
	keys = listKeys(t, f.members[0])
	f.crash(1)
	f.crash(2)
	f.stopClean(0)
	return f.cfgs[0], keys
}

func copyDirectory(t *testing.T, from string) (to string) {
	t.Helper()
	to = filepath.Join(t.TempDir(), "copy")
	require.NoError(t, os.CopyFS(to, os.DirFS(from)))
	return to
}

// forceOnly writes what --force-new-cluster writes, and no more.
func forceOnly(t *testing.T, cfg *config.Config) {
	t.Helper()
	forced := *cfg
	forced.ForceNewCluster = true
	d, err := openDirectory(t.Context(), &forced, machine.Budget{}, zap.NewNop())
	require.NoError(t, err)
	defer func() { require.NoError(t, d.Close()) }()
	eng, err := d.OpenEngine(nil)
	require.NoError(t, err)
	defer func() { require.NoError(t, eng.Close()) }()
	applied, err := state.DurableApplied(eng)
	require.NoError(t, err)
	from, err := start.Starter{Config: &forced, Logger: zap.NewNop(), Disk: d}.OpenLog(t.Context(), applied)
	require.NoError(t, err)
	defer func() { require.NoError(t, from.Consensus.Log.Close()) }()
	_, err = start.MakeSoleMember(start.Options{
		Logger:    zap.NewNop(),
		ClusterID: from.Cluster,
		MemberID:  from.Member,
		PeerURLs:  types.URLs(forced.AdvertisePeerURLs).StringSlice(),
		Engine:    eng, MaxLearners: forced.MaxLearners,
		BeforeWrite: func() error { return datadir.ForceBegun.Write(files.OS(), memberDirectory(&forced)) },
	}, from.Consensus)
	require.NoError(t, err)
}

// cut takes what follows on an offset out of a segment, as a crash does: with empty space behind,
// or the end of the file in the middle of a record.
func cut(t *testing.T, path string, offset, torn int64) {
	t.Helper()
	info, err := os.Stat(path)
	require.NoError(t, err)
	require.NoError(t, os.Truncate(path, offset+torn))
	if torn == 0 {
		require.NoError(t, os.Truncate(path, info.Size()))
	}
}

// TestForceNewClusterAfterCrash begins at each state that a crash leaves while the log is written:
// after each record, and in the middle of it.
func TestForceNewClusterAfterCrash(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	cfg, keys := survivor(t)
	before := ends(t, cfg.DataDir)
	whole := copyDirectory(t, cfg.DataDir)
	at := *cfg
	at.DataDir = whole
	forceOnly(t, &at)
	// A crash leaves what was written before the log.
	progress, err := os.ReadFile(filepath.Join(memberDirectory(cfg), progressFile))
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(filepath.Join(memberDirectory(&at), progressFile), progress, 0o600))
	after := ends(t, whole)
	require.Greater(t, len(after), len(before)+3)

	for i := len(before); i <= len(after); i++ {
		for _, torn := range []int64{0, 9} {
			for _, flag := range []bool{false, true} {
				t.Run(fmt.Sprintf("%d records and %d bytes, flag %t", i-len(before), torn, flag), func(t *testing.T) {
					this := at
					this.DataDir, this.ForceNewCluster = copyDirectory(t, whole), flag
					if i < len(after) {
						cut(t, filepath.Join(walDirectory(&this), filepath.Base(after[i].Path)), after[i].Offset, torn)
					}
					if !flag {
						_, err := Open(t.Context(), &this, zap.NewNop())
						require.ErrorIs(t, err, start.ErrForceInterrupted)
					}
					requireForced(t, &this, keys)
				})
			}
		}
	}
}

// ends returns where the records of a log begin.
func ends(t *testing.T, dataDir string) (all []wal.Record) {
	t.Helper()
	_, err := wal.Scan(filepath.Join(dataDir, "member", walDir), wal.Options{}, func(r wal.Record) error {
		all = append(all, r)
		return nil
	})
	require.NoError(t, err)
	return all
}

// requireForced opens a member with the flag and then without it. It comes up alone.
func requireForced(t *testing.T, cfg *config.Config, keys string) {
	t.Helper()
	for _, flag := range []bool{true, false} {
		this := *cfg
		this.ForceNewCluster = flag
		m := serve(t, &this)
		require.Len(t, m.appliedMembers(), 1)
		require.Equal(t, keys, listKeys(t, m))
		require.NoError(t, m.Stop(context.Background()))
	}
}

// TestForceNewClusterLeftInTheUnit: the flag is refused while other members answer, takes effect
// once, and can be used again after a start without it.
func TestForceNewClusterLeftInTheUnit(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newFleet(t, config.EngineMemory, 3)
	f.put(0, "k", "v")
	f.stopClean(0)
	f.cfgs[0].ForceNewCluster = true
	_, err := Open(t.Context(), f.cfgs[0], zap.NewNop())
	require.ErrorContains(t, err, "still answers")

	// The unit starts it again, at a moment when the others cannot be asked.
	f.crash(1)
	f.crash(2)
	f.open(0)
	require.Len(t, f.members[0].appliedMembers(), 3)
	f.open(1)
	f.open(2)
	for i := range 3 {
		f.awaitReady(i)
	}
	f.put(0, "k", "with the flag")
	f.require("k", "with the flag")
	f.stopClean(0)
	f.cfgs[0].ForceNewCluster = false
	f.open(0)
	f.awaitReady(0)
	f.put(0, "k", "of three")
	f.require("k", "of three")

	old := f.cfgs[1]
	f.stopClean(0)
	f.crash(1)
	f.crash(2)
	f.cfgs[0].ForceNewCluster = true
	f.open(0)
	f.awaitReady(0)
	f.cfgs, f.members, f.lines = f.cfgs[:1], f.members[:1], f.lines[:1]
	at := f.addAs(config.EngineMemory, old)
	f.awaitReady(at)
	f.put(at, "k", "of two")
	for range 2 {
		f.stopClean(0)
		f.open(0)
		f.awaitReady(0)
		require.Len(t, f.members[0].appliedMembers(), 2)
		require.Equal(t, 1, f.lines[0].FilterMessageSnippet("--force-new-cluster is ignored").Len())
		f.require("k", "of two")
	}

	f.cfgs[0].ForceNewCluster = false
	f.stopClean(0)
	f.open(0)
	f.awaitReady(0)
	f.crash(at)
	f.crash(0)
	f.cfgs[0].ForceNewCluster = true
	f.open(0)
	f.awaitReady(0)
	require.Len(t, f.members[0].appliedMembers(), 1)
	f.require("k", "of two")
}

// TestInterruptedForce: the log of a member has a part of what --force-new-cluster writes when the
// others go on without it. Their entries have the same indexes and terms.
func TestInterruptedForce(t *testing.T) {
	slowtest.Skip(t)
	f := newFleet(t, config.EngineMemory, 3)
	f.put(0, "k", "v")
	f.requireEqual()
	for i := range 3 {
		f.crash(i)
	}
	forceOnly(t, f.cfgs[0])
	all := ends(t, f.cfgs[0].DataDir)
	last := all[len(all)-1]
	cut(t, filepath.Join(walDirectory(f.cfgs[0]), filepath.Base(last.Path)), last.Offset, 0)

	f.open(1)
	f.open(2)
	f.awaitReady(1)
	f.put(1, "k", "of two")
	_, err := Open(t.Context(), f.cfgs[0], zap.NewNop())
	require.ErrorIs(t, err, start.ErrForceInterrupted)
	f.put(2, "k", "again")
	f.require("k", "again")
	f.requireEqual()

	// With the flag it is refused while the others answer, and later too.
	forced := *f.cfgs[0]
	forced.ForceNewCluster = true
	_, err = Open(t.Context(), &forced, zap.NewNop())
	require.ErrorContains(t, err, "still answers")
	f.crash(1)
	f.crash(2)
	_, err = Open(t.Context(), &forced, zap.NewNop())
	require.ErrorIs(t, err, start.ErrForceInterrupted)
	_, err = Open(t.Context(), f.cfgs[0], zap.NewNop())
	require.ErrorIs(t, err, start.ErrForceInterrupted)
	f.cfgs[0] = &forced
	f.open(0)
	f.awaitReady(0)
	require.Len(t, f.members[0].appliedMembers(), 1)
}

// TestForcedMemberIgnoresTheOthers: the removals survive a crash.
func TestForcedMemberIgnoresTheOthers(t *testing.T) {
	f := newFleet(t, config.EngineMemory, 3)
	f.put(0, "k", "v")
	f.requireEqual()
	dropped := f.members[1].id.Member
	for i := range 3 {
		f.crash(i)
	}
	f.cfgs[0].ForceNewCluster = true
	f.open(0)
	f.awaitReady(0)
	f.put(0, "k", "alone")
	f.crash(0)
	f.cfgs[0].ForceNewCluster = false
	f.open(0)
	require.True(t, f.members[0].network.Removed(dropped))
	f.awaitReady(0)
	f.require("k", "alone")
}

// TestForcedAtNewAddress: the cluster stores the address that the operator gives a forced member,
// so that the next member can join.
func TestForcedAtNewAddress(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newFleet(t, config.EngineMemory, 1)
	f.put(0, "k", "v")
	f.stopClean(0)

	const moved = "http://moved.invalid:2380"
	flags, _, err := config.Parse([]string{"--initial-advertise-peer-urls=moved.invalid:2380"}, nil, nil)
	require.NoError(t, err)
	f.cfgs[0].AdvertisePeerURLs, f.cfgs[0].GivenPeerURLs = flags.AdvertisePeerURLs, flags.GivenPeerURLs

	for _, isForced := range []bool{true, false} {
		f.cfgs[0].ForceNewCluster = isForced
		f.start(0)
		require.Equal(t, []string{moved}, f.members[0].appliedMembers()[0].PeerURLs)
		f.require("k", "v")
		f.stopClean(0)
	}
}
