package replay

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// recorder is a recorder with what the tests of this package need.
type recorder struct {
	*commandtest.Recorder
	t      testing.TB
	rng    *rand.Rand
	target *commandtest.Memory
}

func newRecorder(t testing.TB, seed uint64) *recorder {
	target := commandtest.NewMemory()
	return &recorder{commandtest.NewRecorder(t, target, seed), t, rand.New(rand.NewPCG(seed, 9)), target}
}

// plan returns what to read for a state, from the nth full snapshot on.
func (r *recorder) plan(full int, until archive.Until) *archive.Plan {
	p := &archive.Plan{Timeline: commandtest.Timeline, Full: r.Fulls[full], Until: until,
		Checks: slices.Clone(r.Checks)}
	for _, s := range r.Segments {
		if s.Index > p.Full.Index {
			p.Segments = append(p.Segments, s)
		}
	}
	return p
}

func (r *recorder) options(p *archive.Plan) Options {
	return Options{Target: r.target, Plan: p, Files: files.OS(), Dir: filepath.Join(r.t.TempDir(), "scratch")}
}

// restore restores a plan and returns the point, the checksum over everything and that of the keys.
func (r *recorder) restore(p *archive.Plan) (point *Point, all, hashKV uint32) {
	o := r.options(p)
	path := filepath.Join(r.t.TempDir(), "point.db")
	point, err := Restore(r.t.Context(), o, path)
	require.NoError(r.t, err)
	require.NoDirExists(r.t, o.Dir)
	contents, sum := readFile(r.t, path)
	require.Equal(r.t, point.Index, contents.Index)
	require.Equal(r.t, point.Term, contents.Term)
	return point, contents.StateHash, sum
}

// readFile returns what a snapshot file holds, and the checksum of its keys.
func readFile(t testing.TB, path string) (*etcdfile.Contents, uint32) {
	file, err := etcdfile.Open(t.Context(), path)
	require.NoError(t, err)
	defer func() { require.NoError(t, file.Close()) }()
	require.NoError(t, file.VerifyTrailer(t.Context(), nil))
	contents, err := file.Scan(t.Context(), nil, nil)
	require.NoError(t, err)
	sum, err := file.HashKV(0)
	require.NoError(t, err)
	return contents, sum.Sum
}

// TestRestoreEveryEntry: what is restored at an entry equals what the member had after it: keys
// with their history, leases, users, roles, members and alarms.
func TestRestoreEveryEntry(t *testing.T) {
	r := newRecorder(t, 1)
	r.Record(150)
	r.Reopen(7)
	r.Apply(`lease_grant:{ID:9 TTL:1}`)
	r.Record(50)
	step := uint64(5)
	if slowtest.IsSweep() {
		step = 1
	}
	for index := r.Fulls[0].Index; index < uint64(len(r.Truths)); index += step {
		full := r.rng.IntN(len(r.Fulls))
		for r.Fulls[full].Index > index {
			full--
		}
		point, all, hashKV := r.restore(r.plan(full, archive.Until{Index: index}))
		want := r.Truths[index]
		require.Equal(t, want.Position, point.Position)
		require.Equal(t, want.HashKV, hashKV, "entry %d", index)
		require.Equal(t, want.Hash, all, "entry %d", index)
	}
}

// TestRestoreEnds: a revision is the state just before the next one, and a time is the last state
// at or before it. Both also where the archive does not know the revisions of some entries.
func TestRestoreEnds(t *testing.T) {
	r := newRecorder(t, 2)
	r.Record(60)
	for range 3 {
		r.Apply(r.RandomRequest())
		r.Apply(`put:{key:"a"}`)
		for i := r.Unarchived - 1; i < uint64(len(r.Entries)); i++ {
			r.Entries[i].Revision = 0 // as after a crash
		}
		r.ArchiveSegment()
		r.Apply(`put:{key:"b"}`)
		r.ArchiveSegment()
	}
	last := r.Now()
	for revision := r.Fulls[0].Revision; revision <= last.Revision; revision++ {
		want := last
		for i := len(r.Truths) - 1; r.Truths[i].Revision > revision; i-- {
			want = r.Truths[i-1]
		}
		p := r.plan(0, archive.Until{Revision: revision})
		end, err := Locate(t.Context(), r.options(p))
		require.NoError(t, err)
		require.Equal(t, want.Position, end.Position, "revision %d", revision)
		point, all, _ := r.restore(p)
		require.Equal(t, want.Position, point.Position)
		require.Equal(t, want.Hash, all)
	}
	for _, want := range r.Truths[len(r.Truths)-15:] {
		byTime := r.plan(0, archive.Until{Time: want.Time.Add(999_000_000)})
		for _, p := range []*archive.Plan{byTime, r.plan(0, archive.Until{Index: want.Index})} {
			end, err := Locate(t.Context(), r.options(p))
			require.NoError(t, err)
			require.Equal(t, want.Position, end.Position, "until %+v", p.Until)
		}
		point, all, _ := r.restore(byTime)
		require.Equal(t, want.Position, point.Position)
		require.Equal(t, want.Hash, all)
	}
	point, all, _ := r.restore(r.plan(0, archive.Until{}))
	require.Equal(t, last.Position, point.Position)
	require.Equal(t, last.Hash, all)
}

func TestEndsAtEstimate(t *testing.T) {
	r := newRecorder(t, 2)
	r.Record(20)
	r.ArchiveSegment()
	first := len(r.Entries)
	for range 7 {
		r.Apply(`put:{key:"a"}`)
	}
	r.Entries[first+2].Revision, r.Entries[first+3].Revision = 0, 0 // as after a crash
	r.ArchiveSegment()

	for i, want := range []bool{false, true, true, true, false, false, false} {
		got, err := Locate(t.Context(), r.options(r.plan(0, archive.Until{Time: r.Entries[first+i].Time})))
		require.NoError(t, err)
		require.Equal(t, want, got.IsEstimate, "entry %d", i)
	}

	got, err := Locate(t.Context(), r.options(r.plan(0, archive.Until{Index: r.Entries[first+2].Index})))
	require.NoError(t, err)
	require.False(t, got.IsEstimate, "an index is exact")
}

// TestVerify: a replay from one full snapshot past the next reproduces its checksum, and equals it.
// One changed entry is found.
func TestVerify(t *testing.T) {
	r := newRecorder(t, 3)
	r.Record(200)
	require.Greater(t, len(r.Fulls), 2)
	o := r.options(r.plan(0, archive.Until{}))
	o.Compare = &r.Fulls[2]
	point, err := Verify(t.Context(), o)
	require.NoError(t, err)
	require.True(t, point.Compared)
	require.Equal(t, len(r.Checks), point.Checksums)

	other := newRecorder(t, 3)
	other.Record(200)
	other.Checks[1].Hash++
	o = other.options(other.plan(0, archive.Until{}))
	_, err = Verify(t.Context(), o)
	require.ErrorIs(t, err, ErrDiffers)
	var difference *DifferenceError
	require.ErrorAs(t, err, &difference)
	require.Equal(t, other.Fulls[0].Position, difference.Equal)
	require.Equal(t, other.Checks[1].Revision, difference.Revision)
	require.ErrorContains(t, err, fmt.Sprintf("up to revision %d nothing differed", other.Fulls[0].Revision))

	// The caller can accept it. The restored state is the same.
	var accepted []*DifferenceError
	o.AcceptDifference = func(d *DifferenceError) { accepted = append(accepted, d) }
	point, err = Verify(t.Context(), o)
	require.NoError(t, err)
	require.Equal(t, []*DifferenceError{difference}, accepted)
	require.Equal(t, other.Now().Position, point.Position)
	require.Equal(t, len(other.Checks)-1, point.Checksums)

	// Where the full snapshot itself differs, another one may be right.
	o.AcceptDifference, o.Plan = nil, other.plan(1, archive.Until{})
	_, err = Verify(t.Context(), o)
	var damaged *ObjectError
	require.ErrorAs(t, err, &damaged)
	require.True(t, damaged.Full)
	require.ErrorIs(t, err, ErrDiffers)

	// That holds also some entries later, if nothing was compared before.
	o.Plan = other.plan(0, archive.Until{})
	o.Plan.Checks = o.Plan.Checks[1:]
	_, err = Verify(t.Context(), o)
	require.ErrorAs(t, err, &damaged)
	require.Equal(t, other.Fulls[0].Name(), damaged.Name)
	require.ErrorIs(t, err, ErrDiffers)
	require.NotContains(t, err.Error(), "nothing differed")

	// Only leases differ.
	r.Apply(`lease_grant:{ID:77 TTL:60}`)
	r.ArchiveFull()
	r.Entries[len(r.Entries)-1].Data = nil
	r.ArchiveSegment()
	o = r.options(r.plan(len(r.Fulls)-2, archive.Until{}))
	o.Compare = &r.Fulls[len(r.Fulls)-1]
	_, err = Verify(t.Context(), o)
	require.ErrorIs(t, err, ErrDiffers)
	require.ErrorContains(t, err, "leases")
	require.NoDirExists(t, o.Dir)
}

// TestDamagedObjects: the error names the object and the last position before it, and nothing is
// left.
func TestDamagedObjects(t *testing.T) {
	r := newRecorder(t, 4)
	r.Record(100)
	p := r.plan(0, archive.Until{})
	require.Greater(t, len(p.Segments), 3)
	whole := r.target.Objects
	for name, before := range map[string]archive.Position{
		p.Full.Name():        {},
		p.Segments[2].Name(): p.Segments[1].Position,
	} {
		for fault, change := range map[string]func([]byte) []byte{
			"missing": nil,
			"cut":     func(b []byte) []byte { return b[:len(b)/2] },
			"empty":   func([]byte) []byte { return []byte{} },
			"altered": func(b []byte) []byte { b[len(b)/2] ^= 1; return b },
			"another": func([]byte) []byte { return append([]byte{}, whole[p.Segments[0].Name()]...) },
		} {
			t.Run(fault, func(t *testing.T) {
				r.target.Objects = map[string][]byte{}
				for other, content := range whole {
					r.target.Objects[other] = append([]byte{}, content...)
				}
				if change == nil {
					delete(r.target.Objects, name)
				} else {
					r.target.Objects[name] = change(r.target.Objects[name])
				}
				o := r.options(p)
				path := filepath.Join(t.TempDir(), "point.db")
				_, err := Restore(t.Context(), o, path)
				var damaged *ObjectError
				require.ErrorAs(t, err, &damaged)
				require.Equal(t, name, damaged.Name)
				require.Equal(t, before, damaged.Before)
				require.Equal(t, name == p.Full.Name(), damaged.Full)
				require.NoFileExists(t, path)
				require.NoDirExists(t, o.Dir)
			})
		}
	}
}

// smallDisk is a volume with little free space.
type smallDisk struct {
	files.System
	free func() int64
}

func (d smallDisk) Space(string) (size, free int64, err error) { return 1 << 40, d.free(), nil }

func TestFullDisk(t *testing.T) {
	r := newRecorder(t, 5)
	r.Record(30)
	for calls := range 5 {
		o := r.options(r.plan(0, archive.Until{}))
		left := calls
		o.Files = smallDisk{o.Files, func() int64 {
			if left--; left < 0 {
				return 1 << 20
			}
			return 1 << 40
		}}
		path := filepath.Join(t.TempDir(), "point.db")
		_, err := Restore(t.Context(), o, path)
		require.ErrorIs(t, err, errNoSpace)
		require.ErrorContains(t, err, "nothing was restored; make room there, or restore to another disk")
		require.NoFileExists(t, path)
		require.NoDirExists(t, o.Dir)
	}
}

// namedFiles is a file system on which every file has a name, as on NFS.
type namedFiles struct{ files.System }

// TestKeepsOtherFiles: a restore does not replace a file that was made meanwhile.
func TestKeepsOtherFiles(t *testing.T) {
	r := newRecorder(t, 6)
	r.Record(20)
	for _, fsys := range []files.System{files.OS(), namedFiles{files.OS()}} {
		o := r.options(r.plan(0, archive.Until{}))
		o.Files = fsys
		path := filepath.Join(t.TempDir(), "point.db")
		o.Progress = func(step string, _, _ int64) {
			if step == "writing" {
				require.NoError(t, os.WriteFile(path, []byte("mine"), 0o600))
			}
		}
		_, err := Restore(t.Context(), o, path)
		require.ErrorIs(t, err, fs.ErrExist)
		text, err := os.ReadFile(path)
		require.NoError(t, err)
		require.Equal(t, "mine", string(text))
		require.NoFileExists(t, path+".tmp")
	}
}

// TestInterrupted: an interrupted restore leaves nothing, and what a killed one has left is removed
// by the next.
func TestInterrupted(t *testing.T) {
	slowtest.Skip(t)
	r := newRecorder(t, 7)
	r.Record(50)
	o := r.options(r.plan(0, archive.Until{}))
	for _, step := range []string{"reading", "restoring", "replaying", "writing"} {
		ctx, cancel := context.WithCancel(t.Context())
		o.Progress = func(name string, done, total int64) {
			if name == step {
				cancel()
			}
		}
		path := filepath.Join(t.TempDir(), "point.db")
		_, err := Restore(ctx, o, path)
		require.ErrorIs(t, err, context.Canceled, step)
		require.NoFileExists(t, path)
		require.NoDirExists(t, o.Dir)
		cancel()
	}
	o.Progress = nil
	require.NoError(t, os.MkdirAll(o.Dir, 0o700))
	require.NoError(t, os.WriteFile(filepath.Join(o.Dir, revisionsDir), []byte("half"), 0o600))
	require.NoError(t, os.WriteFile(filepath.Join(o.Dir, fullFile), []byte("half"), 0o600))
	release, err := lockScratch(o.Files, o.Dir)
	require.NoError(t, err)
	require.NoFileExists(t, filepath.Join(o.Dir, fullFile))
	_, err = Verify(t.Context(), o)
	require.ErrorContains(t, err, "another restore uses "+o.Dir)
	require.NoError(t, release())
	_, err = Verify(t.Context(), o)
	require.NoError(t, err)
}

// failingFiles is a file system with errors for what a restore does after the result has its name.
type failingFiles struct {
	files.System
	syncing, removing error
}

func (f failingFiles) SyncDir(dir string) error { return errors.Join(f.System.SyncDir(dir), f.syncing) }

func (f failingFiles) Remove(name string) error {
	err := f.System.Remove(name)
	if filepath.Base(name) == lockFile {
		err = errors.Join(err, f.removing)
	}
	return err
}

// TestLateErrors: a restore that fails after it has written the result removes it.
func TestLateErrors(t *testing.T) {
	r := newRecorder(t, 8)
	r.Record(20)
	for _, fsys := range []failingFiles{{syncing: syscall.EIO}, {removing: syscall.EIO}} {
		o := r.options(r.plan(0, archive.Until{}))
		fsys.System = o.Files
		o.Files = fsys
		path := filepath.Join(t.TempDir(), "point.db")
		_, err := Restore(t.Context(), o, path)
		require.ErrorIs(t, err, syscall.EIO)
		require.NoFileExists(t, path)
	}
}

// BenchmarkReplay restores an archive of puts of 256 bytes, with a compaction every now and then.
func BenchmarkReplay(b *testing.B) {
	const puts = 1_000_000
	defer machine.SetMinGarbage(512<<20, 512<<20, 0)() // as the commands do
	r := newRecorder(b, 1)
	plan, last := putLoad{puts: puts, keys: 200_000, valueBytes: 256, segmentPuts: 25_000,
		compactEvery: 300_000}.record(r)
	var replaying, cpu time.Duration
	for b.Loop() {
		var begun time.Time
		before := processorTime(b)
		o := Options{Target: r.target, Plan: plan, Files: files.OS(), Dir: filepath.Join(b.TempDir(), "scratch")}
		o.Progress = func(step string, _, _ int64) {
			switch {
			case step == "restoring":
				begun = time.Now()
			case step == "writing" && !begun.IsZero():
				replaying, begun = replaying+time.Since(begun), time.Time{}
			}
		}
		point, err := Restore(b.Context(), o, filepath.Join(b.TempDir(), "point.db"))
		require.NoError(b, err)
		require.Equal(b, last.Revision, point.Revision)
		cpu += processorTime(b) - before
	}
	b.ReportMetric(float64(b.N)*puts/b.Elapsed().Seconds(), "puts/s")
	b.ReportMetric(float64(b.N)*puts/replaying.Seconds(), "replayed-puts/s")
	b.ReportMetric(float64(cpu.Nanoseconds())/float64(b.N)/puts, "cpu-ns/put")
}

// processorTime returns the time that the processors have spent on this process. Unlike the rates,
// it depends little on what else runs.
func processorTime(b *testing.B) time.Duration {
	var used syscall.Rusage
	require.NoError(b, syscall.Getrusage(syscall.RUSAGE_SELF, &used))
	return time.Duration(used.Utime.Nano() + used.Stime.Nano())
}

// putLoad describes an archive of puts of random keys, with compactions.
type putLoad struct{ puts, keys, valueBytes, segmentPuts, compactEvery int }

// record archives the load after a full snapshot of an empty member. It returns the plan for its
// end, and that.
func (l putLoad) record(r *recorder) (*archive.Plan, archive.Position) {
	r.Apply("member add 1")
	r.ArchiveFull()
	plan := r.plan(0, archive.Until{})
	rng := rand.New(rand.NewPCG(1, 2))
	entries := make([]archive.Entry, 0, l.segmentPuts)
	value := make([]byte, l.valueBytes)
	last := r.Now().Position
	for i := range l.puts {
		for j := range value {
			value[j] = 'a' + byte(rng.IntN(16))
		}
		request := &pb.InternalRaftRequest{Header: &pb.RequestHeader{ID: uint64(i + 1)}}
		last.Index++
		if i%l.compactEvery == l.compactEvery-1 {
			request.Compaction = &pb.CompactionRequest{Revision: last.Revision}
		} else {
			request.Put = &pb.PutRequest{Key: fmt.Appendf(nil, "/registry/pods/%08d", rng.IntN(l.keys)), Value: value}
			last.Revision++
		}
		data, err := proto.Marshal(request)
		require.NoError(r.t, err)
		last.Time = last.Time.Add(time.Millisecond)
		entries = append(entries,
			archive.Entry{Index: last.Index, Term: last.Term, Data: data, Revision: last.Revision, Time: last.Time})
		if len(entries) == l.segmentPuts || i == l.puts-1 {
			plan.Segments = append(plan.Segments, r.WriteSegment(entries))
			entries = entries[:0]
		}
	}
	return plan, last
}

// sizeOf returns the size of all files below a directory.
func sizeOf(t *testing.T, dir string) (bytes int64) {
	require.NoError(t, filepath.WalkDir(dir, func(_ string, e fs.DirEntry, err error) error {
		if err != nil || e.IsDir() {
			return err
		}
		info, err := e.Info()
		bytes += info.Size()
		return err
	}))
	return bytes
}

// TestDiskUse: a replay needs disk for the data, and not for everything that was written.
func TestDiskUse(t *testing.T) {
	slowtest.Skip(t)
	load := putLoad{puts: 20_000, keys: 500, valueBytes: 2000, segmentPuts: 500, compactEvery: 1000}
	const live = 1500 * 2000 // the keys, and the history since the last compaction
	r := newRecorder(t, 1)
	plan, last := load.record(r)
	want, hash, _ := r.restore(plan)
	require.Equal(t, last.Revision, want.Revision)

	o := r.options(plan)
	o.removeEvery = growth{revisions: 1000, bytes: 1 << 20}
	o.logBytes = writeBytes
	var most int64
	o.Progress = func(step string, _, _ int64) {
		if step == "replaying" {
			most = max(most, sizeOf(t, o.Dir))
		}
	}
	path := filepath.Join(t.TempDir(), "point.db")
	point, err := Restore(t.Context(), o, path)
	require.NoError(t, err)
	require.Equal(t, want, point)
	contents, _ := readFile(t, path)
	require.Equal(t, hash, contents.StateHash)
	require.Positive(t, most)
	require.Less(t, most, int64(4*live), "of %d bytes that were written", load.puts*load.valueBytes)
}

// TestSmallDisk: a restore for which there is clearly no room ends before it downloads the
// snapshot.
func TestSmallDisk(t *testing.T) {
	r := newRecorder(t, 1)
	r.Record(30)
	o := r.options(r.plan(0, archive.Until{}))
	o.Plan.Full.Size = 10 << 30
	o.Files = smallDisk{o.Files, func() int64 { return 15 << 30 }}
	var steps []string
	o.Progress = func(step string, _, _ int64) { steps = append(steps, step) }
	_, err := Restore(t.Context(), o, filepath.Join(t.TempDir(), "point.db"))
	require.ErrorIs(t, err, errNoSpace)
	require.ErrorContains(t, err, "has 15 GiB free")
	require.Empty(t, steps)
}

// TestDownloadLeavesSpace: a full snapshot that is much larger than its compressed object does not
// take the space that a member on the same volume needs to accept writes.
func TestDownloadLeavesSpace(t *testing.T) {
	const free, memberReserve = 400 << 20, 192 << 20
	r := newRecorder(t, 1)
	full := archive.Full{Timeline: commandtest.Timeline, Position: archive.Position{Index: 9, Term: 1, Revision: 5},
		Member: 1}
	var compressed bytes.Buffer
	require.NoError(t, archive.WriteFull(&compressed, full.Name(), bytes.NewReader(make([]byte, 64<<20))))
	require.NoError(t, r.target.Create(t.Context(), full.Name(), &compressed))
	o := r.options(&archive.Plan{Full: full})
	require.NoError(t, os.Mkdir(o.Dir, files.DirMode))
	o.Files = smallDisk{o.Files, func() int64 { return free - sizeOf(t, o.Dir) }}
	_, _, err := o.openFull(t.Context(), &full)
	require.ErrorIs(t, err, errNoSpace)
	require.Greater(t, free-sizeOf(t, o.Dir)-logFileBytes, int64(memberReserve))
}
