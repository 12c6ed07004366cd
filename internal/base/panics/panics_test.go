package panics

import (
	"fmt"
	"io"
	"testing"

	"github.com/stretchr/testify/require"
)

func failingHelper() (err error) {
	defer Catch(&err)
	panic("of a helper")
}

func TestResumeKeepsValueAndStack(t *testing.T) {
	err := failingHelper()
	require.EqualError(t, err, "panic: of a helper")

	defer func() {
		value, stack := Unwrap(recover())
		require.Equal(t, "of a helper", value)
		require.Contains(t, string(stack), "failingHelper")
	}()
	Resume(fmt.Errorf("receive: %w", err))
}

func TestOtherErrorsAndPanics(t *testing.T) {
	require.NotPanics(t, func() { Resume(nil) })
	require.NotPanics(t, func() { Resume(io.EOF) })

	value, stack := Unwrap("of the handler")
	require.Equal(t, "of the handler", value)
	require.Contains(t, string(stack), "TestOtherErrorsAndPanics")
}
