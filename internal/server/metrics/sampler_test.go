package metrics

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/protocol"
)

// TestSampler: a sample has the requests of its own interval, of all kinds, and is kept for an
// hour.
func TestSampler(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		durations := prometheus.NewHistogramVec(
			prometheus.HistogramOpts{Name: "durations", Buckets: []float64{1, 2, 4}}, []string{"kind"})
		observe := func(kind string, n int, seconds float64) {
			for range n {
				durations.WithLabelValues(kind).Observe(seconds)
			}
		}
		pass := func(d time.Duration) {
			<-time.After(d)
			synctest.Wait()
		}
		var s Sampler
		ctx, cancel := context.WithCancel(t.Context())
		ended := make(chan error)
		go func() { ended <- s.Run(ctx, durations, func() int64 { return 7 }) }()
		synctest.Wait()
		begun := time.Now().Unix()

		observe("read", 98, 0.5)
		observe("write", 2, 3)
		pass(protocol.SampleInterval)
		observe("write", 10, 100)
		pass(2 * protocol.SampleInterval)
		require.Equal(t, []protocol.Sample{
			{Time: begun + 10, Requests: 10, Latency: 3, Bytes: 7},
			{Time: begun + 20, Requests: 1, Latency: 4, Bytes: 7},
			{Time: begun + 30, Bytes: 7},
		}, s.Samples())

		pass(protocol.SampleAge)
		require.Len(t, s.Samples(), int(protocol.SampleAge/protocol.SampleInterval))
		require.Equal(t, begun+40, s.Samples()[0].Time)
		s.add(protocol.Sample{Time: begun + 50}) // the clock was set back
		require.Len(t, s.Samples(), 2)

		cancel()
		require.NoError(t, <-ended)
	})
}
