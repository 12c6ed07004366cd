package pebble_test

import (
	"crypto/rand"
	"os"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/pebble"
	"github.com/dolmen-io/dolmen/internal/testkit/enginetest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// damageRecord implements engine.DamageRecord for one engine.
type damageRecord struct{ last atomic.Pointer[error] }

func (d *damageRecord) ReportDamageIn(_ string, err error) { d.last.Store(&err) }

func (d *damageRecord) HasDamageIn(string) bool { return d.last.Load() != nil }

// asMember returns the options of a running member's engine.
func (d *damageRecord) asMember() pebble.Options {
	return pebble.Options{Options: engine.Options{MemTables: 3 * memTableBytes, Fatal: func(error) {}, Damage: d}}
}

// newFilledDirectory returns the directory of a closed engine with one table, in L0.
func newFilledDirectory(t *testing.T) (dir, table string) {
	dir = t.TempDir()
	e, err := pebble.Open(dir, pebble.Options{})
	require.NoError(t, err)
	enginetest.Put(t, e, "0 large", randomText(1<<20))
	fill(t, e)
	require.NoError(t, e.Close())
	return dir, files(t, dir, "*.sst")[0]
}

func randomText(bytes int) string {
	b := make([]byte, bytes)
	_, _ = rand.Read(b) // it never fails
	return string(b)
}

func TestDamageFailsOnlyItsRead(t *testing.T) {
	var isSectorBad atomic.Bool
	var badReads atomic.Int64
	badSector := errorfs.InjectorFunc(func(op errorfs.Op) error {
		if op.Kind == errorfs.OpFileReadAt && op.Offset == 0 && isSectorBad.Load() {
			badReads.Add(1)
			return syscall.EIO
		}
		return nil
	})

	for name, damage := range map[string]func(table string){
		"a flipped bit": func(table string) { enginetest.FlipBit(t, table, 1<<19) },
		"a bad sector":  func(string) { isSectorBad.Store(true) },
	} {
		t.Run(name, func(t *testing.T) {
			isSectorBad.Store(false)
			dir, table := newFilledDirectory(t)
			var record damageRecord
			o := record.asMember()
			o.FS = errorfs.Wrap(vfs.Default, badSector)
			e, err := pebble.Open(dir, o)
			require.NoError(t, err)
			damage(table)

			for range 3 {
				_, err = e.Get([]byte("0 large"))
				require.ErrorIs(t, err, engine.ErrCorrupt)
				require.ErrorContains(t, err, table)
				require.ErrorContains(t, err, "the block at offset 0", "Pebble would search for the bit for minutes")
			}
			require.ErrorContains(t, *record.last.Load(), table)
			require.LessOrEqual(t, badReads.Load(), int64(1))

			_, err = e.Get([]byte("00299"))
			require.NoError(t, err)
			enginetest.Put(t, e, "later", "value")
			require.NoError(t, e.Close())
		})
	}
}

func TestCacheHidesNoKnownDamage(t *testing.T) {
	dir, table := newFilledDirectory(t)
	var record damageRecord
	e, err := pebble.Open(dir, record.asMember())
	require.NoError(t, err)
	_, err = e.Get([]byte("0 large"))
	require.NoError(t, err)

	enginetest.FlipBit(t, table, 1<<19)
	_, err = e.Get([]byte("0 large"))
	require.NoError(t, err, "the block is in the cache")

	record.ReportDamageIn(dir, engine.ErrCorrupt) // as the scrub does
	_, err = e.Get([]byte("0 large"))
	require.ErrorIs(t, err, engine.ErrCorrupt)
	require.NoError(t, e.Close())
}

func TestTableThatIsCutWhileInUse(t *testing.T) {
	dir, table := newFilledDirectory(t)
	var record damageRecord
	e, err := pebble.Open(dir, record.asMember())
	require.NoError(t, err)
	_, err = e.Get([]byte("00000"))
	require.NoError(t, err)

	require.NoError(t, os.Truncate(table, 100))
	_, err = e.Get([]byte("00299"))
	require.ErrorIs(t, err, engine.ErrCorrupt)
	require.True(t, record.HasDamageIn(dir))
	require.NoError(t, e.Close())
}

// TestDamagedTableInL0: L0 can never be compacted. The first run stops, and the next one goes on.
func TestDamagedTableInL0(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	dir, table := newFilledDirectory(t)
	enginetest.FlipBit(t, table, 1<<19)
	var record damageRecord
	o := record.asMember()
	o.Free = func() (int64, error) { return 100 << 20, nil } // L0 has its lower limit

	// Each flush adds a run to L0, and deletes a key of the damaged table.
	flushOften := func(e engine.Engine) (err error) {
		for i := 0; i < 150 && err == nil; i++ {
			var b engine.Batch
			b.Delete([]byte("0 large"))
			if err = e.Commit(&b); err == nil {
				err = e.Flush()
			}
		}
		return err
	}

	e, err := pebble.Open(dir, o)
	require.NoError(t, err)
	require.ErrorIs(t, flushOften(e), engine.ErrCorrupt)
	require.Error(t, e.Close())

	// The stuck engine still holds the lock of its directory.
	again := t.TempDir()
	require.NoError(t, os.CopyFS(again, os.DirFS(dir)))
	e, err = pebble.Open(again, o)
	require.NoError(t, err)
	require.NoError(t, flushOften(e))
	require.NoError(t, e.Close())
}
