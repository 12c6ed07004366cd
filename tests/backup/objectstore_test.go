package backup

import (
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

const (
	bucket = "backups"
	secret = "secret"
	region = "us-east-1"
)

// s3Server is an S3 server on the loopback interface. The members reach it through a wire.
type s3Server struct {
	t       *testing.T
	listens string
	wire    *wire
	command func() *exec.Cmd // starts the server
	process *proc.Process    // nil while it does not run
	output  proc.Output
}

func newS3Server(t *testing.T, listens string, command func() *exec.Cmd) *s3Server {
	t.Helper()
	s := &s3Server{t: t, listens: listens, command: command}
	s.start()
	var err error
	s.wire, err = newWire(s.listens)
	require.NoError(t, err)
	t.Cleanup(func() {
		s.wire.close()
		s.stop()
		if t.Failed() {
			t.Logf("the S3 server:\n%s", &s.output)
		}
	})
	return s
}

func (s *s3Server) start() {
	s.t.Helper()
	cmd := s.command()
	cmd.Stdout, cmd.Stderr = &s.output, &s.output
	var err error
	s.process, err = proc.Start(cmd)
	require.NoError(s.t, err, "make test-backup builds or installs the server")
	require.Eventually(s.t, func() bool {
		c, err := net.Dial("tcp", s.listens)
		return err == nil && c.Close() == nil
	}, patience, 10*time.Millisecond)
}

func (s *s3Server) stop() {
	if s.process != nil {
		s.process.Kill()
		s.process = nil
	}
}

func (s *s3Server) address() string { return "s3://" + bucket + "/prod" }

func (s *s3Server) settings() []string {
	return []string{
		"AWS_ACCESS_KEY_ID=key", "AWS_SECRET_ACCESS_KEY=" + secret,
		"DOLMEN_BACKUP_S3_ENDPOINT=http://" + s.wire.address(), "DOLMEN_BACKUP_S3_REGION=" + region,
	}
}

func (s *s3Server) cut() string {
	s.wire.cut()
	return "the network to the S3 server is cut"
}

// versitygw is a store on the server that the variable VERSITYGW names. It stores objects as files.
type versitygw struct {
	*s3Server
	data string
}

func startVersitygw(t *testing.T) *versitygw {
	t.Helper()
	addresses := harness.Addresses(t, 1)
	data := t.TempDir()
	require.NoError(t, os.MkdirAll(filepath.Join(data, "objects", bucket), 0o700))
	require.NoError(t, os.Mkdir(filepath.Join(data, "attributes"), 0o700))
	return &versitygw{newS3Server(t, addresses[0], func() *exec.Cmd {
		return exec.Command(os.Getenv("VERSITYGW"), "--port", addresses[0], "--access", "key", "--secret",
			secret, "--quiet",
			"posix", "--sidecar", filepath.Join(data, "attributes"), filepath.Join(data, "objects"))
	}), data}
}

func (v *versitygw) files() string { return filepath.Join(v.data, "objects", bucket, "prod") }

// fail kills the server or cuts the network to it.
func (v *versitygw) fail(rng *rand.Rand) string {
	if rng.IntN(2) == 0 {
		v.stop()
		return "the S3 server is killed"
	}
	return v.cut()
}

func (v *versitygw) repair() {
	v.t.Helper()
	v.wire.mend()
	if v.process == nil {
		v.start()
	}
}

// radosgw is a store on Ceph's server, which is started by a script and has its objects in memory.
type radosgw struct {
	*s3Server
	client *minio.Client // does without the wire
	copies string
}

func startRadosgw(t *testing.T) *radosgw {
	t.Helper()
	addresses := harness.Addresses(t, 2)
	script, err := filepath.Abs(filepath.Join("..", "s3", "radosgw"))
	require.NoError(t, err)
	data := t.TempDir()
	r := &radosgw{copies: t.TempDir(), s3Server: newS3Server(t, addresses[0], func() *exec.Cmd {
		return exec.Command(script, data, addresses[0], addresses[1], "key", secret)
	})}
	r.client, err = minio.New(addresses[0],
		&minio.Options{Creds: credentials.NewStaticV4("key", secret, ""), Region: region})
	require.NoError(t, err)
	require.NoError(t, r.client.MakeBucket(t.Context(), bucket, minio.MakeBucketOptions{}))
	return r
}

// files copies what the archive has got since the last call.
func (r *radosgw) files() string {
	r.t.Helper()
	for object := range r.client.ListObjectsIter(r.t.Context(), bucket, minio.ListObjectsOptions{Recursive: true}) {
		require.NoError(r.t, object.Err)
		path := filepath.Join(r.copies, object.Key)
		if _, err := os.Stat(path); err == nil {
			continue
		}
		require.NoError(r.t, r.client.FGetObject(r.t.Context(), bucket, object.Key, path, minio.GetObjectOptions{}))
	}
	return filepath.Join(r.copies, "prod")
}

// fail cuts the network: the objects would be lost with the server.
func (r *radosgw) fail(*rand.Rand) string { return r.cut() }
func (r *radosgw) repair()                { r.wire.mend() }
