package lint

import (
	"io/fs"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestTestedVersions: the manual's table has the versions that the suites pin.
func TestTestedVersions(t *testing.T) {
	repository := os.DirFS("../../..")
	_, table, _ := strings.Cut(readProse(t, repository, "docs/compatibility.md"), "## Tested versions\n")
	table, _, _ = strings.Cut(table, "\n#")

	for file, name := range map[string]string{
		".ci/chart-programs":              `(?:kubernetes-\w+|rclone)=`,
		"tests/go.mod":                    `(?:etcd/server/v3|k8s.io/client-go) v`,
		"tests/envtest/go.mod":            `controller-runtime v`,
		"tests/etcd35/go.mod":             `etcd/server/v3 v`,
		"tests/etcd36/go.mod":             `etcd/server/v3 v`,
		"tests/etcd365/go.mod":            `etcd/server/v3 v`,
		"tests/s3/go.mod":                 `versitygw v`,
		"tests/clients/package.json":      `grpc-js": "`,
		"tests/embedding/outside_test.go": `k8s.io/apiserver@v`,
	} {
		text, err := fs.ReadFile(repository, file)
		require.NoError(t, err)
		pins := regexp.MustCompile(name+`([\d.]+)`).FindAllStringSubmatch(string(text), -1)
		require.NotEmpty(t, pins, file)
		for _, pin := range pins {
			require.Contains(t, table, " "+pin[1], "%s has %s", file, pin[0])
		}
	}
}
