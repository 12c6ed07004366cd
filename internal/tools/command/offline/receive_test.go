package offline

import (
	"bytes"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// TestSnapshotReceive: receive accepts the ID that verify prints, and explains usual mistakes.
func TestSnapshotReceive(t *testing.T) {
	file := snapshotFile(t)
	data, err := os.ReadFile(file)
	require.NoError(t, err)
	_, id, _ := strings.Cut(call(t, command.StatusOK, "snapshot", "verify", file).Out.String(), "Point ID:")

	for _, tc := range []struct {
		id, volume string
		input      []byte
		status     int
		want       string
	}{
		{id, ".", data, command.StatusOK, "restore.point=" + strings.TrimSpace(id)},
		{id, ".", nil, command.StatusFailed, "the flag -i"},
		{id, ".", data[:len(data)-1], command.StatusFailed, "the whole, uncompressed file"},
		{id, "missing", data, command.StatusFailed, "run this command in a pod"},
		{"file-00000000.4.1", ".", data, command.StatusFailed, "a different snapshot"},
		{"backup.db", ".", data, command.StatusUsage, "is not the point ID"},
	} {
		c := commandtest.New(t, "dolmen", "snapshot", "receive", tc.id, "--volume", tc.volume)
		cmd := SnapshotCommand(&c.Process, listNoMembers)
		cmd.SetIn(bytes.NewReader(tc.input))
		require.Equal(t, tc.status, c.Run(cmd).Status, c.Errs.String())
		require.Contains(t, c.Out.String()+c.Errs.String(), tc.want)
	}
}
