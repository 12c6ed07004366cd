package datadir

import (
	"errors"
	"math/rand/v2"
	"os"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/testkit/crashfs"
	"github.com/dolmen-io/dolmen/internal/wal"
)

var exchangeOwner = wal.Metadata{NodeID: 1, ClusterID: 2}

// exchangeVote is the vote in the log of newExchangeDisk.
const exchangeVote = 9

// openForExchange opens a directory whose engines are never opened.
func openForExchange(t *testing.T, fsys files.System) *Directory {
	t.Helper()
	d, err := Open(t.Context(), Options{
		Files: fsys, Logger: zap.NewNop(), DataDir: "/data", Engine: "pebble",
		WAL: wal.Options{Inline: true, SegmentBytes: 1 << 16},
	})
	require.NoError(t, err)
	return d
}

// newExchangeDisk returns a disk with an engine and with fetched files, whose file "which" tells
// them apart. Its log begins with a snapshot at index 10, and has entries up to 20 of term 3. Those
// up to 15 are committed.
func newExchangeDisk(t *testing.T) *crashfs.FS {
	t.Helper()
	fsys := crashfs.New(crashfs.Options{})
	d := openForExchange(t, fsys)
	log, err := d.CreateLog(exchangeOwner)
	require.NoError(t, err)
	hardState := func(commit uint64) *raftpb.HardState {
		return &raftpb.HardState{Term: new(uint64(3)), Vote: new(uint64(exchangeVote)), Commit: &commit}
	}
	require.NoError(t, log.Append(hardState(0), nil))
	require.NoError(t, log.Install(10, 3, &raftpb.ConfState{}))
	var entries []*raftpb.Entry
	for index := uint64(11); index <= 20; index++ {
		entries = append(entries, &raftpb.Entry{Index: &index, Term: new(uint64(3))})
	}
	require.NoError(t, errors.Join(log.Append(hardState(15), entries), log.Close()))

	// The engine has the name that a copy at index 12 needs.
	_, err = d.SwitchToStaged(12)
	require.NoError(t, err)
	require.NoError(t, files.MkdirAllDurably(fsys, d.memberPath(d.EngineName())))
	require.NoError(t, files.WriteJSON(fsys, d.memberPath(d.EngineName()+"/which"), "old"))
	_, err = d.PrepareIncoming("origin", nil)
	require.NoError(t, err)
	require.NoError(t, errors.Join(files.WriteJSON(fsys, d.IncomingPath("which"), "new"), d.Close()))
	return fsys
}

func exchangeAt(index, term, sourceTerm uint64) Exchange {
	return Exchange{At: state.Applied{Index: index, Term: term, ConfState: &raftpb.ConfState{}}, SourceTerm: sourceTerm}
}

func readWhich(t *testing.T, d *Directory, dir string) string {
	t.Helper()
	which, err := files.ReadJSON[string](d.Files, d.memberPath(dir+"/which"))
	require.NoError(t, err)
	return which
}

// TestExchangeEngine cuts the power before each change of a file, and then repeats the exchange.
func TestExchangeEngine(t *testing.T) {
	for name, test := range map[string]struct {
		x                Exchange
		last, term, vote uint64
	}{
		"a source that lags":                {exchangeAt(12, 3, 3), 20, 3, exchangeVote},
		"a source in a lower term":          {exchangeAt(14, 3, 2), 20, 3, exchangeVote},
		"a source in a higher term":         {exchangeAt(18, 3, 5), 20, 5, 0},
		"a source ahead of the log":         {exchangeAt(30, 3, 3), 30, 3, exchangeVote},
		"another entry than an uncommitted": {exchangeAt(18, 4, 6), 18, 6, 0},
	} {
		t.Run(name, func(t *testing.T) {
			for changes, isDone := 1, false; !isDone; changes++ {
				random := rand.New(rand.NewPCG(uint64(changes), 1))
				fsys := newExchangeDisk(t)
				d := openForExchange(t, fsys)
				crashed := fsys.CrashAt(changes, random, func() {})
				require.NoError(t, d.ExchangeEngine(exchangeOwner, test.x))

				after := crashed()
				if isDone = after == nil; isDone {
					after = fsys.Crash(random, 0)
				}
				d = openForExchange(t, after)
				if !isDone {
					require.NoError(t, d.ExchangeEngine(exchangeOwner, test.x), "after change %d", changes)
				}

				require.Equal(t, "new", readWhich(t, d, d.EngineName()))
				require.Equal(t, "old", readWhich(t, d, damagedDir))
				_, restored, err := d.OpenLog(test.x.At.Index)
				require.NoError(t, err)
				require.Equal(t, test.last, restored.Checkpoint.Index+uint64(len(restored.Entries)))
				require.Equal(t, test.term, restored.HardState.GetTerm())
				require.Equal(t, test.vote, restored.HardState.GetVote())
			}
		})
	}
}

func TestRefusedExchanges(t *testing.T) {
	writeProgress := func(content string) func(*Directory) error {
		return func(d *Directory) error { return writeDated(d.Files, d.memberPath(progressFile), []byte(content)) }
	}
	damageLog := func(d *Directory) error {
		segments, err := wal.SegmentFiles(d.Files, d.logDir)
		if err != nil {
			return err
		}
		f, err := d.Files.OpenFile(segments[len(segments)-1].Path, os.O_WRONLY, 0)
		if err != nil {
			return err
		}
		_, err = f.WriteAt([]byte("damage"), 40)
		return errors.Join(err, f.Close())
	}
	nothing := func(*Directory) error { return nil }

	for name, test := range map[string]struct {
		change func(*Directory) error
		owner  uint64
		x      Exchange
		want   error
	}{
		"a copy before the log":        {nothing, 1, exchangeAt(9, 3, 3), ErrUnfitCopy},
		"another committed entry":      {nothing, 1, exchangeAt(14, 4, 4), ErrUnfitCopy},
		"the log of another member":    {nothing, 5, exchangeAt(14, 3, 3), ErrUnsoundLog},
		"a damaged log":                {damageLog, 1, exchangeAt(30, 3, 3), ErrUnsoundLog},
		"a lost end after a stop":      {writeProgress(`{"committed":25}`), 1, exchangeAt(30, 3, 3), ErrUnsoundLog},
		"a lost end in an earlier run": {writeProgress(`{"committed":15,"highest":25}`), 1, exchangeAt(30, 3, 3), ErrUnsoundLog},
		"a lost end after a crash": {
			writeProgress(`{"running":true,"committed":25,"before":11}`), 1, exchangeAt(30, 3, 3), ErrUnsoundLog,
		},
	} {
		t.Run(name, func(t *testing.T) {
			fsys := newExchangeDisk(t)
			d := openForExchange(t, fsys)
			require.NoError(t, errors.Join(test.change(d), d.Close()))

			d = openForExchange(t, fsys)
			err := d.ExchangeEngine(wal.Metadata{NodeID: test.owner, ClusterID: exchangeOwner.ClusterID}, test.x)
			require.ErrorIs(t, err, test.want)
			require.Equal(t, "old", readWhich(t, d, d.EngineName()))
		})
	}
}
