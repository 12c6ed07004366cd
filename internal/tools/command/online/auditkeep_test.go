package online

import (
	"fmt"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// TestLostAuditKeep: a start without --audit-keep deletes no old file, and status says so.
func TestLostAuditKeep(t *testing.T) {
	const rotated = 15
	dir := t.TempDir()
	for i := range rotated {
		at := time.Now().UTC().AddDate(0, 0, -1-i).Format("2006-01-02T15-04-05.000")
		servertest.WriteFile(t, dir, fmt.Sprintf("audit-%s.log", at), nil)
	}
	flags := []string{"--data-dir=" + t.TempDir(), "--audit-log=" + filepath.Join(dir, "audit.log")}
	first, _ := startMember(t, append(flags, "--audit-keep=365d")...)
	require.NoError(t, first.Close(t.Context()))

	m, client := startMember(t, flags...)
	change(t, client, "k", "v")
	_, out, _ := call(t, m.Endpoints()[0], "status")
	require.Contains(t, out, "keeps its audit log for less time")
	require.NoError(t, m.Close(t.Context()))
	left, err := filepath.Glob(filepath.Join(dir, "audit-*.log"))
	require.NoError(t, err)
	require.Len(t, left, rotated)
}
