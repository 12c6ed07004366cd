package etcdfile

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/bbolt"
)

// churnedFile returns a file with free pages and a tree of three levels, which bbolt has split and
// merged many times. It checks that checkPages reads the same as bbolt after each transaction.
func churnedFile(t testing.TB, pageSize int, hasFreelist bool) []byte {
	path := filepath.Join(t.TempDir(), "db")
	db := must(bbolt.Open(path, 0o600, &bbolt.Options{PageSize: pageSize, NoSync: true, NoFreelistSync: !hasFreelist}))
	defer db.Close()

	rng := rand.New(rand.NewPCG(1, 2))
	for round := range 21 {
		var want, got []string
		require.NoError(t, db.Update(func(tx *bbolt.Tx) error {
			b := must(tx.CreateBucketIfNotExists([]byte("b")))
			for range 200 {
				if key := fmt.Appendf(nil, "%03d%60s", rng.IntN(150), ""); round%4 == 0 {
					require.NoError(t, b.Put(key, make([]byte, rng.IntN(400))))
				} else {
					require.NoError(t, b.Delete(key))
				}
			}
			return b.ForEach(func(k, v []byte) error { want = append(want, string(k), string(v)); return nil })
		}))

		content := must(os.ReadFile(path))
		_, err := checkPages(bytes.NewReader(content), int64(len(content)), pageSize,
			visitor{record: func(k, v []byte) error { got = append(got, string(k), string(v)); return nil }})
		require.NoError(t, err)
		require.Equal(t, want, got)
	}
	return must(os.ReadFile(path))
}

// TestCheckAgreesWithBbolt damages headers, free pages and the keys of branches. bbolt's own check
// must find nothing in a file that checkPages accepts.
func TestCheckAgreesWithBbolt(t *testing.T) {
	const pageSize = 1024
	churnedFile(t, pageSize, false)
	churnedFile(t, 64<<10, true)
	whole, path := churnedFile(t, pageSize, true), filepath.Join(t.TempDir(), "bad")

	offsets := []int{0, flagsOffset, pageSize, pageSize + flagsOffset}
	order := binary.NativeEndian
	for page := metaPages * pageSize; page < len(whole); page += pageSize {
		first := page + pageHeader
		switch order.Uint16(whole[page+flagsOffset:]) {
		case flagFreelist:
			offsets = append(offsets, page+countOffset, first, first+8)
		case flagBranch:
			offsets = append(offsets, page+countOffset)
			for _, element := range []int{first, first + elementSize} {
				offsets = append(offsets, element+int(order.Uint32(whole[element:]))+2)
			}
		}
	}

	var refusals error
	for _, at := range offsets {
		for _, change := range []int{-9, -1, 1} {
			bad := bytes.Clone(whole)
			bad[at] += byte(change)
			if _, err := checkPages(bytes.NewReader(bad), int64(len(bad)), pageSize, visitor{}); err != nil {
				refusals = errors.Join(refusals, err)
				continue
			}

			requireBboltAgrees(t, path, bad, pageSize)
		}
	}
	for _, text := range []string{"neither in use nor free", "referred to twice", "entry 1, key", "record 0, key"} {
		require.ErrorContains(t, refusals, text)
	}
}

func TestPeekAgreesWithScan(t *testing.T) {
	eng := newEngine(t, "memory")
	fill(t, eng, sample(t, 17, 60))
	path := export(t, eng)

	want, got := must(open(t, path).Scan(t.Context(), nil, nil)), must(Peek(t.Context(), path))
	require.Equal(t, []any{want.Index, want.Term, want.Version, want.ClusterVersion, want.MemberList, want.Size},
		[]any{got.Index, got.Term, got.Version, got.ClusterVersion, got.MemberList, got.Size})
	require.Zero(t, got.Revisions)
}

// requireBboltAgrees writes a file that checkPages accepts. bbolt must find no damage in it, and
// must read the same buckets and records.
func requireBboltAgrees(t *testing.T, path string, content []byte, pageSize int) {
	var want, got []string
	_, err := checkPages(bytes.NewReader(content), int64(len(content)), pageSize, visitor{
		bucket: func(name []byte) error { got = append(got, string(name)); return nil },
		record: func(k, v []byte) error { got = append(got, string(k), string(v)); return nil },
	})
	require.NoError(t, errors.Join(err, os.WriteFile(path, content, 0o600)))

	db := must(bbolt.Open(path, 0o600, &bbolt.Options{ReadOnly: true, PageSize: pageSize}))
	defer db.Close()
	require.NoError(t, db.View(func(tx *bbolt.Tx) (all error) {
		for err := range tx.Check() {
			all = errors.Join(all, err)
		}
		return errors.Join(all, tx.ForEach(func(name []byte, b *bbolt.Bucket) error {
			want = append(want, string(name))
			return b.ForEach(func(k, v []byte) error { want = append(want, string(k), string(v)); return nil })
		}))
	}))
	require.Equal(t, want, got)
}

// FuzzPages overwrites bytes near the beginning of a page. checkPages must refuse the file, or
// agree with bbolt.
func FuzzPages(f *testing.F) {
	const pageSize = 1024
	originals := map[bool][]byte{false: churnedFile(f, pageSize, false), true: churnedFile(f, pageSize, true)}
	path := filepath.Join(f.TempDir(), "bad")
	for page := range uint8(8) {
		f.Add(true, page, uint8(pageHeader), []byte{1})
		f.Add(false, page, uint8(overflowOffset), []byte{1})
	}

	f.Fuzz(func(t *testing.T, hasFreelist bool, page, offset uint8, damage []byte) {
		bad := bytes.Clone(originals[hasFreelist])
		copy(bad[(int(page)*pageSize+int(offset))%len(bad):], damage)
		if _, err := checkPages(bytes.NewReader(bad), int64(len(bad)), pageSize, visitor{}); err != nil {
			require.ErrorIs(t, err, ErrDamaged)
			return
		}
		requireBboltAgrees(t, path, bad, pageSize)
	})
}
