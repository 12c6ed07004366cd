package start

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config"
)

// TestNoNewStoreBesideData: a member whose settings have changed by accident opens its data or
// refuses to start. All other members start as before.
func TestNoNewStoreBesideData(t *testing.T) {
	host, err := os.Hostname()
	require.NoError(t, err)
	const join, file = "--join=127.0.0.1", "--config-file=file"

	for name, tc := range map[string]struct {
		data           string // a directory with a member
		args           []string
		variable, text string // of the environment, and of the file
		opens, refusal string
	}{
		"another host name":    {data: "old.etcd", args: []string{join}, refusal: "--data-dir=old.etcd"},
		"the same host name":   {data: host + ".etcd", args: []string{join}, opens: host + ".etcd"},
		"a first start":        {args: []string{join}, opens: host + ".etcd"},
		"a chosen name":        {data: "a.etcd", args: []string{join, "--name=b"}, opens: "b.etcd"},
		"a chosen directory":   {data: "a.etcd", args: []string{join, "--data-dir=b"}, opens: "b"},
		"no flags, as in etcd": {data: "a.etcd", opens: "default.etcd"},

		"an empty file":           {args: []string{file}, text: "\r\n", refusal: "the configuration file is empty"},
		"an empty file, as ever":  {data: "default.etcd", args: []string{file}, opens: "default.etcd"},
		"only comments":           {args: []string{file}, text: "#name: a\n", opens: "default.etcd"},
		"only comments, and data": {data: "data", args: []string{file}, text: "#name: a\n", refusal: "data-dir: data"},
		"a lost line":             {data: "d", args: []string{file}, text: "name: a", refusal: "data-dir: d"},
		"another member's file":   {data: "b.etcd", args: []string{file}, text: "name: a", opens: "a.etcd"},
		"a file hides a variable": {
			data:     "x/y",
			args:     []string{file},
			variable: "DOLMEN_DATA_DIR=x/y",
			text:     "name: a",
			refusal:  "data-dir: x/y",
		},
		"a file hides a flag": {
			data: "x/y", args: []string{file, "--data-dir=x/y"}, text: "name: a", refusal: "data-dir: x/y",
		},

		"a comment":              {data: "data", variable: "DOLMEN_DATA_DIR=data  # on the SSD", opens: "data"},
		"a comment after quotes": {data: "data", variable: "DOLMEN_DATA_DIR=data# on the SSD", opens: "data"},
		"a comment in the name":  {data: "a.etcd", variable: "ETCD_NAME=a\t#first", refusal: "--data-dir=a.etcd"},
		"a name with a hash":     {variable: "ETCD_NAME=node #1", opens: "node #1.etcd"},
		"a comment in use":       {data: "data # SSD", variable: "DOLMEN_DATA_DIR=data # SSD", opens: "data # SSD"},
		"a parent with a hash":   {data: "disk #2/a", variable: "DOLMEN_DATA_DIR=disk #2/b", opens: "disk #2/b"},
		"no comment":             {variable: "DOLMEN_DATA_DIR=disk#2", opens: "disk#2"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Chdir(t.TempDir())
			require.NoError(t, os.WriteFile("file", []byte(tc.text), 0o600))
			if tc.data != "" {
				require.NoError(t, os.MkdirAll(filepath.Join(tc.data, "member"), 0o700))
				require.NoError(t, os.WriteFile(filepath.Join(tc.data, "member", "FORMAT"), nil, 0o600))
			}

			cfg, _, err := config.Parse(tc.args, []string{tc.variable}, nil)
			require.NoError(t, err)
			cfg.Complete(func() (string, error) { return "", nil })
			err = CheckNoNewStore(cfg, zap.NewNop())

			if tc.refusal != "" {
				require.ErrorIs(t, err, ErrDataElsewhere)
				require.ErrorContains(t, err, tc.refusal)
				return
			}
			require.NoError(t, err)
			require.Equal(t, tc.opens, cfg.DataDir)
		})
	}
}

// TestNoNewStoreInTheImagesVolume: only a chosen directory may begin a second store there.
func TestNoNewStoreInTheImagesVolume(t *testing.T) {
	for name, tc := range map[string]struct {
		data, dir           string // the directory with a member, and the one to open
		isOfImage, isChosen bool   // where dir comes from, if not from the member's name
		isRefused           bool
	}{
		"arguments removed":  {data: "default.etcd", dir: "data", isOfImage: true, isRefused: true},
		"arguments added":    {data: "data", dir: "default.etcd", isRefused: true},
		"another name":       {data: "a.etcd", dir: "b.etcd", isRefused: true},
		"a variable removed": {data: "other", dir: "data", isOfImage: true, isRefused: true},
		"a numbered member":  {data: "data1", dir: "data", isOfImage: true, isRefused: true},
		"the volume itself":  {data: ".", dir: "data", isOfImage: true, isRefused: true},
		"the same directory": {data: "data", dir: "data", isOfImage: true},
		"a chosen directory": {data: "default.etcd", dir: "data", isChosen: true},
		"data put aside":     {data: "data.old", dir: "data", isOfImage: true},
		"outside the volume": {data: "a.etcd", dir: "../b.etcd"},
	} {
		t.Run(name, func(t *testing.T) {
			volume, err := filepath.EvalSymlinks(t.TempDir())
			require.NoError(t, err)
			t.Chdir(volume)
			require.NoError(t, os.MkdirAll(filepath.Join(tc.data, "member"), 0o700))
			require.NoError(t, os.WriteFile(filepath.Join(tc.data, "member", "FORMAT"), nil, 0o600))

			given := config.Default()
			given.Image = config.Image{Volume: volume, SetsDataDir: tc.isOfImage}
			given.DataDir, given.DataDirOmitted = tc.dir, !tc.isOfImage && !tc.isChosen
			if err = checkDefaultDataDir(given); tc.isRefused {
				require.ErrorContains(t, err, "DOLMEN_DATA_DIR="+filepath.Join(volume, tc.data))
			} else {
				require.NoError(t, err)
			}
		})
	}
}

// TestAdviceNamesNoCopy: the directory that the member is known to have used comes before others.
func TestAdviceNamesNoCopy(t *testing.T) {
	volume, err := filepath.EvalSymlinks(t.TempDir())
	require.NoError(t, err)
	t.Chdir(volume)
	for _, dir := range []string{"backup", "data"} {
		require.NoError(t, os.MkdirAll(filepath.Join(dir, "member"), 0o700))
		require.NoError(t, os.WriteFile(filepath.Join(dir, "member", "FORMAT"), nil, 0o600))
	}

	given := config.Default()
	given.Image.Volume, given.IgnoredDataDir = volume, filepath.Join(volume, "data")
	given.DataDir, given.DataDirOmitted = "default.etcd", true
	require.ErrorContains(t, checkDefaultDataDir(given), "="+given.IgnoredDataDir)
}

func TestNoEmptyStoreBesideBitnamiData(t *testing.T) {
	newMember := func() string {
		dir := t.TempDir()
		require.NoError(t, os.MkdirAll(filepath.Join(dir, "member", "snap"), 0o700))
		require.NoError(t, os.WriteFile(filepath.Join(dir, "member", "snap", "db"), nil, 0o600))
		return dir
	}
	bitnami, empty, lg := newMember(), t.TempDir(), zap.NewNop()
	inImage := func(dir string) *config.Config {
		return &config.Config{DataDir: dir, Image: config.Image{Volume: "/var/lib/dolmen"}}
	}

	require.ErrorIs(t, checkBitnamiData(inImage(empty), bitnami, lg), ErrDataElsewhere)
	byDefault := &config.Config{DataDir: empty, DataDirOmitted: true}
	require.ErrorIs(t, checkBitnamiData(byDefault, bitnami, lg), ErrDataElsewhere)
	require.NoError(t, checkBitnamiData(&config.Config{DataDir: empty}, bitnami, lg), "the operator's choice")
	require.NoError(t, checkBitnamiData(inImage(newMember()), bitnami, lg), "it has data of its own")
	require.NoError(t, checkBitnamiData(inImage(bitnami), bitnami, lg))
	require.NoError(t, checkBitnamiData(inImage(empty), t.TempDir(), lg))
}
