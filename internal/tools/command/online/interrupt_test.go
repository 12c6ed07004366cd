package online

import (
	"context"
	"net"
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/command/backup"
	"github.com/dolmen-io/dolmen/internal/tools/migration/rolling"
)

// TestInterruptedCommands interrupts commands while they wait for a member that never answers.
func TestInterruptedCommands(t *testing.T) {
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer silent.Close()

	for _, line := range []string{
		"status", "status --security", "backup status", "backup now", "cluster remove a", "cluster replace a",
		"migrate plan",
	} {
		c := commandtest.New(t, "dolmen", append(strings.Fields(line), "--endpoints="+silent.Addr().String())...)
		signals := make(chan os.Signal, 1)
		signals <- syscall.SIGINT
		c.StopSignals = func() <-chan os.Signal { return signals }
		p := &c.Process
		outcome := c.Run(StatusCommand(p), ClusterCommand(p), MigrateCommand(p, nil),
			backup.NewCommand(p, BackupCommands(p)...))
		require.NotEqual(t, command.StatusOK, outcome.Status, line)
		require.Regexp(t, `^Interrupted\. .*Run the same command again.*\.\n$`, c.Out.String()+c.Errs.String(), line)
	}
}

func TestInterruptedMigration(t *testing.T) {
	client, err := rolling.NewClient(&rolling.Plan{Endpoints: []string{servertest.Address(t)}}, "")
	require.NoError(t, err)
	defer client.Close()
	ctx, cancel := context.WithCancel(t.Context())
	cancel()

	f := migrateFlags{Process: &command.Process{}}
	err = f.replaceMembers(ctx, &rolling.Runner{Client: client, Task: &rolling.Task{Command: "again"}})
	require.Equal(t, command.Interruption("Interrupted. Run `again` to continue."), err)
}
