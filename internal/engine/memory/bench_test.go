package memory_test

import (
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"runtime"
	"runtime/metrics"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/memory"
)

// benchValue is the size of a benchmark's values, in bytes.
const benchValue = 256

// randomText is text that packs about as well as what is stored in a cluster: names that come
// again, and numbers that do not.
func randomText(rng *rand.Rand) []byte {
	v := make([]byte, 0, benchValue+32)
	for len(v) < benchValue {
		v = fmt.Appendf(v, `{"name":"pod-%d","uid":"%016x"},`, rng.IntN(1e6), rng.Uint64())
	}
	return v[:benchValue:benchValue]
}

// revision returns the key of a revision, as a member makes it.
func revision(main uint64) []byte {
	k := make([]byte, 17)
	binary.BigEndian.PutUint64(k, main)
	k[8] = '_'
	return k
}

// fill commits revisions from+1 to from+n as a member does, some dozens at a time with what belongs
// to the applied index.
func fill(b *testing.B, e engine.Engine, from, n uint64) {
	b.Helper()
	rng := rand.New(rand.NewPCG(1, 2))
	var batch engine.Batch
	for rev := from + 1; rev <= from+n; rev++ {
		batch.Put(revision(rev), slices.Clone(randomText(rng)))
		if batch.Len() == 64 || rev == from+n {
			batch.Put(engine.TableKey(engine.TableMeta, []byte("applied")), binary.BigEndian.AppendUint64(nil, rev))
			require.NoError(b, e.Commit(&batch))
			batch.Reset()
		}
	}
}

func openDisk(b *testing.B, dir string) *memory.Engine {
	b.Helper()
	e, err := memory.Open(dir, memory.Options{})
	require.NoError(b, err)
	return e
}

// BenchmarkOpen is a start: from one file that holds everything, and with changes behind it.
func BenchmarkOpen(b *testing.B) {
	for _, keys := range []uint64{100_000, 1_000_000} {
		for _, changes := range []uint64{0, 3} {
			b.Run(fmt.Sprintf("keys=%d/changes=%d", keys, changes), func(b *testing.B) {
				dir := b.TempDir()
				e := openDisk(b, dir)
				whole := keys - keys/10*changes
				fill(b, e, 0, whole)
				require.NoError(b, e.Flush())
				for i := range changes {
					fill(b, e, whole+i*keys/10, keys/10)
					require.NoError(b, e.Flush())
				}
				disk := float64(e.Stats().DiskBytes) / float64(keys)
				require.NoError(b, e.Close())
				for b.Loop() {
					require.NoError(b, openDisk(b, dir).Close())
				}
				b.ReportMetric(disk, "disk-B/key")
			})
		}
	}
}

func heapBytes() int64 {
	runtime.GC()
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return int64(m.HeapAlloc)
}

// BenchmarkMemory shows what a revision costs besides the bytes of its key and value: as it was
// committed, after most were removed again, and after a start.
func BenchmarkMemory(b *testing.B) {
	const keys = 200_000
	for b.Loop() {
		dir := b.TempDir()
		before := heapBytes()
		e := openDisk(b, dir)
		report := func(name string, keys int64) {
			require.NoError(b, e.Flush())
			b.ReportMetric(float64(heapBytes()-before)/float64(keys)-17-benchValue, name)
			runtime.KeepAlive(e)
		}
		fill(b, e, 0, keys)
		report("committed-B/key", keys)
		require.NoError(b, e.Close())
		e = nil
		before = heapBytes()
		e = openDisk(b, dir)
		report("opened-B/key", keys)
		var batch engine.Batch
		left := int64(keys)
		rng := rand.New(rand.NewPCG(3, 4))
		for rev := range uint64(keys) {
			if rng.IntN(4) > 0 {
				batch.Delete(revision(rev + 1))
				left--
			}
			if batch.Len() == 1000 {
				require.NoError(b, e.Commit(&batch))
				batch.Reset()
			}
		}
		require.NoError(b, e.Commit(&batch))
		batch = engine.Batch{}
		report("thinned-B/key", left)
		require.NoError(b, e.Close())
	}
	b.ReportMetric(0, "ns/op")
}

// BenchmarkFlush is a flush of one part in a hundred of the keys, appended.
func BenchmarkFlush(b *testing.B) {
	const keys = 500_000
	e := openDisk(b, b.TempDir())
	fill(b, e, 0, keys)
	require.NoError(b, e.Flush())
	at := uint64(keys)
	for b.Loop() {
		b.StopTimer()
		fill(b, e, at, keys/100)
		at += keys / 100
		b.StartTimer()
		require.NoError(b, e.Flush())
	}
	b.StopTimer()
	require.NoError(b, e.Close())
}

// BenchmarkCommitBesideFlush shows how long commits take while everything is written again and
// again, and while nothing is.
func BenchmarkCommitBesideFlush(b *testing.B) {
	for _, flushing := range []bool{false, true} {
		b.Run(fmt.Sprintf("flushing=%v", flushing), func(b *testing.B) {
			e := openDisk(b, b.TempDir())
			fill(b, e, 0, 500_000)
			stop, ended := make(chan struct{}), make(chan struct{})
			go func() {
				defer close(ended)
				for flushing {
					select {
					case <-stop:
						return
					default:
						_ = e.Flush()
					}
				}
			}()
			var times []time.Duration
			rev := uint64(500_000)
			for b.Loop() {
				begun := time.Now()
				fill(b, e, rev, 64)
				times = append(times, time.Since(begun))
				rev += 64
			}
			close(stop)
			<-ended
			slices.Sort(times)
			for _, p := range []int{50, 99} {
				b.ReportMetric(float64(times[len(times)*p/100].Microseconds()), fmt.Sprintf("p%d-us", p))
			}
			require.NoError(b, e.Close())
		})
	}
}

// BenchmarkCollect shows what the collector's work is for a million keys, in seconds of a processor
// a cycle.
func BenchmarkCollect(b *testing.B) {
	e := openDisk(b, b.TempDir())
	fill(b, e, 0, 1_000_000)
	sample := []metrics.Sample{
		{Name: "/cpu/classes/gc/mark/dedicated:cpu-seconds"},
		{Name: "/cpu/classes/gc/mark/idle:cpu-seconds"},
		{Name: "/cpu/classes/gc/mark/assist:cpu-seconds"},
	}
	spent := func() (s float64) {
		metrics.Read(sample)
		for _, m := range sample {
			s += m.Value.Float64()
		}
		return s
	}
	runtime.GC()
	before := spent()
	for b.Loop() {
		runtime.GC()
	}
	b.ReportMetric(1000*(spent()-before)/float64(b.N), "mark-ms/op")
	require.NoError(b, e.Close())
}
