package console

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/protocol"
)

// TestCharts: the newest sample is at the right edge, and a line has a gap where no member ran.
func TestCharts(t *testing.T) {
	t.Parallel()
	r := newReader(nil, nil, english)
	charts, minutes := r.drawCharts([]protocol.Sample{
		{Time: 1000, Requests: 1000}, {Time: 1010, Requests: 2500},
		{Time: 1100, Requests: 1500, Latency: 0.00125, Bytes: 4e6},
	})
	require.Equal(t, 2, minutes)
	require.Equal(t, chart{
		Title: "Requests per second", Last: "1,500", Top: "3,000",
		Line: "M 60.0,66.7 90.0,16.7 h0M 360.0,50.0 h0",
		Area: "M 60.0,100 60.0,66.7 90.0,16.7 V100 zM 360.0,100 360.0,50.0 V100 z",
	}, charts[0])
	require.Equal(t, []string{"1.5 ms", "3.8 MiB", "5.0 MiB"}, []string{charts[1].Top, charts[2].Last, charts[2].Top})

	// The clocks of members may differ by more than an hour.
	charts, minutes = r.drawCharts([]protocol.Sample{{Time: 1000, Requests: 9}, {Time: 9000}})
	require.Equal(t, 60, minutes)
	require.Equal(t, "M 360.0,100.0 h0", charts[0].Line)
}
