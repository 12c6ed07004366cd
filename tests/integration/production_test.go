package integration

import (
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// checkCommand finds Dolmen's commands in the table of production.md.
var checkCommand = regexp.MustCompile("(?m)^\\|[^|]+\\|[^|`]*`(dolmen [^`]+)`")

// TestProductionPage runs the commands of the checklist against a member with a backup, but without
// TLS or users.
func TestProductionPage(t *testing.T) {
	t.Parallel()
	r := newReader(t, false)
	r.words = append(r.words, "TARGET", r.address(shared+"/prod"))
	r.run("dolmen --name a --data-dir a.etcd --backup-to TARGET\ndolmen ctl put /app/color red && dolmen backup now")

	checks := checkCommand.FindAllStringSubmatch(readText(t, docs+"production.md"), -1)
	require.Greater(t, len(checks), 5)
	for _, check := range checks {
		command := r.address(check[1])
		if strings.HasSuffix(command, " check perf") { // it takes a minute, and needs an idle machine
			command += " --help"
		}
		require.NotEmpty(t, r.runClient(command, strings.HasSuffix(command, " --security")), command)
	}
}
