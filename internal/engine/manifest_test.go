package engine_test

import (
	"bytes"
	"errors"
	"testing"
	"testing/iotest"

	"github.com/cockroachdb/pebble/v2/record"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// write returns a manifest with records of these sizes, and where each begins.
func write(t *testing.T, sizes ...int) (content []byte, begin []int64) {
	t.Helper()
	var b bytes.Buffer
	w := record.NewWriter(&b)
	for i, size := range sizes {
		_, err := w.WriteRecord(bytes.Repeat([]byte{byte('a' + i)}, size))
		require.NoError(t, err)
		at, err := w.LastRecordOffset()
		require.NoError(t, err)
		begin = append(begin, at)
	}
	require.NoError(t, w.Close())
	return b.Bytes(), begin
}

func check(t *testing.T, content []byte) engine.ManifestResult {
	t.Helper()
	res, err := engine.FindManifestCorruption(bytes.NewReader(content))
	require.NoError(t, err)
	return res
}

func TestFindCorruption(t *testing.T) {
	content, begin := write(t, 100, 40<<10, 200, 100<<10, 300)
	sound := engine.ManifestResult{CorruptOffset: -1}
	require.Equal(t, sound, check(t, nil))
	require.Equal(t, sound, check(t, content))
	for i, at := range begin {
		flipped := bytes.Clone(content)
		flipped[at+10] ^= 1
		require.Equal(t, engine.ManifestResult{CorruptOffset: at, RecordsAfter: len(begin) - 1 - i}, check(t, flipped),
			"record %d", i)

		lost := bytes.Clone(content)
		clear(lost[at:])
		require.Equal(t, engine.ManifestResult{CorruptOffset: at, StartsWithZeros: true}, check(t, lost),
			"record %d", i)
	}
}

func TestCheckAnswersReadErrors(t *testing.T) {
	broken := errors.New("broken")
	_, err := engine.FindManifestCorruption(iotest.ErrReader(broken))
	require.ErrorIs(t, err, broken)
}
