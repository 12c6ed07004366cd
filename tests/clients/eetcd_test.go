//go:build clients

package clients

import (
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// TestEetcd: Erlang's client decodes one message for each DATA frame, and must see all events.
func TestEetcd(t *testing.T) {
	found, err := filepath.Glob("/usr/lib/rabbitmq/lib/*/plugins/eetcd-*")
	require.NoError(t, err)
	if len(found) == 0 {
		t.Skip("needs eetcd from Debian's rabbitmq-server; make deps installs it")
	}

	// Fast writes make events ready together.
	member := harness.Start(t, harness.SubjectKind(), harness.Options{NoFsync: true})
	command := []string{"escript", "eetcd.escript", member.Endpoint()}
	require.Equal(t, []string{"300"}, run(t, clientTimeout, command, "ERL_LIBS="+filepath.Dir(found[0])))
}
