package telemetry

import (
	"bytes"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
)

func TestOnWait(t *testing.T) {
	var out bytes.Buffer
	log, err := NewLogger(LogOptions{Level: "warn", Outputs: []string{"stderr"}, Stderr: &out})
	require.NoError(t, err)
	var reported []string
	lg := log.WithOptions(OnWait(func(what string) { reported = append(reported, what) })).With(zap.Int("a", 1))

	lg.Info("hidden", WaitsFor("a disk"))
	lg.Warn("shown", WaitsFor("a quorum"))
	lg.Warn("no wait", zap.String("for", "nothing"))
	require.Equal(t, []string{"a disk", "a quorum"}, reported)
	require.Contains(t, out.String(), "shown")
	require.NotContains(t, out.String(), "hidden")
	require.NotContains(t, out.String(), "quorum")
}
