//go:build cgo && linux

package machine_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/machine"
)

func TestTuneMalloc(t *testing.T) {
	glibc, err := filepath.Glob("/lib*/*/libc.so.6")
	require.NoError(t, err)
	if more, err := filepath.Glob("/lib*/libc.so.6"); err == nil {
		glibc = append(glibc, more...)
	}
	require.Equal(t, len(glibc) > 0, machine.TuneMalloc(), "%v, %v", glibc, os.Args)
}
