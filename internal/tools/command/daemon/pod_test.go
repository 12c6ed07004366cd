package daemon

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config"
)

// TestPodNotesRemoval: a member in a pod is done only when the volume has the note of its removal.
// The process ends then, and the next one needs the note.
func TestPodNotesRemoval(t *testing.T) {
	cfg := config.Default()
	cfg.DataDir, cfg.Pod.UID = t.TempDir()+"/data", "first"
	removed := newFakeMember()
	open := func(context.Context, *config.Config, *zap.Logger) (runningMember, error) { return removed, nil }
	m, err := followPodRules(open, nil)(t.Context(), cfg, zap.NewNop())
	require.NoError(t, err)
	require.NoFileExists(t, cfg.DataDir+".pod")

	close(removed.done)
	<-m.Done()
	require.FileExists(t, cfg.DataDir+".pod")
}
