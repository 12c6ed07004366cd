package storage

import (
	"bytes"
	"context"
	"encoding/xml"
	"errors"
	"io"
	"io/fs"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/iotest"
	"time"

	"filippo.io/age"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

func read(t *testing.T, to archive.Target, name string) string {
	r, err := to.Open(t.Context(), name)
	require.NoError(t, err)
	text, err := io.ReadAll(r)
	require.NoError(t, err)
	require.NoError(t, r.Close())
	return string(text)
}

func list(t *testing.T, to archive.Target, prefix, after string) (names []string) {
	require.NoError(t, to.List(t.Context(), prefix, after, func(o archive.Object) error {
		names = append(names, o.Name)
		return nil
	}))
	return names
}

// checkTarget holds an empty target to the contract of archive.Target.
func checkTarget(t *testing.T, to archive.Target) {
	ctx := t.Context()
	require.Empty(t, list(t, to, "", ""))
	names := []string{"a-b/1", "a/full/1", "a/full/2", "a/log/1.zst", "a0"}
	for i := range names {
		require.NoError(t, to.Create(ctx, names[len(names)-1-i], strings.NewReader(names[len(names)-1-i])))
	}
	require.NoError(t, to.Create(ctx, "a/check", strings.NewReader("")))
	require.Empty(t, read(t, to, "a/check"))
	require.NoError(t, to.Remove(ctx, "a/check"))

	require.ErrorIs(t, to.Create(ctx, "a/full/1", strings.NewReader("other")), archive.ErrExists)
	require.Equal(t, "a/full/1", read(t, to, "a/full/1"))
	_, err := to.Open(ctx, "a/full/3")
	require.ErrorIs(t, err, archive.ErrNotFound)

	require.Equal(t, names, list(t, to, "", ""))
	require.Equal(t, names[1:4], list(t, to, "a/", ""))
	require.Equal(t, names[2:], list(t, to, "", "a/full/1"))
	require.Equal(t, names[2:3], list(t, to, "a/full/", "a/full/1"))
	require.Empty(t, list(t, to, "b", ""))
	stop := errors.New("stop")
	require.ErrorIs(t, to.List(ctx, "", "", func(archive.Object) error { return stop }), stop)

	require.ErrorIs(t, to.Create(ctx, "broken", io.MultiReader(strings.NewReader("half"), iotest.ErrReader(stop))),
		stop)
	ended, cancel := context.WithCancel(ctx)
	cancel()
	require.ErrorIs(t, to.Create(ended, "broken", strings.NewReader("whole")), context.Canceled)
	require.Equal(t, names, list(t, to, "", ""))
	require.NoError(t, to.Remove(ctx, "a/full/1"))
	require.NotContains(t, list(t, to, "", ""), "a/full/1")
}

func TestDirectory(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "back ups")
	for _, address := range []string{dir, "file://" + strings.ReplaceAll(dir, " ", "%20")} {
		to, err := Open(address, Options{})
		require.NoError(t, err)
		require.Equal(t, "file://"+strings.ReplaceAll(dir, " ", "%20"), to.String())
		nothing := func(archive.Object) error { return nil }
		for _, err := range []error{
			to.List(t.Context(), "", "", nothing), to.Create(t.Context(), "a", strings.NewReader("")),
		} {
			require.ErrorIs(t, err, archive.ErrUnavailable)
			require.ErrorContains(t, err, "the directory "+dir+" does not exist; perhaps it is not mounted")
		}
		require.NoDirExists(t, dir)
		require.NoError(t, MakeDir(address))
		require.NoError(t, MakeDir(address), "it exists")
		checkTarget(t, to)
		require.ErrorIs(t, to.Remove(t.Context(), "missing"), archive.ErrNotFound)
		require.ErrorContains(t, to.Create(t.Context(), "../outside", strings.NewReader("")),
			"cannot be the name of an object")
		require.NoError(t, os.RemoveAll(dir))
	}
	require.ErrorContains(t, MakeDir(filepath.Join(dir, "below")), "no such file or directory; mount its disk")
	require.NoError(t, MakeDir("s3://bucket"))

	file := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(file, nil, 0o600))
	to, err := Open(file, Options{})
	require.NoError(t, err)
	require.ErrorContains(t, to.Create(t.Context(), "a", strings.NewReader("")), "is not a directory")
}

// TestAddressForms: the scheme may have capitals, and a directory may be given as a path or as
// either form of its URL.
func TestAddressForms(t *testing.T) {
	t.Setenv("AWS_ACCESS_KEY_ID", "key")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "secret")
	here := t.TempDir()
	t.Chdir(here)
	for address, want := range map[string]string{
		"/mnt/prod": "file:///mnt/prod", "FILE:///mnt/prod": "file:///mnt/prod", "File:/mnt/prod": "file:///mnt/prod",
		"file://localhost/mnt/prod": "file:///mnt/prod",
		"prod":                      "file://" + here + "/prod",
		"file":                      "file://" + here + "/file",
		"S3://bucket/Prod/":         "s3://bucket/Prod",
	} {
		to, err := Open(address, Options{})
		require.NoError(t, err, address)
		require.Equal(t, want, to.String(), address)
	}
}

func TestEncryption(t *testing.T) {
	key, err := age.GenerateX25519Identity()
	require.NoError(t, err)
	other, err := age.GenerateX25519Identity()
	require.NoError(t, err)
	dir, keyFile, otherFile := t.TempDir(), filepath.Join(t.TempDir(), "key"), filepath.Join(t.TempDir(), "other")
	require.NoError(t, os.WriteFile(keyFile, []byte("# a comment\n"+key.String()+"\n"), 0o600))
	require.NoError(t, os.WriteFile(otherFile, []byte(other.String()), 0o600))
	open := func(o Options) archive.Target {
		to, err := Open(dir, o)
		require.NoError(t, err)
		return to
	}
	both := open(Options{Recipients: []string{key.Recipient().String()}, IdentityFile: keyFile})
	checkTarget(t, both)
	require.FileExists(t, filepath.Join(dir, "a0.age"))

	// A member can write without the private key, and cannot read.
	writer := open(Options{Recipients: []string{key.Recipient().String()}})
	require.NoError(t, writer.Create(t.Context(), "x", strings.NewReader("secret")))
	for text, to := range map[string]archive.Target{
		"add --identity with the file": writer,
		"it is encrypted; add":         open(Options{}),
		"not encrypted for any key":    open(Options{IdentityFile: otherFile}),
	} {
		_, err := to.Open(t.Context(), "x")
		require.ErrorContains(t, err, strings.TrimPrefix(text, "it is "))
		require.Contains(t, list(t, to, "", ""), "x")
	}

	// Objects from before encryption was turned on stay readable.
	require.NoError(t, open(Options{}).Create(t.Context(), "y", strings.NewReader("plain")))
	require.Equal(t, "plain", read(t, both, "y"))

	// A full snapshot is recognised when a person has copied it.
	var full bytes.Buffer
	require.NoError(t, archive.WriteFull(&full, "full/a", strings.NewReader("snapshot")))
	require.NoError(t, both.Create(t.Context(), "full/a", &full))
	require.NoError(t, os.Link(filepath.Join(dir, "full/a.age"), filepath.Join(dir, "full/b.age")))
	for name, want := range map[string]error{"full/a": nil, "full/b": archive.ErrDamaged} {
		_, err = archive.CheckFull(strings.NewReader(read(t, both, name)), name)
		require.ErrorIs(t, err, want)
	}

	stored, err := os.ReadFile(filepath.Join(dir, "x.age"))
	require.NoError(t, err)
	require.NotContains(t, string(stored), "secret")
	for i := range stored {
		damaged := append([]byte(nil), stored...)
		damaged[i] ^= 1
		require.NoError(t, os.WriteFile(filepath.Join(dir, "x.age"), damaged, 0o600))
		r, err := both.Open(t.Context(), "x")
		if err == nil {
			_, err = io.ReadAll(r)
			require.ErrorIs(t, err, archive.ErrDamaged, "at %d", i)
		}
		require.Error(t, err, "at %d", i)
	}
}

func TestBadOptions(t *testing.T) {
	t.Setenv("AWS_ACCESS_KEY_ID", "key")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "secret")
	noKey := filepath.Join(t.TempDir(), "key")
	require.NoError(t, os.WriteFile(noKey, []byte("text"), 0o600))
	for _, tt := range []struct {
		address string
		options Options
		want    string
	}{
		{"", Options{}, "the backup address is empty"},
		{"gs://bucket", Options{}, "the backup address has an unknown scheme"},
		{"file://host/dir", Options{}, "it needs three slashes"},
		{"file://", Options{}, "it needs three slashes"},
		{"file:dir", Options{}, "it needs three slashes"},
		{"S3:/bucket", Options{}, "lacks a slash"},
		{"s3://", Options{}, "must have the form s3://bucket/prefix"},
		{"s3://key:secret@bucket", Options{}, "must have the form s3://bucket/prefix"},
		{"s3://bucket?x=y", Options{}, "must have the form s3://bucket/prefix"},
		{"s3://bucket", Options{Endpoint: "minio:9000"}, "the endpoint for backups must be a URL"},
		{"s3://bucket", Options{Endpoint: "http://minio:9000/path"}, "the endpoint for backups must be a URL"},
		{"s3://bucket", Options{ServerEncryption: "aws:kmsx"}, "the server's encryption of backups is"},
		{"s3://bucket", Options{ServerEncryption: "DES"}, "the server's encryption of backups is"},
		{"s3://bucket", Options{Credentials: "file"},
			`the source of credentials for backups must be "instance" or empty`},
		{"s3://bucket", Options{CAFile: "/missing"}, "read the CA file for backups"},
		{"s3://bucket", Options{CAFile: noKey}, "has no certificate in PEM"},
		{"/dir", Options{Recipients: []string{"AGE-SECRET"}}, "the public keys for backups must be"},
		{"/dir", Options{IdentityFile: "/missing"}, "read the private keys for backups"},
		{"/dir", Options{IdentityFile: noKey}, "must have private keys for backups"},
	} {
		_, err := Open(tt.address, tt.options)
		require.ErrorContains(t, err, tt.want, "%s %+v", tt.address, tt.options)
	}
}

// TestSecretsInSettings gives secrets where none belong. They are refused, because settings are
// logged, and errors do not quote them.
func TestSecretsInSettings(t *testing.T) {
	setCredentials(t, "key", "secret")
	keyFile := filepath.Join(t.TempDir(), "key")
	require.NoError(t, os.WriteFile(keyFile, []byte("AGE-SECRET-KEY-opensesame\n"), 0o600))
	for _, tt := range []struct {
		address string
		options Options
	}{
		{"s3://key:opensesame@bucket", Options{}},
		{"s3://key:open/opensesame@bucket/prefix", Options{}},
		{"s3://key:opensesame%@bucket", Options{}},
		{"s3:/key:opensesame@bucket", Options{}},
		{"key:opensesame@s3://bucket", Options{}},
		{"https://key:opensesame@minio/bucket", Options{}},
		{"file://key:opensesame@host/dir", Options{}},
		{"file://key:opensesame@localhost/dir", Options{}},
		{"file://key:open/%opensesame@host/dir", Options{}},
		{"s3://bucket", Options{Endpoint: "https://key:opensesame@minio"}},
		{"s3://bucket", Options{Endpoint: "https://key:open/opensesame@minio"}},
		{"s3://bucket", Options{Endpoint: "https://minio?secret=opensesame"}},
		{"s3://bucket", Options{Endpoint: "key:opensesame@minio"}},
		{"s3://bucket", Options{Credentials: "key:opensesame"}},
		{"/dir", Options{Recipients: []string{"AGE-SECRET-KEY-opensesame"}}},
		{"/dir", Options{IdentityFile: keyFile}},
	} {
		_, err := Open(tt.address, tt.options)
		require.Error(t, err, "%s %+v", tt.address, tt.options)
		require.NotContains(t, err.Error(), "opensesame")
	}

	setCredentials(t, "", "")
	file := os.Getenv("AWS_SHARED_CREDENTIALS_FILE")
	require.NoError(t, os.WriteFile(file,
		[]byte("[default]\naws_access_key_id = a\naws_secret_access_key opensesame\n"), 0o600))
	_, err := Open("s3://bucket", Options{})
	require.ErrorContains(t, err, "there are no credentials for S3")
	require.NotContains(t, err.Error(), "opensesame")
}

// TestClockOfDirectory reads the time of a file that was just written, and leaves no file.
func TestClockOfDirectory(t *testing.T) {
	dir := t.TempDir()
	to, err := Open(dir, Options{})
	require.NoError(t, err)
	before := time.Now()
	at, err := to.Clock(t.Context())
	require.NoError(t, err)
	// the kernel's clock ticks, and file systems round
	require.WithinRange(t, at, before.Add(-time.Second), time.Now().Add(time.Second))
	left, err := os.ReadDir(dir)
	require.NoError(t, err)
	require.Empty(t, left)
	require.NoError(t, os.Remove(dir))
	_, err = to.Clock(t.Context())
	require.ErrorIs(t, err, archive.ErrUnavailable)
}

// TestClockOfBucket reads the time of a server, whatever it answers.
func TestClockOfBucket(t *testing.T) {
	slowtest.Skip(t)
	setCredentials(t, "key", "secret")
	want := time.Date(2031, 12, 20, 14, 30, 0, 0, time.UTC)
	for _, status := range []int{http.StatusOK, http.StatusForbidden, http.StatusNotFound} {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Date", want.Format(http.TimeFormat))
			w.WriteHeader(status)
		}))
		to, err := Open("s3://bucket", Options{Endpoint: server.URL, Region: "here"})
		require.NoError(t, err)
		at, err := to.Clock(t.Context())
		require.NoError(t, err)
		require.Equal(t, want, at)
		server.Close()
		_, err = to.Clock(t.Context())
		require.ErrorIs(t, err, archive.ErrUnavailable)
	}
	undated := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header()["Date"] = nil
	}))
	defer undated.Close()
	to, err := Open("s3://bucket", Options{Endpoint: undated.URL, Region: "here"})
	require.NoError(t, err)
	_, err = to.Clock(t.Context())
	require.ErrorContains(t, err, "have no date")
}

// countingSystem counts the directory entries that are read. Only root can read lost+found.
type countingSystem struct {
	files.System
	entries int
}

func (c *countingSystem) ReadDir(name string) ([]fs.DirEntry, error) {
	if filepath.Base(name) == "lost+found" {
		return nil, &fs.PathError{Op: "open", Path: name, Err: fs.ErrPermission}
	}
	entries, err := c.System.ReadDir(name)
	c.entries += len(entries)
	return entries, err
}

// countingBucket lists objects as S3 does, and counts them.
type countingBucket struct {
	keys    []string // in ascending order
	entries int
}

func (b *countingBucket) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	type object struct{ Key string }
	var answer struct {
		XMLName  xml.Name `xml:"ListBucketResult"`
		Contents []object
	}
	for _, key := range b.keys {
		if strings.HasPrefix(key, r.FormValue("prefix")) && key > r.FormValue("start-after") {
			answer.Contents = append(answer.Contents, object{key})
		}
	}
	b.entries += len(answer.Contents)
	_ = xml.NewEncoder(w).Encode(answer) // the client reports an answer that is cut off
}

// nameSegments returns the names of segments of 16 entries each.
func nameSegments(count int) []string {
	at := time.Date(2026, 12, 20, 14, 30, 0, 0, time.UTC)
	names := make([]string, count)
	for i := range names {
		last := uint64(i+1) * 16
		names[i] = archive.Segment{
			Timeline: archive.NewTimelineID(at, 1),
			First:    last - 15,
			Position: archive.Position{Index: last, Time: at},
		}.Name()
	}
	return names
}

// TestEndOfLargeArchive counts what is read to list the end of an archive. That must not grow with
// the archive.
func TestEndOfLargeArchive(t *testing.T) {
	setCredentials(t, "key", "secret")
	readEnd := func(to archive.Target, names []string) {
		last := len(names) - 1
		require.Equal(t, names[last:], list(t, to, "", names[last-1]))
	}
	inDirectory := func(names []string) int {
		dir := t.TempDir()
		for _, name := range names {
			path := filepath.Join(dir, name)
			require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o700))
			require.NoError(t, os.WriteFile(path, nil, 0o600))
		}
		system := &countingSystem{System: files.OS()}
		readEnd(&directory{fsys: system, root: dir}, names)
		return system.entries
	}
	inBucket := func(names []string) int {
		keys := &countingBucket{keys: slices.Clone(names)}
		server := httptest.NewServer(keys)
		defer server.Close()
		to, err := Open("s3://bucket", Options{Endpoint: server.URL, Region: "here"})
		require.NoError(t, err)
		readEnd(to, names)
		return keys.entries
	}
	const inLast = 10 // the newest directory has as many files in both archives
	for name, count := range map[string]func([]string) int{"directory": inDirectory, "bucket": inBucket} {
		t.Run(name, func(t *testing.T) {
			small, large := count(nameSegments(256+inLast)), count(nameSegments(10*256+inLast))
			require.Less(t, large, small+inLast, "the archive is 10 times larger")
			require.Less(t, small, 3*inLast)
		})
	}
}

// TestForeignFiles reads archives at the root of a volume and of a bucket, which have other files
// too.
func TestForeignFiles(t *testing.T) {
	setCredentials(t, "key", "secret")
	name := nameSegments(1)[0]
	requireCatalog := func(to archive.Target) {
		c, err := archive.ReadCatalog(t.Context(), to)
		require.NoError(t, err)
		require.Len(t, c.Timelines, 1)
		require.Equal(t, name, c.Timelines[0].Segments[0].Name())
	}
	dir := t.TempDir()
	require.NoError(t, os.Mkdir(filepath.Join(dir, "lost+found"), 0o700))
	require.NoError(t, os.MkdirAll(filepath.Join(dir, "2026", "lost+found"), 0o700))
	to := &directory{fsys: &countingSystem{System: files.OS()}, root: dir}
	require.NoError(t, to.Create(t.Context(), name, strings.NewReader("")))
	requireCatalog(to)

	keys := &countingBucket{keys: []string{"2026/12/20/access.log", name, "photos/1"}}
	server := httptest.NewServer(keys)
	defer server.Close()
	inBucket, err := Open("s3://bucket", Options{Endpoint: server.URL, Region: "here"})
	require.NoError(t, err)
	requireCatalog(inBucket)
	require.Equal(t, 1, keys.entries)
}

func TestEmptyDirectories(t *testing.T) {
	dir, elsewhere := t.TempDir(), t.TempDir()
	require.NoError(t, os.Symlink(elsewhere, filepath.Join(dir, "linked")))
	to := &directory{fsys: files.OS(), root: dir}
	for _, name := range []string{"a/b/1", "a/c/d/1", "a/c/d/2", "linked/e/1"} {
		require.NoError(t, to.Create(t.Context(), name, strings.NewReader("")))
	}
	for _, name := range []string{"a/b/1", "a/c/d/1", "linked/e/1"} {
		require.NoError(t, to.Remove(t.Context(), name))
	}
	require.NoDirExists(t, filepath.Join(dir, "a/b"))
	require.FileExists(t, filepath.Join(dir, "a/c/d/2"))
	require.NoDirExists(t, filepath.Join(elsewhere, "e"))
	_, err := os.Readlink(filepath.Join(dir, "linked"))
	require.NoError(t, err, "an administrator has made the link")
	require.NoError(t, to.Remove(t.Context(), "a/c/d/2"))
	require.NoDirExists(t, filepath.Join(dir, "a"))
	require.Empty(t, list(t, to, "a/c/", ""))
	require.ErrorContains(t, to.List(t.Context(), "../x", "", nil), "cannot begin the names of objects")
}
