package state

import (
	"bytes"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// byteCounter sums the bytes of all keys, as a prefix limit does for some.
type byteCounter int64

func (c *byteCounter) Count(_ []byte, change mvcc.Usage, _ int64) { *c += byteCounter(change.Bytes) }

// TestQuotaAfterRestartInCompaction restarts with an index file whose revisions a compaction has
// removed. New writes have taken their room.
func TestQuotaAfterRestartInCompaction(t *testing.T) {
	const quota = 15_000
	eng := struct{ engine.Engine }{openEngine(t)} // an engine.StableScanner would use no index file
	s := open(t, eng)
	puts := slices.Repeat([]string{fmt.Sprintf(`put:{key:"a" value:%q}`, strings.Repeat("x", 1000))}, 10)

	var index bytes.Buffer
	require.NoError(t, mustApply(t, s, puts...).View.KV.WriteIndex(&index))
	mustApply(t, s, `compaction:{revision:11}`)
	_, err := s.RemoveCompacted(100, false)
	require.NoError(t, err)
	mustApply(t, s, puts...)
	before := s.QuotaBytes()

	var indexRevision int64
	s, err = Open(eng, Config{Quota: func() int64 { return quota }, LoadOptions: mvcc.LoadOptions{
		IndexFile: io.NewSectionReader(bytes.NewReader(index.Bytes()), 0, int64(index.Len())),
		IndexRead: func(revision int64) { indexRevision = revision },
	}})
	require.NoError(t, err)
	require.EqualValues(t, 11, indexRevision)
	assert.Equal(t, before, s.QuotaBytes())
	assert.NoError(t, mustApply(t, s, puts[0]).Outcomes[0].Result.Err)

	var counted byteCounter
	s.BeginCount(&counted)
	require.True(t, s.store.ContinueCount(100))
	assert.Less(t, int(counted), quota)

	_, err = s.RemoveCompacted(100, true)
	require.NoError(t, err)
	assert.Equal(t, open(t, eng).QuotaBytes(), s.QuotaBytes())
	assert.EqualValues(t, s.store.StoredBytes(), counted)
}
