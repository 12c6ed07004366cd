package remote

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// TestOutvotedWithoutMetrics: a survey finds an outvoted member also at a URL that is only for gRPC.
func TestOutvotedWithoutMetrics(t *testing.T) {
	member := startFakeMember(t, false)
	client, err := (&Access{Endpoints: []string{member.url}}).Connect()
	require.NoError(t, err)
	defer client.Close()

	for problem, want := range map[string]diagnosis.Number{"another error": 0, protocol.OutvotedError: 1} {
		member.mu.Lock()
		member.problems = []string{problem}
		member.mu.Unlock()

		var answer diagnosis.Answer
		require.NoError(t, readStatus(t.Context(), client.ActiveConnection(), &answer))
		require.Equal(t, want, answer.Metrics.Value("dolmen_backup_outvoted"), problem)
	}
}
