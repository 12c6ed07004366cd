package server

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/server/selfrepair"
	"github.com/dolmen-io/dolmen/internal/snapshots"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// newRepairFleet returns voters with Pebble whose tables have some cold values. Each voter has
// restarted, so that it has a key index and no value in memory.
func newRepairFleet(t *testing.T, voters int, change func(*config.Config)) *fleet {
	t.Helper()
	f := newFleetWith(t, config.EnginePebble, voters, func(c *config.Config) {
		c.ListenClientURLs[0].Host = servertest.Address(t)
		c.SnapshotCount = config.Default().SnapshotCount
		require.NoError(t, c.FeatureGates.Set("InitialCorruptCheck=false")) // it would read all values
		change(c)
	})
	for i := range 100 {
		var value strings.Builder
		for range 100 {
			value.WriteString(rand.Text())
		}
		f.put(0, fmt.Sprintf("cold%03d", i), value.String())
	}
	f.requireEqual()

	for i := range voters {
		f.awaitRecordedVoters(i)
		require.NoError(t, f.members[i].storage.eng.Flush())
		require.NoError(t, f.members[i].storage.eng.Compact()) // no later compaction reads the values
		f.stop(i)
		f.open(i)
		f.awaitReady(i)
	}
	return f
}

func asConfigured(*config.Config) {}

func (f *fleet) stop(i int) {
	f.t.Helper()
	stop(f.t, f.members[i])
	f.members[i] = nil
}

func (f *fleet) eventually(condition func() bool, text string) {
	f.t.Helper()
	require.Eventually(f.t, condition, fleetPatience, 10*time.Millisecond, text)
}

// awaitRecordedVoters waits until a member has recorded all others.
func (f *fleet) awaitRecordedVoters(i int) {
	f.t.Helper()
	m := f.members[i]
	f.eventually(func() bool {
		voters, err := m.repairer.Fetcher.Dir.ReadVoters()
		return err == nil && len(voters.Others) == len(m.network.roster.OtherVoters())
	}, "the voters are recorded")
}

func (f *fleet) layout(i int) datadir.Layout {
	return datadir.NewLayout(files.OS(), f.cfgs[i].DataDir, "")
}

// coldTable returns the largest table that a member's engine uses. The member may run.
func (f *fleet) coldTable(i int) string {
	f.t.Helper()
	eng, err := engines.OpenReadOnly(config.EnginePebble, f.layout(i).Engine, f.members[i] != nil)
	require.NoError(f.t, err)
	defer eng.Close()
	tables := engine.FindFileHolder(eng).ListTables()
	return slices.MaxFunc(tables, func(a, b engine.Table) int { return cmp.Compare(a.Size, b.Size) }).Path
}

// findNewest returns a function that finds the newest file of an engine that matches a pattern.
func findNewest(pattern string) func(*fleet, int) string {
	return func(f *fleet, i int) string {
		paths, err := filepath.Glob(filepath.Join(f.layout(i).Engine, pattern))
		require.NoError(f.t, err)
		require.NotEmpty(f.t, paths, pattern)
		return paths[len(paths)-1]
	}
}

func sizeOf(t *testing.T, path string) int64 {
	t.Helper()
	info, err := os.Stat(path)
	require.NoError(t, err)
	return info.Size()
}

// flipBit flips a bit in the first half of a file.
func flipBit(t *testing.T, path string) {
	t.Helper()
	file, err := os.OpenFile(path, os.O_RDWR, 0)
	require.NoError(t, err)
	b, at := make([]byte, 1), sizeOf(t, path)/3
	_, err = file.ReadAt(b, at)
	require.NoError(t, err)
	b[0] ^= 1
	_, err = file.WriteAt(b, at)
	require.NoError(t, errors.Join(err, file.Close()))
}

func cutFile(t *testing.T, path string) { require.NoError(t, os.Truncate(path, sizeOf(t, path)/2)) }

func deleteFile(t *testing.T, path string) { require.NoError(t, os.RemoveAll(path)) }

// deleteAll returns a function that deletes the files of a directory that match a pattern. They
// include the obsolete ones, with which an engine could open in an earlier state.
func deleteAll(pattern string) func(*testing.T, string) {
	return func(t *testing.T, dir string) {
		paths, err := filepath.Glob(filepath.Join(dir, pattern))
		require.NoError(t, err)
		for _, path := range paths {
			deleteFile(t, path)
		}
	}
}

// damageAndScrub flips a bit in a cold value of a running member, and lets its scrub find that.
func (f *fleet) damageAndScrub(i int) {
	f.t.Helper()
	flipBit(f.t, f.coldTable(i))
	f.scrub(i)
	require.True(f.t, f.members[i].isDamaged())
}

func (f *fleet) scrub(i int) {
	m := f.members[i]
	(&selfrepair.Scrubber{Repairer: m.repairer, Engine: m.storage.eng}).Scrub(f.t.Context())
}

func (f *fleet) awaitRepairState(i int, state protocol.RepairState) {
	f.t.Helper()
	f.eventually(func() bool {
		page := f.members[i].repairer.Page(true)
		return page != nil && page.State == state
	}, string(state))
}

// reopen does what the program does with a member that stops for a repair.
func (f *fleet) reopen(i int) {
	f.t.Helper()
	select {
	case <-f.members[i].Done():
	case <-time.After(fleetPatience):
		require.FailNow(f.t, "the member does not restart", "%+v", f.members[i].repairer.Page(true))
	}
	require.ErrorIs(f.t, f.members[i].Err(), selfrepair.ErrReopen)
	f.open(i)
	f.awaitReady(i)
}

// requireRepaired checks that a member serves the data of the others after some repairs.
func (f *fleet) requireRepaired(i, repairs int) {
	f.t.Helper()
	f.awaitReady(i)
	require.False(f.t, f.members[i].isDamaged())
	require.InDelta(f.t, repairs, metric(f.t, f.members[i], "dolmen_repairs_total"), 0)
	f.put(i, "repaired", "v")
	f.requireEqual()
	f.eventually(func() bool { return f.members[i].repairer.Record().Last.HasServed }, "the repair is concluded")
	require.NoDirExists(f.t, filepath.Join(f.layout(i).Member, "damaged"))
	require.NoDirExists(f.t, filepath.Join(f.layout(i).Member, "incoming"))
}

// listAll reads all values from a member's own data.
func listAll(m *Member) error {
	v := m.storage.state.AcquireView()
	defer v.Release()
	_, err := v.KV.Range(mvcc.RangeOptions{Key: []byte("cold"), End: []byte("cole")})
	return err
}

// forgetCopies lifts the daily limit of a stopped member.
func (f *fleet) forgetCopies(i int) { deleteFile(f.t, filepath.Join(f.layout(i).Member, "REPAIRS")) }

func TestRepairAtStart(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newRepairFleet(t, 3, asConfigured)
	const at = 1
	id := f.members[at].id

	for _, test := range []struct {
		name   string
		find   func(*fleet, int) string
		damage func(*testing.T, string)
	}{
		{"a cut table", (*fleet).coldTable, cutFile},
		{"a deleted table", (*fleet).coldTable, deleteFile},
		{"a flipped manifest", findNewest("MANIFEST-*"), flipBit},
		{"a cut manifest", findNewest("MANIFEST-*"), cutFile},
		{"an empty manifest", findNewest("MANIFEST-*"), func(t *testing.T, path string) {
			require.NoError(t, os.Truncate(path, 0))
		}},
		{"a deleted manifest", findNewest("MANIFEST-*"), deleteFile},
		{"a deleted marker of the manifest", findNewest(""), deleteAll("marker.manifest.*")},
		{"a deleted marker of the format", findNewest(""), deleteAll("marker.format-version.*")},
		{"a deleted engine", findNewest(""), deleteFile},
	} {
		t.Log(test.name)
		f.stop(at)
		f.forgetCopies(at)
		test.damage(t, test.find(f, at))
		f.put(0, "meanwhile", test.name)

		f.open(at)
		f.requireRepaired(at, 1)
		require.Equal(t, id, f.members[at].id)
		require.NotEmpty(t, f.lines[at].FilterMessage("loaded the saved key index").All(), "the repair has built it")
	}
}

// TestRepairAfterAFailedRead: two of three members meet a damaged value, and crash. They repair
// themselves from the third one, which has no majority meanwhile.
func TestRepairAfterAFailedRead(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newRepairFleet(t, 3, func(c *config.Config) {
		c.Audit.Level, c.Audit.Path = "write", filepath.Join(t.TempDir(), "audit")
	})
	for _, i := range []int{1, 2} {
		flipBit(t, f.coldTable(i))
		require.ErrorIs(t, listAll(f.members[i]), engine.ErrCorrupt)
		f.crash(i)
	}

	f.open(1)
	f.open(2)
	f.requireRepaired(1, 1)
	f.requireRepaired(2, 1)

	f.stop(1)
	audited, err := os.ReadFile(f.cfgs[1].Audit.Path)
	require.NoError(t, err)
	require.Equal(t, 1, strings.Count(string(audited), `"engine-repaired"`))
}

// TestScrubRestartsOneAtATime also shows that a damaged voter gives no files, but counts as
// working.
func TestScrubRestartsOneAtATime(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newRepairFleet(t, 3, asConfigured)
	f.scrub(0)
	require.False(t, f.members[0].isDamaged())

	// The only sound voter is away, so the damage is known and stays.
	f.stop(0)
	f.damageAndScrub(1)
	f.damageAndScrub(2)
	f.awaitRepairState(1, protocol.RepairLacksSource)
	require.NotZero(t, f.members[1].health.Faults()&membership.Damaged)
	f.open(0)

	first, second := 1, 2
	select {
	case <-f.members[1].life.stopping:
	case <-f.members[2].life.stopping:
		first, second = 2, 1
	}
	f.awaitRepairState(second, protocol.RepairNeedsRestart)
	f.put(0, "meanwhile", "v")
	f.reopen(first)
	f.reopen(second)
	f.requireRepaired(first, 1)
	f.requireRepaired(second, 1)
}

// TestChecksumsMeetDamage: the cluster needs the vote of the damaged member.
func TestChecksumsMeetDamage(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newRepairFleet(t, 3, func(c *config.Config) {
		require.NoError(t, c.FeatureGates.Set("InitialCorruptCheck=true"))
		c.IsEmbedded = true // it waits for its restart
	})
	f.damageAndScrub(1)
	f.awaitRepairState(1, protocol.RepairNeedsRestart)

	// The initial check of another member can ask only the damaged one.
	f.stop(2)
	f.stop(0)
	f.open(0)
	f.awaitReady(0)
	f.put(1, "after the check of another member", "v")

	// Without a source, a member starts on its damaged engine, and makes its own check.
	f.damageAndScrub(0)
	f.stop(0)
	f.open(0)
	f.awaitReady(0)
	require.True(t, f.members[0].isDamaged())
	f.put(0, "after its own check", "v")
}

func TestScrubRestartsOnlyIfThatIsSafe(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()

	t.Run("beside a stopped voter", func(t *testing.T) {
		t.Parallel()
		f := newRepairFleet(t, 3, asConfigured)
		f.stop(2)
		f.damageAndScrub(1)
		f.awaitRepairState(1, protocol.RepairNeedsRestart)
		f.put(1, "meanwhile", "v")

		f.open(2)
		f.reopen(1)
		f.requireRepaired(1, 1)
	})

	t.Run("with two voters", func(t *testing.T) {
		t.Parallel()
		f := newRepairFleet(t, 2, asConfigured)
		f.damageAndScrub(1)
		f.awaitRepairState(1, protocol.RepairNeedsRestart)
		f.put(1, "meanwhile", "v")

		f.stop(1)
		f.open(1)
		f.requireRepaired(1, 1)
		require.Len(t, f.members[1].repairer.Record().Copies, 1, "the start has continued the copy")
	})

	t.Run("in another program", func(t *testing.T) {
		t.Parallel()
		f := newRepairFleet(t, 3, func(c *config.Config) { c.IsEmbedded = true })
		f.damageAndScrub(1)
		f.awaitRepairState(1, protocol.RepairNeedsRestart)
	})

	t.Run("if the start would fail", func(t *testing.T) {
		t.Parallel()
		f := newRepairFleet(t, 3, asConfigured)
		cutFile(t, f.layout(1).Format)
		f.damageAndScrub(1)
		f.awaitRepairState(1, protocol.RepairCannotStart)
		f.put(1, "meanwhile", "v")
	})

	t.Run("after it has mended its log", func(t *testing.T) {
		t.Parallel()
		f := newRepairFleet(t, 3, asConfigured)
		segments, err := wal.SegmentFiles(files.OS(), f.layout(1).WAL)
		require.NoError(t, err)
		file, err := os.OpenFile(segments[0].Path, os.O_WRONLY, 0)
		require.NoError(t, err)
		_, err = file.WriteAt([]byte("damage"), 50_000)
		require.NoError(t, errors.Join(err, file.Close()))

		f.damageAndScrub(1)
		f.reopen(1)
		f.requireRepaired(1, 1)
	})

	t.Run("a sole voter", func(t *testing.T) {
		t.Parallel()
		f := newRepairFleet(t, 1, asConfigured)
		f.damageAndScrub(0)
		f.awaitRepairState(0, protocol.RepairIsAlone)

		// The damage ends if the file is sound again.
		flipBit(t, f.coldTable(0))
		f.scrub(0)
		require.False(t, f.members[0].isDamaged())

		// A read might not notice, because the search for lost values can have cached the sound block.
		flipBit(t, f.coldTable(0))
		f.scrub(0)
		require.True(t, f.members[0].isDamaged())
	})
}

func TestRepairOfOtherDamageWhileRunning(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newRepairFleet(t, 3, asConfigured)

	t.Log("a manifest rots")
	flipBit(t, f.members[1].storage.findManifest())
	f.scrub(1)
	f.reopen(1)
	f.requireRepaired(1, 1)

	t.Log("the engine is deleted")
	deleteFile(t, f.layout(2).Engine)
	f.reopen(2)
	f.requireRepaired(2, 1)
}

func (s *storageParts) findManifest() string {
	eng, unpin := s.eng.PinCurrent()
	defer unpin()
	return engine.FindFileHolder(eng).FindManifest()
}

// TestRepairWithoutASource: a member starts on its old engine if it can, and otherwise keeps
// asking.
func TestRepairWithoutASource(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newRepairFleet(t, 3, asConfigured)
	f.stop(0)
	f.stop(2)
	f.damageAndScrub(1)
	f.stop(1)
	f.open(1)
	require.True(t, f.members[1].isDamaged())

	f.stop(1)
	deleteFile(t, f.coldTable(1))
	opened := make(chan *Member)
	go func() {
		m, _ := Open(t.Context(), f.cfgs[1], zap.NewNop())
		opened <- m
	}()
	get := func(path string) string {
		res, err := http.Get(f.cfgs[1].ListenClientURLs[0].String() + path)
		if err != nil {
			return ""
		}
		defer res.Body.Close()
		text, _ := io.ReadAll(res.Body)
		return string(text)
	}
	f.eventually(func() bool {
		return strings.Contains(get(protocol.RepairPath), string(protocol.RepairLacksSource)) && get("/livez") == "ok\n"
	}, "the member is alive, and says what it waits for")

	f.open(0)
	f.members[1] = <-opened
	require.NotNil(t, f.members[1])
	f.requireRepaired(1, 1)
}

func TestMembersThatAreNotRepaired(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newRepairFleet(t, 3, asConfigured)
	const at = 1
	cfg, member := f.cfgs[at], f.layout(at).Member
	f.stop(at)
	deleteFile(t, f.coldTable(at))
	sound := t.TempDir()
	require.NoError(t, os.CopyFS(sound, os.DirFS(cfg.DataDir)))

	writeJSON := func(name string, content any) {
		require.NoError(t, files.WriteJSON(files.OS(), filepath.Join(member, name), content))
	}
	now := time.Now()
	for _, test := range []struct {
		name   string
		change func(*config.Config)
		want   error
	}{
		{"the flag is off", func(c *config.Config) { c.SelfRepair = false }, selfrepair.ErrTurnedOff},
		{"it is forced", func(c *config.Config) { c.ForceNewCluster = true }, engine.ErrCorrupt},
		{"it was outvoted", func(*config.Config) { writeJSON("OUTVOTED", now) }, datadir.ErrOutvoted},
		{"it has had three copies", func(*config.Config) {
			writeJSON("REPAIRS", datadir.Repairs{Copies: []time.Time{now, now, now}})
		}, selfrepair.ErrTooOften},
		{"its log has lost its end in a crash", func(*config.Config) {
			writeJSON("PROGRESS", map[string]int{"highest": 100_000})
		}, datadir.ErrUnsoundLog},
		{"it was removed", func(*config.Config) {
			voters, err := files.ReadJSON[datadir.Voters](files.OS(), filepath.Join(member, "VOTERS"))
			require.NoError(t, err)
			f.leader()
			f.eventually(func() bool {
				remove := membership.Change{Kind: membership.RemoveNode, ID: voters.Self.ID}
				_, err := f.members[0].serving.operator.Reconfigure(t.Context(), remove)
				return err == nil || errors.Is(err, membership.ErrRemoved)
			}, "the member is removed")
		}, membership.ErrRemoved},
	} {
		t.Log(test.name)
		deleteFile(t, cfg.DataDir)
		require.NoError(t, os.CopyFS(cfg.DataDir, os.DirFS(sound)))
		changed := *cfg
		test.change(&changed)

		_, err := Open(t.Context(), &changed, zap.NewNop())
		require.ErrorIs(t, err, test.want)
		require.NotErrorIs(t, err, selfrepair.ErrDue)
	}
}

// TestIgnoredForceFlagAllowsARepair: the flag was refused at a start, and has stayed in the
// settings.
func TestIgnoredForceFlagAllowsARepair(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newRepairFleet(t, 3, asConfigured)
	f.stop(1)
	f.cfgs[1].ForceNewCluster = true
	require.NoError(t, datadir.ForceRefused.Write(files.OS(), f.layout(1).Member))
	deleteFile(t, f.coldTable(1))

	f.open(1)
	f.requireRepaired(1, 1)
}

// TestLostEndIsRemembered: a start accepts a log that ends before the last index in PROGRESS, as in
// a copy. A later repair must still know that index.
func TestLostEndIsRemembered(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newRepairFleet(t, 3, asConfigured)
	f.stop(1)
	path := filepath.Join(f.layout(1).Member, "PROGRESS")
	require.NoError(t, os.WriteFile(path, []byte(`{"running":true,"committed":100000,"before":1}`), 0o600))
	f.open(1)
	f.awaitReady(1)
	f.stop(1)

	deleteFile(t, f.coldTable(1))
	_, err := Open(t.Context(), f.cfgs[1], zap.NewNop())
	require.ErrorIs(t, err, datadir.ErrUnsoundLog)
}

// TestOffersGoOnlyToStoredURLs: a stranger names a member, and gets neither the offer nor a file.
func TestOffersGoOnlyToStoredURLs(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newRepairFleet(t, 2, asConfigured)
	stranger := peers.NewClient(zap.NewNop(), testPatience, nil)
	urls := []string{f.cfgs[0].AdvertisePeerURLs[0].String()}
	defer stranger.CloseIdleConnections()

	for _, id := range []uint64{f.members[1].id.Member, 12345} {
		request := selfrepair.OfferRequest{
			Cluster: f.members[1].id.Cluster, Member: id, Format: f.members[1].repairer.Fetcher.Format, Nonce: "mine",
		}
		var answer json.RawMessage
		require.ErrorIs(t, stranger.Call(t.Context(), urls, peers.AskOfferPath, request, &answer), peers.ErrRefused)
	}

	request := snapshots.FileRequest{Names: []string{filepath.Base(f.coldTable(0))}}
	require.Error(t, stranger.DownloadWith(t.Context(), urls[0], peers.FetchFilesPath, request,
		func(io.Reader) error { return nil }))
}

func TestJoinByFiles(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	const fetched = "fetched the files of another member's engine"
	snapshotsAtOnce := func(c *config.Config) { c.SnapshotCatchUpEntries = 0 }

	for engineName, takesFiles := range map[string]bool{config.EnginePebble: true, config.EngineMemory: false} {
		t.Run(engineName, func(t *testing.T) {
			t.Parallel()
			f := newRepairFleet(t, 1, snapshotsAtOnce)
			flipBit(t, f.members[0].disk.IndexFile()) // no key index spreads

			at := f.add(engineName, membership.AddLearnerNode)
			f.awaitReady(at)
			f.requireEqual()
			require.Equal(t, takesFiles, f.lines[at].FilterMessage(fetched).Len() == 1)
			require.Empty(t, f.lines[at].FilterMessageSnippet("saved key index").All())
			require.NoError(t, listAll(f.members[at]))
		})
	}

	t.Run("from a damaged sender", func(t *testing.T) {
		t.Parallel()
		f := newRepairFleet(t, 1, snapshotsAtOnce)
		flipBit(t, f.coldTable(0))

		at := f.add(config.EnginePebble, membership.AddLearnerNode)
		f.eventually(f.members[0].isDamaged, "the sender finds its damage")
		require.Empty(t, f.lines[at].FilterMessage(fetched).All())
		require.False(t, f.members[at].isDamaged())
	})
}

// TestFetchResumes: a second offer needs only the tables that the first one has not delivered.
func TestFetchResumes(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newRepairFleet(t, 2, asConfigured)
	offers, fetcher := f.members[0].network.sender.Offers, f.members[1].repairer.Fetcher
	urls := []string{f.cfgs[0].AdvertisePeerURLs[0].String()}
	fetch := func(ctx context.Context, admit func(int64) error) error {
		held, err := offers.Hold(f.members[1].id.Member)
		require.NoError(t, err)
		offers.Publish(held)
		return fetcher.Fetch(ctx, urls, &held.Offer, admit)
	}
	largest := sizeOf(t, f.coldTable(0))

	interrupted := errors.New("interrupted")
	require.ErrorIs(t, fetch(t.Context(), func(missing int64) error {
		if missing < largest {
			return interrupted
		}
		return nil
	}), interrupted)

	require.NoError(t, fetch(t.Context(), func(missing int64) error {
		require.Less(t, missing, largest)
		return nil
	}))
	at, members, err := fetcher.ReadPosition()
	require.NoError(t, err)
	require.Equal(t, 2, members)
	require.Positive(t, at.Index)
}
