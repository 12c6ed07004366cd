package archive

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math"
	"strings"
	"testing"
	"testing/iotest"
	"time"

	"github.com/klauspost/compress/zstd"
	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

func encode(t testing.TB, r *pb.InternalRaftRequest) []byte {
	b, err := proto.Marshal(r)
	require.NoError(t, err)
	return b
}

func TestScrub(t *testing.T) {
	header := &pb.RequestHeader{ID: 7, Username: "root"}
	put := encode(t, &pb.InternalRaftRequest{
		Header: header,
		Put:    &pb.PutRequest{Key: []byte("k"), Value: []byte("secret")},
	})
	require.Equal(t, put, Scrub(put))
	require.Empty(t, Scrub(encode(t, &pb.InternalRaftRequest{
		Header:       header,
		Authenticate: &pb.InternalAuthenticateRequest{Name: "u", Password: "secret", SimpleToken: "secret"},
	})))
	hashed := encode(t, &pb.InternalRaftRequest{
		Header:      header,
		AuthUserAdd: &pb.AuthUserAddRequest{Name: "u", HashedPassword: "hash"},
	})
	require.Equal(t, hashed, Scrub(hashed))
	for _, r := range []*pb.InternalRaftRequest{
		{Header: header, AuthUserAdd: &pb.AuthUserAddRequest{Name: "u", Password: "secret", HashedPassword: "hash"}},
		{
			Header: header,
			AuthUserChangePassword: &pb.AuthUserChangePasswordRequest{
				Name:           "u",
				Password:       "secret",
				HashedPassword: "hash",
			},
		},
	} {
		scrubbed := Scrub(encode(t, r))
		require.NotContains(t, string(scrubbed), "secret")
		require.Contains(t, string(scrubbed), "hash")
	}
	// the last is an authentication that is cut off
	for _, other := range []string{"", "\xff", "\x08", "\xe2\x3f\x05a"} {
		require.Equal(t, other, string(Scrub([]byte(other))))
	}
}

func TestPointID(t *testing.T) {
	p := PointID{Timeline: "20261220t143000z-9f3a1c02", Index: math.MaxUint64, Bump: 1_000_000_000}
	again, err := ParsePointID(p.String())
	require.NoError(t, err)
	require.Equal(t, p, again)
	for _, bad := range []string{
		"", "latest", p.Timeline, p.Timeline + ".1", p.Timeline + ".0.0", p.Timeline + ".1.-1", p.Timeline + ".01.0",
		p.Timeline + ".1.0.0", "x.1.0",
		p.Timeline + ".18446744073709551616.0", "20261320t143000z-9f3a1c02.1.0", "20261220t143000z-9F3A1C02.1.0",
	} {
		_, err := ParsePointID(bad)
		require.ErrorContains(t, err, "is not a point ID", bad)
	}
}

func TestNames(t *testing.T) {
	timeline := NewTimelineID(time.Date(2026, 12, 20, 14, 30, 0, 0, time.UTC), 0x9f3a1c02)
	require.Equal(t, "20261220t143000z-9f3a1c02", timeline)
	at := time.UnixMilli(1797777000123).UTC()
	p := Position{Index: 0x1a, Term: 2, Revision: 3, Time: at}
	require.Equal(t,
		"lines/20261220t143000z-9f3a1c02/full/000000000000001a-0000000000000002-0000000000000003-0000000000000001-"+
			"000001a293dc06bb-0000000000000009-0000000000000008.db.zst", Full{timeline, p, 1, 9, 8, 100}.Name())
	p.Index = 0x123456789abc
	require.Equal(t,
		"lines/20261220t143000z-9f3a1c02/log/0000123/456/789/0000123456789abc-0000000000000010-0000000000000002-0000000000000003-"+
			"000001a293dc06bb-0000000000000009-0000000000000008.zst",
		Segment{timeline, 0x10, p, 9, 8, 100, noFold}.Name())
	require.Equal(t, "lines/20261220t143000z-9f3a1c02/check/000000000000001a-0000000000000003-0000000000000001-"+
		"0000000000000009-0000000000000008", Check{timeline, 0x1a, 3, 1, 9, 8}.Name())
	require.Equal(t,
		"lines/20261220t143000z-9f3a1c02/end/000000000000001a-0000000000000003-000001a293dc06bb-0000000000000008",
		End{timeline, 0x1a, 3, at, 8}.Name())
	origin := Origin{Timeline: timeline, Cluster: timeline, Raft: 0xabc}
	require.Equal(t, "lines/20261220t143000z-9f3a1c02/origin/20261220t143000z-9f3a1c02.0000000000000abc", origin.Name())
	origin.From = PointID{Timeline: "20261219t143000z-00000001", Index: 26}
	require.Equal(t,
		"lines/20261220t143000z-9f3a1c02/origin/20261220t143000z-9f3a1c02.0000000000000abc.20261219t143000z-00000001.26", origin.Name())
	require.Equal(t, "lines/20261220t143000z-9f3a1c02/label/000001a293dc06bb-70c3bc", Label{timeline, at, "pü"}.Name())
}

func FuzzName(f *testing.F) {
	timeline := NewTimelineID(time.Unix(1, 0), 5)
	p := Position{Index: 9, Term: 2, Revision: math.MaxInt64, Time: time.UnixMilli(maxTime)}
	f.Add(Full{timeline, p, 1, 9, 8, 0}.Name())
	f.Add(Segment{timeline, 3, p, 9, 8, 0, noFold}.Name())
	f.Add(Check{timeline, 9, 3, 1, 9, 8}.Name())
	f.Add(End{timeline, 9, 3, p.Time, 8}.Name())
	f.Add(ClockNote{timeline, 9, p.Time, p.Time, p.Time, 8}.Name())
	f.Add(Origin{Timeline: timeline, Cluster: timeline, Raft: 1}.Name())
	f.Add(Origin{Timeline: timeline, Cluster: timeline, From: PointID{Timeline: timeline, Index: 1}}.Name())
	f.Add(Origin{Timeline: timeline, Cluster: timeline, From: PointID{Timeline: timeline, Index: 1},
		IsRestored: true}.Name())
	f.Add("lines/" + timeline + "/check/" + strings.Repeat("f", 84))
	f.Add(strings.Replace(Segment{timeline, 3, p, 9, 8, 0, noFold}.Name(), "/000/", "/001/", 1))
	f.Fuzz(func(t *testing.T, name string) {
		c := &Catalog{}
		c.add(Object{Name: name})
		for _, l := range c.Timelines {
			var again []string
			for _, full := range l.Fulls {
				again = append(again, full.Name())
			}
			for _, s := range l.Segments {
				again = append(again, s.Name())
			}
			for _, n := range l.Clocks {
				again = append(again, n.Name())
			}
			for _, check := range l.Checks {
				again = append(again, check.Name())
			}
			for _, end := range l.Ends {
				again = append(again, end.Name())
			}
			if l.Origin != nil {
				again = append(again, l.Origin.Name())
			}
			require.Equal(t, []string{name}, again)
			for _, r := range l.Ranges() {
				require.Equal(t, r.From, r.To)
			}
		}
	})
}

func exampleSegment() (SegmentHeader, []Entry) {
	h := SegmentHeader{
		Timeline:    NewTimelineID(time.Unix(1, 0), 5),
		Cluster:     math.MaxUint64,
		Member:      3,
		Program:     "1.2.3",
		First:       5,
		Last:        8,
		MinTTL:      2,
		MaxLearners: 1,
	}
	at := time.UnixMilli(1797777000123).UTC()
	return h, []Entry{
		{Index: 5, Term: 1, Data: []byte("put"), Revision: 10, Time: at},
		{Index: 6, Term: 2, Data: []byte{}, Revision: 10, Time: at},
		{Index: 7, Term: 2, Data: bytes.Repeat([]byte("large"), maxDirectRead), Time: at},
		{
			Index:    8,
			Term:     2,
			Type:     raftpb.EntryConfChange,
			Data:     []byte("change"),
			Revision: 11,
			Time:     at.Add(time.Millisecond),
		},
	}
}

// TestStoredSegment: one writer makes segments with compression and without, which any program for
// zstd reads.
func TestStoredSegment(t *testing.T) {
	var w SegmentWriter
	for _, stored := range []bool{false, true, true, false} {
		h, entries := exampleSegment()
		var written bytes.Buffer
		w.Stored = stored
		require.NoError(t, w.Write(&written, h, AppendRecords(nil, entries)))
		require.Equal(t, stored, written.Len() > 5*maxDirectRead)
		var read []Entry
		require.NoError(t, ReadSegment(&written, func(_ *SegmentHeader, e *Entry) error {
			read = append(read, *e)
			return nil
		}))
		require.Equal(t, entries, read)
		require.Error(t, w.Write(fullDisk{}, h, AppendRecords(nil, entries)))
	}
}

func TestSegment(t *testing.T) {
	h, entries := exampleSegment()
	var written bytes.Buffer
	require.NoError(t, (&SegmentWriter{}).Write(&written, h, AppendRecords(nil, entries)))
	h.Format = SegmentFormat
	var read []Entry
	require.NoError(t, ReadSegment(bytes.NewReader(written.Bytes()), func(header *SegmentHeader, e *Entry) error {
		require.Equal(t, h, *header)
		read = append(read, *e)
		return nil
	}))
	require.Equal(t, entries, read)

	stop := errors.New("stop")
	require.Equal(t, stop,
		ReadSegment(bytes.NewReader(written.Bytes()), func(*SegmentHeader, *Entry) error { return stop }))
	ignore := func(*SegmentHeader, *Entry) error { return nil }
	require.Equal(t, stop,
		ReadSegment(io.MultiReader(bytes.NewReader(written.Bytes()[:20]), iotest.ErrReader(stop)), ignore))
	require.Error(t, (&SegmentWriter{}).Write(fullDisk{}, h, AppendRecords(nil, entries)))
}

// fullDisk is a full disk.
type fullDisk struct{}

func (fullDisk) Write([]byte) (int, error) { return 0, errors.New("full") }

func TestDamage(t *testing.T) {
	slowtest.Skip(t)
	h, entries := exampleSegment()
	entries[2].Data = []byte("small")
	var segment, stored, full bytes.Buffer
	require.NoError(t, (&SegmentWriter{}).Write(&segment, h, AppendRecords(nil, entries)))
	require.NoError(t, (&SegmentWriter{Stored: true}).Write(&stored, h, AppendRecords(nil, entries)))
	readSegment := func(r io.Reader, w io.Writer) error {
		return ReadSegment(r, func(h *SegmentHeader, e *Entry) error { _, err := fmt.Fprintln(w, *h, *e); return err })
	}
	require.NoError(t, WriteFull(&full, "full", strings.NewReader("a snapshot with its checksum")))
	readFull := func(r io.Reader, w io.Writer) error { _, err := ReadFull(r, "full", w); return err }
	for name, object := range map[string]struct {
		content []byte
		read    func(io.Reader, io.Writer) error
	}{
		"segment":        {segment.Bytes(), readSegment},
		"stored segment": {stored.Bytes(), readSegment},
		"full":           {full.Bytes(), readFull},
	} {
		t.Run(name, func(t *testing.T) {
			read := func(r io.Reader) (string, error) {
				var out strings.Builder
				err := object.read(r, &out)
				return out.String(), err
			}
			whole, err := read(bytes.NewReader(object.content))
			require.NoError(t, err)
			_, err = read(io.MultiReader(bytes.NewReader(object.content), strings.NewReader("more")))
			require.ErrorIs(t, err, ErrDamaged)
			for i := range object.content {
				_, err := read(bytes.NewReader(object.content[:i]))
				require.ErrorIs(t, err, ErrDamaged, "cut at %d", i)
				for bit := range 8 {
					damaged := bytes.Clone(object.content)
					damaged[i] ^= 1 << bit
					if out, err := read(bytes.NewReader(damaged)); err == nil { // zstd has bits that change nothing
						require.Equal(t, whole, out, "changed at %d", i)
					} else {
						require.ErrorIs(t, err, ErrDamaged, "changed at %d", i)
					}
				}
			}
		})
	}
}

func TestFull(t *testing.T) {
	db := bytes.Repeat([]byte("page"), 3<<20)
	var packed, unpacked bytes.Buffer
	require.NoError(t, WriteFull(&packed, "a", bytes.NewReader(db)))
	// early versions have no name there
	for _, object := range [][]byte{packed.Bytes(), packed.Bytes()[len("magicsize")-1+len("a"):]} {
		unpacked.Reset()
		isNamed, err := ReadFull(bytes.NewReader(object), "a", &unpacked)
		require.NoError(t, err)
		require.Equal(t, len(object) == packed.Len(), isNamed)
		require.True(t, bytes.Equal(db, unpacked.Bytes()))
		unpacked.Reset()
		require.NoError(t, decompress(bytes.NewReader(object), &unpacked), "early versions read it")
		require.True(t, bytes.Equal(db, unpacked.Bytes()))
	}
	for _, name := range []string{"b", "", "ab"} {
		_, err := ReadFull(bytes.NewReader(packed.Bytes()), name, io.Discard)
		require.ErrorIs(t, err, ErrDamaged)
		_, err = CheckFull(bytes.NewReader(packed.Bytes()), name)
		require.ErrorIs(t, err, ErrDamaged)
	}

	failed := errors.New("failed")
	require.Equal(t, failed, WriteFull(io.Discard, "a", iotest.ErrReader(failed)))
	require.Error(t, WriteFull(fullDisk{}, "a", bytes.NewReader(db)))
	_, err := ReadFull(iotest.ErrReader(failed), "a", io.Discard)
	require.Equal(t, failed, err)
	_, err = ReadFull(&packed, "a", fullDisk{})
	require.EqualError(t, err, "full")
}

// rawSegment compresses what a segment consists of.
func rawSegment(t testing.TB, records ...string) []byte {
	var b bytes.Buffer
	z, err := zstd.NewWriter(&b)
	require.NoError(t, err)
	_, err = io.WriteString(z, segmentMagic)
	require.NoError(t, err)
	for _, record := range records {
		sealed := append(make([]byte, prefixBytes), record...)
		sealRecord(sealed)
		_, err = z.Write(sealed)
		require.NoError(t, err)
	}
	require.NoError(t, z.Close())
	return b.Bytes()
}

func TestForeignSegments(t *testing.T) {
	ignore := func(*SegmentHeader, *Entry) error { return nil }
	e := string(AppendRecord(nil, &Entry{Index: 5, Time: time.Unix(1, 0)})[prefixBytes:])
	require.NoError(t, ReadSegment(bytes.NewReader(rawSegment(t, `{"format":1,"first":5,"last":5,"later":true}`, e)),
		ignore))
	require.EqualError(t,
		ReadSegment(bytes.NewReader(rawSegment(t, `{"format":2,"program":"9.0.0","first":5,"last":5}`, "?")), ignore),
		"the segment has format 2, and this program reads formats up to 1; use version 9.0.0")
	for _, records := range [][]string{
		{}, {"{"}, {"{}"}, {`{"format":1,"first":6,"last":5}`, e}, {`{"format":1,"first":5,"last":5}`},
		{`{"format":1,"first":5,"last":5}`, "short"},
		{`{"format":1,"first":4,"last":5}`, e}, {`{"format":1,"first":5,"last":5}`, e, e},
		{`{"format":1,"first":5,"last":6}`, e, e},
	} {
		require.ErrorIs(t, ReadSegment(bytes.NewReader(rawSegment(t, records...)), ignore), ErrDamaged, records)
	}
}

func FuzzSegment(f *testing.F) {
	h, entries := exampleSegment()
	entries[2].Data = []byte("small")
	var plain bytes.Buffer
	require.NoError(f, (&SegmentWriter{}).Write(&plain, h, AppendRecords(nil, entries)))
	f.Add(plain.Bytes(), false)
	f.Add([]byte(`{"format":1,"first":5,"last":5}`), true)
	f.Add(binary.LittleEndian.AppendUint32(nil, math.MaxUint32), true)
	f.Fuzz(func(t *testing.T, content []byte, pack bool) {
		if pack {
			content = rawSegment(t, string(content), string(AppendRecord(nil, &entries[0])[prefixBytes:]))
		}
		next := uint64(0)
		err := ReadSegment(bytes.NewReader(content), func(h *SegmentHeader, e *Entry) error {
			require.True(t, next == 0 && e.Index == h.First || e.Index == next)
			require.LessOrEqual(t, e.Index, h.Last)
			next = e.Index + 1
			return nil
		})
		if err != nil && !errors.Is(err, ErrDamaged) {
			require.ErrorContains(t, err, "this program reads formats up to")
		}
	})
}

func BenchmarkReadSegment(b *testing.B) {
	h, entries := exampleSegment()
	entries = entries[:1]
	entries[0].Data = encode(b, &pb.InternalRaftRequest{
		Put: &pb.PutRequest{Key: []byte("key"), Value: make([]byte, 256)},
	})
	for len(entries) < 10_000 {
		e := entries[0]
		e.Index += uint64(len(entries))
		entries = append(entries, e)
	}
	h.Last = entries[len(entries)-1].Index
	var written bytes.Buffer
	require.NoError(b, (&SegmentWriter{}).Write(&written, h, AppendRecords(nil, entries)))
	b.ReportAllocs()
	for b.Loop() {
		require.NoError(b, ReadSegment(bytes.NewReader(written.Bytes()), func(*SegmentHeader, *Entry) error {
			return nil
		}))
	}
	b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N*len(entries)), "ns/entry")
}

// TestRecordBytes: the bytes of a record are those that earlier versions have stored.
func TestRecordBytes(t *testing.T) {
	e := Entry{
		Index:    1,
		Term:     2,
		Revision: 3,
		Time:     time.UnixMilli(4).UTC(),
		Type:     raftpb.EntryConfChange,
		Data:     []byte("data"),
	}
	record := AppendRecord([]byte("before"), &e)[len("before"):]
	require.Equal(t, "250000002b4ba97f01000000000000000200000000000000030000000000000004000000000000000164617461",
		fmt.Sprintf("%x", record))
	again, size := DecodeRecord(append(record, "after"...))
	require.Equal(t, len(record), size)
	require.Equal(t, e, again)
	for i := range record {
		_, size := DecodeRecord(record[:i])
		require.Zero(t, size)
		damaged := bytes.Clone(record)
		damaged[i] ^= 1
		_, size = DecodeRecord(damaged)
		require.Zero(t, size, "byte %d", i)
	}
}
