package protocol

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/prefix"
)

func TestSummaryOfPrefixes(t *testing.T) {
	t.Parallel()
	page := &PrefixPage{}
	for i := range 1000 {
		page.Prefixes = append(page.Prefixes, PrefixUsage{Prefix: fmt.Sprint(i), Bytes: int64(1000 - i)})
	}
	page.Prefixes[500].Limit = &prefix.Limit{Bytes: 9}
	page.Prefixes[600].GrownBytes, page.Prefixes[700].Shared = 1, true

	kept := page.Summary().Prefixes
	require.Equal(t, page.Prefixes[:summaryRows], kept[:summaryRows])
	require.Equal(t, []PrefixUsage{page.Prefixes[500], page.Prefixes[600], page.Prefixes[700]}, kept[summaryRows:])
}
