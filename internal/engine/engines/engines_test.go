package engines

import (
	"errors"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine"
)

func TestOpen(t *testing.T) {
	for _, name := range builtNames() {
		path := filepath.Join(t.TempDir(), name)
		require.NoError(t, Opener{}.Check(name))
		eng, err := Opener{}.Open(name, path, nil)
		require.NoError(t, err)
		var b engine.Batch
		b.Put([]byte("k"), []byte("v"))
		require.NoError(t, eng.Commit(&b))
		require.NoError(t, eng.Flush())
		require.NoError(t, eng.Close())
		read, err := OpenReadOnly(name, path, false)
		require.NoError(t, err)
		v, err := read.Get([]byte("k"))
		require.NoError(t, err)
		require.Equal(t, "v", string(v))
		require.NoError(t, read.Close())
		_, err = OpenReadOnly(name, filepath.Join(t.TempDir(), "none"), false)
		require.Error(t, err)
	}
	eng, err := Opener{}.Open("granite", t.TempDir(), nil)
	require.ErrorContains(t, err, "granite")
	require.Nil(t, eng)
	_, err = OpenReadOnly("granite", t.TempDir(), false)
	require.ErrorIs(t, err, ErrUnavailable)
	require.False(t, IsInMemory("granite"))
	require.True(t, IsInMemory("memory"))
}

// TestOpenCopy: what a copy holds is looked at before anything is changed.
func TestOpenCopy(t *testing.T) {
	errOld := errors.New("it is too old")
	for _, name := range builtNames() {
		path := filepath.Join(t.TempDir(), name)
		eng, err := Opener{}.OpenCopy(name, path, func(eng engine.Engine) error {
			require.Nil(t, eng)
			return errOld
		}, nil)
		require.ErrorIs(t, err, errOld)
		require.Nil(t, eng)
		require.NoDirExists(t, path)

		eng, err = Opener{}.OpenCopy(name, path, func(engine.Engine) error { return nil }, nil)
		require.NoError(t, err)
		var b engine.Batch
		b.Put([]byte("k"), []byte("v"))
		require.NoError(t, eng.Commit(&b))
		require.NoError(t, eng.Flush())
		require.NoError(t, eng.Close())
		holds := func(eng engine.Engine) error {
			v, err := eng.Get([]byte("k"))
			require.Equal(t, "v", string(v))
			return err
		}
		eng, err = Opener{}.OpenCopy(name, path, holds, nil)
		require.NoError(t, err)
		require.NoError(t, holds(eng))
		require.NoError(t, eng.Close())
	}
}

func builtNames() []string {
	all := DescribeAll()
	return slices.DeleteFunc(all.Names(), func(name string) bool { return all.CheckAvailable(name) != nil })
}
