package console

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/telemetry"
)

// TestRangesOfRequests: Load names the keys of a request like the other pages, although members
// replace unprintable characters for terminals.
func TestRangesOfRequests(t *testing.T) {
	for keys, want := range map[[2]string]string{
		{"\x00", "\x00"}:    "all keys",
		{"/a", "\x00"}:      "/a to the last key",
		{"/a/b\x00", "/a0"}: `"/a/b\x00" to /a0`,
		{"/a/", "/a0"}:      "/a/*",
		{"\xff", ""}:        `"\xff"`, {"", ""}: "-",
	} {
		now := time.Now()
		top := telemetry.NewTopTable(now)
		top.Add(now, telemetry.TopRequest{Key: []byte(keys[0]), End: []byte(keys[1])})
		require.Equal(t, want, newReader(nil, nil, english).describeRequests(top.Report(now).Slowest)[0].Name)
	}
}
