package enginetest

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// testConcurrent reads and flushes from many goroutines while commits go on. Every batch writes the
// same number under two keys, so a reader that sees two numbers has seen a part of a batch.
func testConcurrent(t *testing.T, h Harness) {
	e := open(t, h.NewDisk())
	commit(t, e, "a=0", "z=0")
	done := make(chan struct{})
	var wg sync.WaitGroup
	errs := make(chan error, 16)
	loop := func(fn func() error) {
		wg.Go(func() {
			for {
				select {
				case <-done:
					return
				default:
				}
				if err := fn(); err != nil {
					errs <- err
					return
				}
			}
		})
	}
	for range 3 {
		loop(func() error { return readPair(e) })
	}
	for range 2 {
		loop(e.Flush)
	}
	loop(func() error { e.Stats(); return nil })
	loop(func() error {
		if _, err := e.GetDurable([]byte("a")); err != nil && !errors.Is(err, engine.ErrNotFound) {
			return err
		}
		return nil
	})
	for i := range 400 {
		v := fmt.Sprint(i)
		commit(t, e, "a="+v, fmt.Sprintf("-b%03d", (i+99)%100), fmt.Sprintf("b%03d=%s", i%100, v), "z="+v)
	}
	close(done)
	wg.Wait()
	close(errs)
	require.NoError(t, <-errs)
	require.Equal(t, []string{"a=399", "b099=399", "z=399"}, scan(t, e, nil, nil, false))
}

func readPair(e engine.Engine) error {
	s, err := e.Snapshot()
	if err != nil {
		return err
	}
	first, err := s.Get([]byte("a"))
	if err != nil {
		return err
	}
	n := 0
	err = s.Scan(nil, nil, true, func(k, v []byte) bool {
		if n++; !bytes.Equal(v, first) {
			err = fmt.Errorf("%s=%s beside a=%s", k, v, first)
		}
		return true
	})
	return errors.Join(err, s.Close())
}

func testCompact(t *testing.T, h Harness) {
	e := open(t, h.NewDisk())
	c, ok := e.(engine.Compactor)
	if !ok {
		t.Skip("this engine does not compact on request")
	}
	require.NoError(t, c.Compact(), "empty")
	value := bytes.Repeat([]byte("v"), 1000)
	for i := range 200 {
		var b engine.Batch
		b.Put(fmt.Appendf(nil, "%04d", i), value)
		b.Put([]byte("\xff\xff"), value)
		require.NoError(t, e.Commit(&b))
	}
	require.NoError(t, e.Flush())
	var b engine.Batch
	for i := range 199 {
		b.Delete(fmt.Appendf(nil, "%04d", i))
	}
	require.NoError(t, e.Commit(&b))
	require.NoError(t, c.Compact())
	require.Len(t, scan(t, e, nil, nil, false), 2)
}

// testRandom compares the engine with the model after every batch.
func testRandom(t *testing.T, h Harness) {
	for seed := range uint64(4) {
		rng := rand.New(rand.NewPCG(seed, 2))
		d := h.NewDisk()
		e := open(t, d)
		hist := &history{large: h.LargeBatch}
		for i := range 60 {
			require.NoError(t, e.Commit(hist.nextBatch(rng)))
			switch rng.IntN(12) {
			case 0:
				require.NoError(t, e.Flush())
			case 1:
				require.NoError(t, e.Close())
				e = open(t, d)
			}
			if i%5 == 0 {
				n, err := hist.checkPrefix(e, len(hist.batches))
				require.NoError(t, err, "seed %d", seed)
				require.Equal(t, len(hist.batches), n)
			}
		}
		require.NoError(t, e.Close())
	}
}

// Benchmark measures an engine: a turn of commits, reads by exact key, and a page of a scan.
func Benchmark(b *testing.B, h Harness) {
	b.Run("Commit256x300B", func(b *testing.B) { benchCommit(b, h, 256) })
	b.Run("Commit1x300B", func(b *testing.B) { benchCommit(b, h, 1) })
	b.Run("Get", func(b *testing.B) { benchGet(b, h) })
	b.Run("Scan500", func(b *testing.B) { benchScan(b, h) })
	b.Run("Stats", func(b *testing.B) {
		e := openFilled(b, h)
		for b.Loop() {
			e.Stats()
		}
	})
}

const (
	benchKeys  = 100_000
	valueBytes = 300
)

func revisionKey(main uint64) []byte {
	k := make([]byte, 17)
	binary.BigEndian.PutUint64(k, main)
	k[8] = '_'
	return k
}

func benchCommit(b *testing.B, h Harness, ops int) {
	e := open(b, h.NewDisk())
	b.SetBytes(int64(ops * valueBytes))
	b.ReportAllocs()
	var batch engine.Batch
	rev := uint64(0)
	for b.Loop() {
		for range ops {
			rev++
			batch.Put(revisionKey(rev), make([]byte, valueBytes))
		}
		batch.Put(counterKey, binary.BigEndian.AppendUint64(nil, rev))
		if err := e.Commit(&batch); err != nil {
			b.Fatal(err)
		}
		batch.Reset()
	}
}

// openFilled returns an engine with benchKeys flushed revisions.
func openFilled(b *testing.B, h Harness) engine.Engine {
	b.Helper()
	e := open(b, h.NewDisk())
	var batch engine.Batch
	for rev := range uint64(benchKeys) {
		batch.Put(revisionKey(rev+1), make([]byte, valueBytes))
		if batch.Len() == 1000 {
			require.NoError(b, e.Commit(&batch))
			batch.Reset()
		}
	}
	require.NoError(b, e.Flush())
	return e
}

func benchGet(b *testing.B, h Harness) {
	e := openFilled(b, h)
	b.ReportAllocs()
	n := uint64(0)
	for b.Loop() {
		// A stride that visits all keys far from one another.
		n = (n + 61_803) % benchKeys
		if _, err := e.Get(revisionKey(n + 1)); err != nil {
			b.Fatal(err)
		}
	}
}

func benchScan(b *testing.B, h Harness) {
	e := openFilled(b, h)
	s, err := e.Snapshot()
	require.NoError(b, err)
	b.ReportAllocs()
	n := uint64(0)
	for b.Loop() {
		n = (n + 61_803) % (benchKeys - 500)
		left := 500
		err := s.Scan(revisionKey(n+1), nil, false, func(_, _ []byte) bool { left--; return left > 0 })
		if err != nil || left > 0 {
			b.Fatal(err, left)
		}
	}
	require.NoError(b, s.Close())
}
