//go:build s3

package storage

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/iotest"
	"time"

	"filippo.io/age"
	"github.com/minio/minio-go/v7"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// servers return the commands that start S3 servers, each at an address of the loopback interface
// and with an empty directory. Every one does things in its own way.
var servers = map[string]func(t *testing.T, dir, address string) *exec.Cmd{
	"versitygw": func(t *testing.T, dir, address string) *exec.Cmd {
		for _, name := range []string{"data", "attributes"} {
			require.NoError(t, os.Mkdir(filepath.Join(dir, name), 0o700))
		}
		return exec.Command(os.Getenv("VERSITYGW"), "--port", address, "--access", "key", "--secret",
			"secret", "--quiet",
			"posix", "--sidecar", filepath.Join(dir, "attributes"), filepath.Join(dir, "data"))
	},
	"rclone": func(_ *testing.T, dir, address string) *exec.Cmd {
		return exec.Command(os.Getenv("RCLONE"), "serve", "s3", "--addr", address, "--auth-key", "key,secret", dir)
	},
	"radosgw": func(t *testing.T, dir, address string) *exec.Cmd {
		return exec.Command(filepath.Join("..", "..", "..", "tests", "s3", "radosgw"), dir, address,
			servertest.Address(t), "key", "secret")
	},
}

// startServer starts a server and makes a bucket. stop kills it.
func startServer(t *testing.T, name string) (options Options, stop func()) {
	setCredentials(t, "key", "secret")
	address := servertest.Address(t)
	server := servers[name](t, t.TempDir(), address)
	var output bytes.Buffer
	server.Stdout, server.Stderr = &output, &output
	require.NoError(t, server.Start(), "make test-s3 builds or installs the server")
	stop = sync.OnceFunc(func() {
		_ = server.Process.Kill()
		_ = server.Wait()
		t.Log(output.String())
	})
	t.Cleanup(stop)
	require.Eventually(t, func() bool {
		c, err := net.Dial("tcp", address)
		return err == nil && c.Close() == nil
	}, 2*time.Minute, 10*time.Millisecond)
	options = Options{Endpoint: "http://" + address, Region: "us-east-1"}
	require.NoError(t, openServer(t, "s3://backups", options).client.MakeBucket(t.Context(), "backups",
		minio.MakeBucketOptions{}))
	return options, stop
}

func openServer(t *testing.T, address string, o Options) *bucket {
	to, err := Open(address, o)
	require.NoError(t, err)
	return to.(*sealed).Target.(*bucket)
}

func TestServer(t *testing.T) {
	for name := range servers {
		t.Run(name, func(t *testing.T) { checkServer(t, name) })
	}
}

func checkServer(t *testing.T, name string) {
	options, stop := startServer(t, name)
	t.Run("Contract", func(t *testing.T) {
		checkTarget(t, openServer(t, "s3://backups", options))
	})
	t.Run("Encrypted", func(t *testing.T) {
		key, err := age.GenerateX25519Identity()
		require.NoError(t, err)
		o := options
		o.Recipients, o.IdentityFile = []string{key.Recipient().String()}, filepath.Join(t.TempDir(), "key")
		require.NoError(t, os.WriteFile(o.IdentityFile, []byte(key.String()), 0o600))
		to, err := Open("s3://backups/some/prefix", o)
		require.NoError(t, err)
		checkTarget(t, to)
	})
	t.Run("Large", func(t *testing.T) { checkLargeObjects(t, openServer(t, "s3://backups/large", options)) })
	t.Run("Pages", func(t *testing.T) {
		to, names := openServer(t, "s3://backups/pages", options), nameSegments(pageObjects+10)
		for _, name := range slices.Backward(names) {
			require.NoError(t, to.Create(t.Context(), name, strings.NewReader("a")))
		}
		require.Equal(t, names[5:], list(t, to, "", names[4]))
		require.Equal(t, names, list(t, to, "", ""))
	})
	t.Run("OneWriterWins", func(t *testing.T) {
		to := openServer(t, "s3://backups/race", options)
		results := make(chan error)
		for range 8 {
			go func() { results <- to.Create(t.Context(), "a", strings.NewReader("a")) }()
		}
		created := 0
		for range 8 {
			if err := <-results; err == nil {
				created++
			} else {
				require.ErrorIs(t, err, archive.ErrExists)
			}
		}
		if name == "rclone" {
			require.Positive(t, created, "it ignores conditions")
		} else {
			require.Equal(t, 1, created)
		}
	})
	t.Run("Errors", func(t *testing.T) {
		list := func(address string, o Options) error {
			return openServer(t, address, o).List(t.Context(), "", "", func(archive.Object) error { return nil })
		}
		require.ErrorContains(t, list("s3://missing", options), "the bucket missing does not exist")
		elsewhere := options
		elsewhere.Region = "eu-north-1"
		if name != "versitygw" {
			require.NoError(t, list("s3://backups", elsewhere), "it has no regions")
		} else {
			require.ErrorContains(t, list("s3://backups", elsewhere), "region")
		}
		t.Setenv("AWS_SECRET_ACCESS_KEY", "other")
		require.ErrorContains(t, list("s3://backups", options), "the secret key does not belong to the access key")
		t.Setenv("AWS_ACCESS_KEY_ID", "other")
		require.ErrorContains(t, list("s3://backups", options), "access key")
	})
	to := openServer(t, "s3://backups", options)
	at, err := to.Clock(t.Context())
	require.NoError(t, err)
	require.WithinDuration(t, time.Now(), at, time.Minute)
	stop()
	err = to.Create(t.Context(), "b", strings.NewReader("b"))
	require.ErrorIs(t, err, archive.ErrUnavailable)
	require.ErrorContains(t, err, "no connection to 127.0.0.1:")
}

// checkLargeObjects uploads more than one part.
func checkLargeObjects(t *testing.T, to *bucket) {
	for name, size := range map[string]int64{"one": partBytes, "two": partBytes + 1, "three": 2*partBytes + 5} {
		written, stored := sha256.New(), sha256.New()
		content := io.LimitReader(rand.NewChaCha8([32]byte{byte(size)}), size)
		require.NoError(t, to.Create(t.Context(), name, io.TeeReader(content, written)))
		r, err := to.Open(t.Context(), name)
		require.NoError(t, err)
		n, err := io.Copy(stored, r)
		require.NoError(t, errors.Join(err, r.Close()))
		require.Equal(t, size, n)
		require.Equal(t, written.Sum(nil), stored.Sum(nil))
		other := io.LimitReader(rand.NewChaCha8([32]byte{}), size)
		require.ErrorIs(t, to.Create(t.Context(), name, other), archive.ErrExists)
	}
	failed := io.ErrUnexpectedEOF // io.ReadFull also returns it for a short last part
	half := io.LimitReader(rand.NewChaCha8([32]byte{}), partBytes+1)
	require.ErrorIs(t, to.Create(t.Context(), "half", io.MultiReader(half, iotest.ErrReader(failed))), failed)
	require.NotContains(t, list(t, to, "", ""), "half")
	for upload := range to.client.ListIncompleteUploads(context.WithoutCancel(t.Context()), to.name, "", true) {
		t.Error("an upload is left:", upload.Key, upload.Err)
	}
}
