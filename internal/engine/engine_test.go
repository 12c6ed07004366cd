package engine

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

func TestBatch(t *testing.T) {
	var b Batch
	b.Put([]byte("k"), []byte("value"))
	b.Delete([]byte("k"))
	require.Equal(t, []Op{
		{OpPut, []byte("k"), []byte("value")},
		{OpDelete, []byte("k"), nil},
	}, b.Ops())
	require.Equal(t, 2, b.Len())
	require.Equal(t, 7+2*opOverhead, b.ByteSize())
}

func TestBatchReset(t *testing.T) {
	var b Batch
	for range maxKeptOps {
		b.Delete([]byte("k"))
	}
	ops := b.Ops()
	b.Reset()
	require.Zero(t, b.Len())
	require.Zero(t, b.ByteSize())
	require.Equal(t, Op{}, ops[0], "the bytes of the batch before are let go")
	for range 4 * maxKeptOps {
		b.Delete([]byte("k"))
	}
	b.Reset()
	require.Zero(t, cap(b.ops), "a peak is not kept")
}

func TestMoveTo(t *testing.T) {
	var b, into Batch
	for _, key := range []string{"a", "b", "c", "d"} {
		b.Put([]byte(key), []byte("value"))
	}
	into.Delete([]byte("x"))
	b.MoveTo(&into, func(i int, key []byte) bool { return i == 0 || string(key) == "c" })
	keys := func(b *Batch) (all string) {
		for _, op := range b.Ops() {
			all += string(op.Key)
		}
		return all
	}
	require.Equal(t, "bd", keys(&b))
	require.Equal(t, "xac", keys(&into))
	require.Equal(t, 2*(6+opOverhead), b.ByteSize())
	require.Equal(t, 2*(6+opOverhead)+1+opOverhead, into.ByteSize())
}

func TestTables(t *testing.T) {
	revision := append([]byte{0x7f, 255, 255, 255, 255, 255, 255, 255}, "_12345678t"...)
	require.Negative(t, bytes.Compare(revision, RevisionsEnd), "the largest revision is below every table")
	for table := TableMeta; table <= TableAuthRole; table++ {
		lo, hi := TableRange(table)
		for _, key := range []string{"", "\x00", "key", "\xff\xff"} {
			k := TableKey(table, []byte(key))
			require.Equal(t, key, string(k[1:]))
			require.True(t, bytes.Compare(lo, k) <= 0 && bytes.Compare(k, hi) < 0)
		}
		require.LessOrEqual(t, bytes.Compare(RevisionsEnd, lo), 0)
	}
}

func TestDescriptions(t *testing.T) {
	errMissing := errors.New("build it with b")
	all := Descriptions{{Name: "a"}, {Name: "b", BuildTag: "b", Missing: errMissing}, {Name: "c", BuildTag: "d"}}
	require.Equal(t, []string{"a", "b", "c"}, all.Names())
	require.NoError(t, all.CheckAvailable("a"))
	require.ErrorIs(t, all.CheckAvailable("b"), errMissing)
	require.EqualError(t, all.CheckAvailable("b"), "--storage-engine=b: build it with b")
	require.EqualError(t, all.CheckAvailable("bolt"), "--storage-engine=bolt is not an engine; give one of a, b, c")
}

func TestWithAdvice(t *testing.T) {
	for cause, advice := range map[error]string{
		ErrCorrupt:       files.ReplaceAdvice,
		syscall.ENOSPC:   "make room",
		syscall.EDQUOT:   "make room",
		syscall.EIO:      "when the disk works",
		fs.ErrPermission: "chown",
	} {
		err := WithAdvice(fmt.Errorf("flush: %w", &fs.PathError{Op: "write", Path: "a.sst", Err: cause}))
		require.ErrorIs(t, err, cause)
		require.ErrorContains(t, err, "write a.sst")
		require.ErrorContains(t, err, advice)
		again := fmt.Errorf("stop: %w", err)
		require.Equal(t, again, WithAdvice(again), "it says so once")
	}
	other := errors.New("other")
	require.Equal(t, other, WithAdvice(other))
	require.NoError(t, WithAdvice(nil))
}
