//go:build machine

package machine

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// testImage loads the image into Docker, and runs it as the manual does.
func (m *machine) testImage(t *testing.T) {
	commands := blockWith(t, "containers.md", "Run a container", "docker run")
	require.Len(t, commands, 4)
	load, run, check, stop := commands[0], commands[1], commands[2], commands[3]
	m.run(t, "systemctl start docker")
	m.run(t, "cd /lab/image", load)
	t.Cleanup(func() { m.try(t, "docker logs --tail 5 dolmen") })

	// Docker's own health checks would take the emulator's time.
	const tool, archive = "docker exec dolmen dolmen ", "file:///var/lib/dolmen/archive"
	require.Contains(t, run, "--memory 1g")
	m.run(t, strings.Replace(run, "--memory 1g", "--memory 256m --no-healthcheck --env DOLMEN_BACKUP_TO="+archive+
		" --env ETCDCTL_DIAL_TIMEOUT=3m --env ETCDCTL_COMMAND_TIMEOUT=3m", 1), repeated(check))
	require.Contains(t, m.run(t, "curl --silent 127.0.0.1:2379/metrics | grep ^dolmen_memory_budget_bytes"),
		fmt.Sprintf(`{part="total"} %g`, float64(128<<20)), "the budget is half of the container's limit")

	// verify and undo need a directory for temporary files.
	m.run(t, tool+"ctl put a kept", repeated(tool+"backup now"), tool+"backup verify "+archive)
	m.run(t, tool+"ctl del a", tool+"ctl compaction 3")
	require.Contains(t, m.run(t, tool+"undo --backup "+archive+" --prefix a --to 2 --yes"), "1 created")

	require.Equal(t, "dolmen\nfalse 0\n",
		m.run(t, stop, "docker inspect --format '{{.State.OOMKilled}} {{.State.ExitCode}}' dolmen"))
}
