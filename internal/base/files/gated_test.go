package files

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestGated(t *testing.T) {
	namedOnly := struct{ System }{Unsynced()}
	for name, inner := range map[string]System{"unnamed files": Unsynced(), "only named files": namedOnly} {
		t.Run(name, func(t *testing.T) {
			var refusal error
			gated, path := Gated(inner, func() error { return refusal }), filepath.Join(t.TempDir(), "file")
			require.NoError(t, WriteJSON(gated, path, 1))
			f, err := gated.OpenFile(path, os.O_WRONLY, 0)
			require.NoError(t, err)
			defer f.Close()
			published, err := NewPendingFile(gated, path+".new")
			require.NoError(t, err)
			defer published.Close()
			require.NoError(t, published.Publish(path+".other"))

			refusal = errors.New("the gate is closed")
			require.ErrorIs(t, WriteJSON(gated, path, 2), refusal)
			_, err = f.Write([]byte("3"))
			require.ErrorIs(t, err, refusal)
			_, err = f.WriteAt([]byte("4"), 0)
			require.ErrorIs(t, err, refusal)
			_, err = published.Write([]byte("5"))
			require.ErrorIs(t, err, refusal)

			stored, err := ReadJSON[int](gated, path)
			require.NoError(t, err)
			require.Equal(t, 1, stored)
		})
	}
}
