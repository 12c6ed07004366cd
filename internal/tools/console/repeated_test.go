package console

import (
	"context"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
)

// TestSubmitOnce: a form arrives again while its first arrival runs.
func TestSubmitOnce(t *testing.T) {
	for name, c := range map[string]struct {
		firstErr, wantErr error
		want              string
	}{
		"written":             {nil, nil, "first"},
		"failed":              {errOutdatedPreview, errOutdatedPreview, "first"},
		"left before a write": {context.Canceled, nil, "second"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var s submissions
				var next string
				var err error
				second := func() (string, error) { return "second", nil }
				_, _ = s.submitOnce(t.Context(), "a", func() (string, error) {
					go func() { next, err = s.submitOnce(t.Context(), "a", second) }()
					synctest.Wait()
					return "first", c.firstErr
				})
				synctest.Wait()
				require.ErrorIs(t, err, c.wantErr)
				require.Equal(t, c.want, next)

				_, _ = s.submitOnce(t.Context(), "undo", second)
				next, _ = s.submitOnce(t.Context(), "a", func() (string, error) { return "anew", nil })
				require.Equal(t, "anew", next)
			})
		})
	}
}
