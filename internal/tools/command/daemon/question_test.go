package daemon

import (
	"context"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

func TestCopyQuestionIsAskedOnce(t *testing.T) {
	var shown strings.Builder
	q := newCopyQuestion(strings.NewReader(" Yes\n"), &shown)
	require.NoError(t, q.confirm(t.Context(), "no lock"))
	require.NoError(t, q.confirm(t.Context(), "no lock"))
	require.Equal(t, 1, strings.Count(shown.String(), "no lock"))
}

func TestDeclinedCopyEndsTheProgram(t *testing.T) {
	for _, answer := range []string{"", "\n", "no\n"} {
		v := invoke(t, "dolmen", "--standby-of=127.0.0.1:7")
		v.question = newCopyQuestion(strings.NewReader(answer), &strings.Builder{})
		v.open = func(ctx context.Context, cfg *config.Config, _ *zap.Logger) (runningMember, error) {
			ended, cancel := context.WithCancel(ctx)
			cancel()
			require.ErrorIs(t, cfg.Standby.ConfirmOpen(ended, "no lock"), context.Canceled)
			return newFakeMember(), nil
		}
		require.Equal(t, command.Outcome{Status: command.StatusFailed}, v.run())
		require.Contains(t, v.errs.String(), "Nothing was copied")
	}
}
