package envtest

import (
	"os"
	"os/exec"
	"regexp"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestPage runs the lines of the page in the directory of an operator. dolmen must be on the PATH,
// and KUBEBUILDER_ASSETS must have kube-apiserver.
func TestPage(t *testing.T) {
	page, err := os.ReadFile("../../docs/kubernetes-datastore.md")
	require.NoError(t, err)
	found := regexp.MustCompile("(?s)\n## Try it in envtest\n.*?```sh\n(.*?)```").FindSubmatch(page)
	require.NotNil(t, found)

	cmd := exec.CommandContext(t.Context(), "sh", "-ec", string(found[1]))
	cmd.Dir = "operator"
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s", out)
	require.Regexp(t, `ok\s+\S+/operator\s+\d`, string(out))
}
