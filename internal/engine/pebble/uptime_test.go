package pebble_test

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"math/rand/v2"
	"path"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	library "github.com/cockroachdb/pebble/v2"

	system "github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/pebble"
	"github.com/dolmen-io/dolmen/internal/testkit/crashfs"
	"github.com/dolmen-io/dolmen/internal/testkit/enginetest"
)

// uptimes runs an engine through random work, clean closes and power cuts. The draws follow from
// the seed alone, not from what the engine's goroutines do.
//
// Long keys stand for long uptimes: the manifest has the bounds of each table, so that it grows by
// some KiB with each flush. Many flushes are aimed to end near the end of one of its blocks.
type uptimes struct {
	seed  uint64
	round int
	rng   *rand.Rand
	files *crashfs.FS
	cut   powerCut
	// refuse is a check of the manifest before each opening, or nil.
	refuse func(manifest []byte) error
	trace  []string

	engine *pebble.Engine
	ledger batches
	// durable is the last batch that the engine has said to be durable.
	durable atomic.Int64
	snaps   []heldSnapshot
	// manifest is the file that Pebble has created last.
	manifest atomic.Value
	// edit is how many bytes an edit has besides the key that an aimed flush puts.
	edit int
}

const (
	uptimeRounds = 4
	uptimeSteps  = 120
	// longKey is the size of the longest key.
	longKey = 3000
)

// heldSnapshot is an open snapshot with what it must show.
type heldSnapshot struct {
	engine.Snapshot
	content map[string]string
}

// powerCut records what a power cut before one of the next changes of files leaves.
type powerCut struct {
	sync.Mutex
	armed bool
	// in is how many changes come before the cut. edits says that only syncs of a manifest count
	// that end another of its blocks than the sync before.
	in    int
	edits bool
	block int
	rng   *rand.Rand
	image *crashfs.FS
	// durable is the batch that the image must have.
	durable int
}

func newUptimes(seed uint64, opts crashfs.Options) *uptimes {
	u := &uptimes{seed: seed, files: crashfs.New(opts), edit: 60}
	u.ledger.base = map[string]string{}
	return u
}

func (u *uptimes) note(format string, args ...any) {
	u.trace = append(u.trace, fmt.Sprintf(format, args...))
}

// run returns what went wrong, with the seed, the round and what the harness did last.
func (u *uptimes) run() error {
	for u.round = range uptimeRounds {
		u.rng = rand.New(rand.NewPCG(u.seed, uint64(u.round)))
		u.note("round %d", u.round)
		if err := u.live(); err != nil {
			last := u.trace[max(0, len(u.trace)-30):]
			return fmt.Errorf("seed %d, round %d: %w; the last steps:\n%s", u.seed, u.round, err,
				strings.Join(last, "\n"))
		}
	}
	return nil
}

// live opens the engine, works with it, and ends with a power cut or a clean close.
func (u *uptimes) live() error {
	u.arm()
	clean := u.rng.IntN(4) == 0
	err := u.open()
	if err != nil {
		return err
	}
	steps := u.rng.IntN(uptimeSteps)
	if u.rng.IntN(20) == 0 {
		steps *= 10
	}
	for range steps {
		if u.cut.taken() {
			break
		}
		if err := u.step(); err != nil {
			return errors.Join(err, u.close())
		}
	}
	if !clean {
		u.cut.now(u)
	}
	if err := u.close(); err != nil {
		return err
	}
	u.cut.Lock()
	defer u.cut.Unlock()
	if u.cut.image != nil {
		u.note("power cut; batch %d is durable of %d", u.cut.durable, u.ledger.last())
		u.files = u.cut.image
		u.durable.Store(int64(u.cut.durable))
	}
	return nil
}

// arm plans the power cut of a round. Half of the cuts come when an edit of the manifest that lies
// in two blocks is written and not yet synced.
func (u *uptimes) arm() {
	u.cut.Lock()
	defer u.cut.Unlock()
	u.cut.image, u.cut.armed, u.cut.edits = nil, u.rng.IntN(4) > 0, u.rng.IntN(2) == 0
	u.cut.rng = rand.New(rand.NewPCG(u.rng.Uint64(), 0))
	u.cut.in = u.rng.IntN([]int{40, 2000}[u.rng.IntN(2)]) // the first 40 are of the opening
	if u.cut.edits {
		u.cut.in = u.rng.IntN(5)
	}
}

func (c *powerCut) taken() bool {
	c.Lock()
	defer c.Unlock()
	return c.image != nil
}

// now cuts the power unless that has happened.
func (c *powerCut) now(u *uptimes) {
	c.Lock()
	defer c.Unlock()
	if c.image == nil {
		c.durable = int(u.durable.Load())
		c.image = u.files.Crash(c.rng, []int{0, 50, 85, 100}[c.rng.IntN(4)])
	}
}

// before is called before each change of files, also by Pebble's goroutines.
func (u *uptimes) before(op crashfs.Op, name string) {
	edits := strings.HasPrefix(path.Base(name), "MANIFEST-")
	if edits && op == crashfs.OpCreate {
		u.manifest.Store(name)
	}
	u.cut.Lock()
	crosses := false
	if edits && op == crashfs.OpSync {
		block := u.manifestBytes() / manifestBlock
		crosses, u.cut.block = block > u.cut.block, block
	}
	due := u.cut.armed && u.cut.image == nil && (!u.cut.edits || crosses)
	if due {
		u.cut.in--
	}
	due = due && u.cut.in < 0
	u.cut.Unlock()
	if due {
		u.cut.now(u)
	}
}

func (u *uptimes) volume() volume { return volume{u.files, u.before} }

func (u *uptimes) options() pebble.Options {
	return pebble.Options{FS: u.volume(), Options: engine.Options{MemTables: 3 * memTableBytes, BlockCache: 1 << 20}}
}

const uptimeDir = "engine"

// open opens the engine and checks what it holds.
func (u *uptimes) open() error {
	if err := u.checkManifest(); err != nil {
		return err
	}
	var seen []string
	if u.rng.IntN(3) == 0 {
		var err error
		if seen, err = u.look(); err != nil {
			return fmt.Errorf("open for reading: %w", err)
		}
	}
	e, err := pebble.Open(uptimeDir, u.options())
	if err != nil {
		return fmt.Errorf("open: %w", err)
	}
	u.engine = e
	all, err := enginetest.Contents(e)
	if err == nil && seen != nil && !slices.Equal(seen, all) {
		err = errors.New("the engine opened for reading held something else")
	}
	if err == nil {
		err = u.checkContent(all)
	}
	if err != nil {
		return errors.Join(err, e.Close())
	}
	return nil
}

// look returns what the engine holds when it is opened for reading, nil if it holds nothing. A
// power cut in the first opening leaves no engine.
func (u *uptimes) look() ([]string, error) {
	e, err := pebble.OpenReadOnly(uptimeDir, u.options())
	if errors.Is(err, fs.ErrNotExist) && !errors.Is(err, engine.ErrCorrupt) && u.durable.Load() == 0 {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	all, err := enginetest.Contents(e)
	return all, errors.Join(err, e.Verify(), e.Close())
}

// checkManifest applies u.refuse to the manifest in use.
func (u *uptimes) checkManifest() error {
	if u.refuse == nil || u.round == 0 {
		return nil
	}
	desc, err := library.Peek(uptimeDir, u.volume())
	if err != nil || !desc.Exists {
		return err
	}
	content, err := system.ReadFile(u.files, desc.ManifestFilename)
	if err != nil {
		return err
	}
	return u.refuse(content)
}

// checkContent holds that an engine that was just opened has the effect of the first batches, up to
// the last durable one at least. Those that are missing are forgotten.
func (u *uptimes) checkContent(all []string) error {
	n, err := u.counter(u.engine.Get)
	if err != nil {
		return err
	}
	u.note("opened at batch %d of %d", n, u.ledger.last())
	if atLeast := int(u.durable.Load()); n < atLeast || n > u.ledger.last() {
		return fmt.Errorf("the engine is at batch %d, of %d to %d", n, atLeast, u.ledger.last())
	}
	u.ledger.truncate(n)
	if want := lines(u.ledger.base); !slices.Equal(all, want) {
		return fmt.Errorf("at batch %d the engine has %d keys that are not the %d of the ledger", n,
			len(all), len(want))
	}
	u.durable.Store(int64(n))
	return nil
}

// close checks and closes the snapshots, and closes the engine.
func (u *uptimes) close() error {
	err := u.release(0)
	if err = errors.Join(err, u.engine.Close()); err != nil {
		return fmt.Errorf("close: %w", err)
	}
	u.note("closed")
	u.durable.Store(int64(u.ledger.last()))
	return nil
}

// release checks and closes all snapshots but the newest ones.
func (u *uptimes) release(keep int) error {
	for len(u.snaps) > keep {
		s := u.snaps[0]
		u.snaps = u.snaps[1:]
		var got []string
		err := s.Scan(nil, nil, false, func(k, v []byte) bool {
			got = append(got, string(k)+"="+string(v))
			return true
		})
		if err == nil && !slices.Equal(got, lines(s.content)) {
			err = errors.New("it has changed")
		}
		if err = errors.Join(err, s.Close()); err != nil {
			return fmt.Errorf("snapshot: %w", err)
		}
	}
	return nil
}

var uptimeCounter = engine.TableKey(engine.TableMeta, []byte("n"))

func (u *uptimes) counter(get func([]byte) ([]byte, error)) (int, error) {
	v, err := get(uptimeCounter)
	if errors.Is(err, engine.ErrNotFound) {
		return 0, nil
	}
	if err != nil {
		return 0, fmt.Errorf("read the counter: %w", err)
	}
	return int(binary.BigEndian.Uint64(v)), nil
}

// batches is a ledger of what was committed.
type batches struct {
	// base is the content after the first batches, now that after all. after are those in between.
	base, now map[string]string
	first     int
	after     [][]engine.Op
}

func (b *batches) last() int { return b.first + len(b.after) }

func (b *batches) add(ops []engine.Op) {
	b.after = append(b.after, ops)
	apply(b.now, ops)
}

func apply(content map[string]string, ops []engine.Op) {
	for _, op := range ops {
		if op.Kind == engine.OpDelete {
			delete(content, string(op.Key))
		} else {
			content[string(op.Key)] = string(op.Value)
		}
	}
}

// truncate forgets the batches after the first n, and makes base the content after those.
func (b *batches) truncate(n int) {
	for _, ops := range b.after[:n-b.first] {
		apply(b.base, ops)
	}
	b.first, b.after, b.now = n, nil, maps.Clone(b.base)
}

func lines(content map[string]string) []string {
	var all []string
	for _, k := range slices.Sorted(maps.Keys(content)) {
		all = append(all, k+"="+content[k])
	}
	return all
}

// step does one random thing.
func (u *uptimes) step() error {
	switch p := u.rng.IntN(100); {
	case p < 50:
		return u.aimedFlush()
	case p < 70:
		return u.commit(u.randomBatch())
	case p < 80:
		if err := u.commit(u.randomBatch()); err != nil {
			return err
		}
		return u.flush()
	case p < 85: // becomes a table of its own
		b := u.randomBatch()
		b.Put(revision(0, 0), bytes.Repeat([]byte{byte(u.rng.Uint32())}, memTableBytes/2))
		u.note("large batch")
		return u.commit(b)
	case p < 90:
		n, err := u.counter(u.engine.GetDurable)
		if err != nil {
			return err
		}
		u.note("batch %d is said to be durable", n)
		u.durable.Store(max(u.durable.Load(), int64(n)))
	case p < 97:
		u.note("snapshot")
		s, err := u.engine.Snapshot()
		if err != nil {
			return fmt.Errorf("snapshot: %w", err)
		}
		u.snaps = append(u.snaps, heldSnapshot{s, maps.Clone(u.ledger.now)})
		return u.release(u.rng.IntN(4))
	default:
		u.note("compact")
		if err := u.engine.Compact(); err != nil {
			return fmt.Errorf("compact: %w", err)
		}
	}
	return nil
}

func revision(main, sub uint64) []byte {
	k := append(binary.BigEndian.AppendUint64(nil, main), '_')
	return binary.BigEndian.AppendUint64(k, sub)
}

// commit commits a batch with its number.
func (u *uptimes) commit(b *engine.Batch) error {
	n := u.ledger.last() + 1
	b.Put(uptimeCounter, binary.BigEndian.AppendUint64(nil, uint64(n)))
	// The batch may be durable before Commit returns.
	u.ledger.add(slices.Clone(b.Ops()))
	if err := u.engine.Commit(b); err != nil {
		return fmt.Errorf("commit: %w", err)
	}
	u.note("batch %d of %d bytes", n, b.ByteSize())
	return nil
}

func (u *uptimes) flush() error {
	n := u.ledger.last()
	if err := u.engine.Flush(); err != nil {
		return fmt.Errorf("flush: %w", err)
	}
	u.note("flushed batch %d", n)
	u.durable.Store(max(u.durable.Load(), int64(n)))
	return nil
}

// randomBatch returns a batch that puts revisions and other keys and deletes old ones, so that the
// content stays small.
func (u *uptimes) randomBatch() *engine.Batch {
	b := &engine.Batch{}
	for range u.rng.IntN(4) {
		b.Put(revision(u.rng.Uint64N(50), u.rng.Uint64N(4)), bytes.Repeat([]byte("r"), u.rng.IntN(50)))
	}
	for range u.rng.IntN(3) {
		b.Put(u.key(1+u.rng.IntN(longKey)), nil)
	}
	// The number of keys depends on the power cuts, so no random number is drawn for each.
	revisions := string(revision(u.rng.Uint64N(50), 0))
	others := string(engine.TableKey(engine.TableLease, []byte{byte(u.rng.IntN(256))}))
	for _, k := range slices.Sorted(maps.Keys(u.ledger.now)) {
		if k >= revisions && k < string(engine.RevisionsEnd) || k >= others {
			b.Delete([]byte(k))
		}
	}
	return b
}

// key returns a key of n bytes and two, which is above the counter.
func (u *uptimes) key(n int) []byte {
	return engine.TableKey(engine.TableLease, append([]byte{byte(u.rng.IntN(256))}, bytes.Repeat([]byte("k"), n)...))
}

// aimedFlush flushes one key, of a size with which the next edit of the manifest begins near the
// end of a block. Such an edit begins with a chunk that has little room, or none.
func (u *uptimes) aimedFlush() error {
	size := 1 + u.rng.IntN([]int{100, longKey}[u.rng.IntN(2)])
	tail := chunkHeader - 3 + u.rng.IntN(7)
	begin := u.manifestBytes()
	if left := manifestBlock - begin%manifestBlock - tail - u.edit; left > 0 && left < longKey {
		size = left
	}
	b := &engine.Batch{}
	b.Put(u.key(size), nil)
	if err := u.commit(b); err != nil {
		return err
	}
	if err := u.flush(); err != nil {
		return err
	}
	end := u.manifestBytes()
	u.note("the manifest has %d bytes", end)
	if rest := end - begin - size; rest > 0 && rest < 2*u.edit { // or it got more than this edit
		u.edit = rest
	}
	return nil
}

func (u *uptimes) manifestBytes() int {
	info, err := u.files.Stat(u.manifest.Load().(string))
	if err != nil {
		return 0
	}
	return int(info.Size())
}
