package errs

import (
	"fmt"
	"io"
	"io/fs"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestIsAny(t *testing.T) {
	wrapped := fmt.Errorf("read: %w", io.EOF)
	require.True(t, IsAny(wrapped, fs.ErrClosed, io.EOF))
	require.False(t, IsAny(wrapped, fs.ErrClosed))
	require.False(t, IsAny(nil, io.EOF))
}
