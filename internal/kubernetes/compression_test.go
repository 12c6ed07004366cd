package kubernetes

import (
	"bytes"
	"compress/flate"
	"encoding/binary"
	"hash/crc32"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

// frame returns a value with an algorithm and a body. tests/kubernetes uses the API server's code.
func frame(algorithm byte, body []byte) string {
	head := append([]byte("\x00k8s"), algorithm)
	sum := crc32.Checksum(slices.Concat(head, body), crc32.MakeTable(crc32.Castagnoli))
	return string(slices.Concat(binary.LittleEndian.AppendUint32(head, sum), body))
}

func deflate(t *testing.T, object string, declaredBytes int) string {
	body := bytes.NewBuffer(binary.AppendUvarint(nil, uint64(declaredBytes)))
	w, err := flate.NewWriter(body, flate.BestSpeed)
	require.NoError(t, err)
	_, err = w.Write([]byte(object))
	require.NoError(t, err)
	require.NoError(t, w.Close())
	return frame(1, body.Bytes())
}

func TestCompressedObjects(t *testing.T) {
	ending := stored("n", terminating, "")
	for _, value := range []string{frame(0, []byte(ending)), deflate(t, ending, len(ending))} {
		text, err := Decode([]byte(value))
		require.NoError(t, err)
		require.Equal(t, ending, string(text))
		require.True(t, mayBeMarked([]byte(value)))

		edited, err := editObject([]byte(value), removeField("metadata", "deletionTimestamp"))
		require.NoError(t, err)
		require.Equal(t, "n", readLivingUID(edited))
	}

	damaged := []byte(frame(0, []byte(ending)))
	damaged[5]++
	for _, value := range []string{
		string(damaged), "\x00k8s", frame(2, []byte(ending)), frame(0, []byte(frame(0, []byte(ending)))),
		deflate(t, ending, len(ending)-1), deflate(t, ending, len(ending)+1), deflate(t, ending, 1<<30),
	} {
		require.Nil(t, Identify([]byte(value)))
	}
}

// TestRewindOfOtherFormats: a new claim stays, unless its volume is known to be retained.
func TestRewindOfOtherFormats(t *testing.T) {
	compress := func(object string) string { return deflate(t, object, len(object)) }
	deleting, retained := storedVolume("Delete", "Bound", "c"), storedVolume("Retain", "Bound", "c")
	for name, c := range map[string]struct {
		claim, volume string
		refused       []string
	}{
		"compressed":        {compress(boundClaim), compress(deleting), []string{claimPath}},
		"retained":          {compress(boundClaim), compress(retained), nil},
		"unknown algorithm": {frame(2, []byte(boundClaim)), retained, []string{claimPath}},
		"unknown format":    {"\x01\x02", retained, []string{claimPath}},
	} {
		refused, _ := rewind(t, store{claimPath: c.claim, volumePath: c.volume}, store{volumePath: c.volume})
		require.Equal(t, c.refused, refused, name)
	}
}
