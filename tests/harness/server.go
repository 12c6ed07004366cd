package harness

import (
	"cmp"
	"crypto/tls"
	"errors"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// Kind is the implementation that a Server runs.
type Kind int

// The kinds of server.
const (
	Etcd   Kind = iota // etcd 3.7.5, the oracle
	Dolmen             // ours
)

func (k Kind) String() string {
	if k == Etcd {
		return "etcd"
	}
	return "dolmen"
}

// SubjectKind returns the kind under test: ours, unless DOLMEN_TEST_SUBJECT=etcd asks to test the
// tests.
func SubjectKind() Kind {
	if os.Getenv("DOLMEN_TEST_SUBJECT") == "etcd" {
		return Etcd
	}
	return Dolmen
}

// Options are the options of one server. The zero value is a member with short election timeouts
// that uses fsync.
type Options struct {
	Engine  string   // ours only: one of Engines(); "" = DOLMEN_TEST_ENGINE, else the default
	Program string   // ours only: the path of another version; "" = that of DolmenPath
	NoFsync bool     // --unsafe-no-fsync: for comparisons, which never lose the page cache
	Args    []string // further flags
	DataDir string   // where the data is already; "" = a new directory
	Env     []string // further environment, as "NAME=value"

	// EtcdProgram is the path of another version of etcd, such as that of Etcd35Path. If it is
	// empty, a server of the kind Etcd runs that of EtcdPath.
	EtcdProgram string

	// Timeout is the timeout of a start and of a stop, for members with much data. 0 selects a
	// minute and half a minute.
	Timeout time.Duration

	// TLS makes the client listener serve HTTPS. Dial and HTTPClient connect with this
	// configuration. The certificates of the server are flags in Args, see NewTLSFiles. Nil means
	// HTTP.
	TLS *tls.Config
}

const (
	advertisedClient = "127.0.0.1:2379"

	// AdvertisedPeer is the peer URL that every server that stands alone advertises; see the
	// package comment.
	AdvertisedPeer = "http://127.0.0.1:2380"
)

// bindAttempts allows for another process taking a port before the server listens at it.
const bindAttempts = 10

// Server is a Member on free loopback ports, whose command line the harness writes from Options.
type Server struct {
	*Member
	Kind    Kind
	DataDir string

	opts     Options
	place    *memberPlace // of a member of a Cluster; nil for a server that stands alone
	endpoint string       // host:port of the client listener; changes with each start of a server that stands alone
	peerURL  string
}

func newServer(tb testing.TB, kind Kind, dataDir string, opts Options) *Server {
	s := &Server{Member: NewMember(tb, kind.String()), Kind: kind, DataDir: dataDir, opts: opts}
	s.Timeout = opts.Timeout
	return s
}

// Start starts a server, with an empty data directory unless opts names one, and returns when it is
// ready. The server is killed when the test ends; its log is shown if the test failed.
func Start(tb testing.TB, kind Kind, opts Options) *Server {
	tb.Helper()
	s := newServer(tb, kind, cmp.Or(opts.DataDir, filepath.Join(tb.TempDir(), kind.String())), opts)
	s.Restart()
	return s
}

// Restart starts the server again on its data directory, on new ports, and returns when it is
// ready.
func (s *Server) Restart() {
	s.tb.Helper()
	var err error
	for range bindAttempts {
		s.startProcess()
		if err = s.Await(); !errors.Is(err, errPortTaken) {
			break
		}
	}
	if err != nil {
		s.tb.Fatalf("start %s: %v\n%s", s.Kind, err, s.Log())
	}
}

// SetArgs replaces the further flags of the server, from its next start on. A flag that the harness
// gives too is the last one then, and counts.
func (s *Server) SetArgs(args ...string) { s.opts.Args = args }

// SetProgram replaces Options.Program, from the next start on.
func (s *Server) SetProgram(path string) { s.opts.Program = path }

// SetEtcdProgram replaces Options.EtcdProgram, from the next start on.
func (s *Server) SetEtcdProgram(path string) { s.opts.EtcdProgram = path }

// KillAtLine starts a stopped server and kills it as soon as it has printed n lines or is ready. So
// the kill interrupts its recovery.
func (s *Server) KillAtLine(n int) {
	s.tb.Helper()
	s.startProcess()
	_, err := s.Process().AwaitLine(cmp.Or(s.Timeout, startDeadline), func(line string) bool {
		n--
		return n == 0 || strings.Contains(line, ReadyLine)
	})
	if errors.Is(err, os.ErrDeadlineExceeded) { // it may end early, as when a port was taken
		s.tb.Errorf("start %s to kill it: %v", s.Kind, err)
	}
	s.Kill()
}

// Discard kills the server, removes its data and forgets its logs: for tests that start hundreds.
func (s *Server) Discard() {
	s.tb.Helper()
	s.Kill()
	s.runs = nil
	if err := os.RemoveAll(s.DataDir); err != nil {
		s.tb.Errorf("remove the data of %s: %v", s.Kind, err)
	}
}

// String is the kind, with the name of a member of a cluster.
func (s *Server) String() string {
	if s.place == nil {
		return s.Kind.String()
	}
	return s.Kind.String() + "-" + s.place.name
}

// Endpoint is the host:port of the client listener.
func (s *Server) Endpoint() string { return s.endpoint }

// URL is the URL of the client listener.
func (s *Server) URL() string { return s.scheme() + "://" + s.endpoint }

func (s *Server) scheme() string {
	if s.opts.TLS != nil {
		return "https"
	}
	return "http"
}

// Dial opens a gRPC connection without retries, so that a test sees what the server sent. It is
// closed with the test.
func (s *Server) Dial(opts ...grpc.DialOption) *grpc.ClientConn {
	s.tb.Helper()
	creds := insecure.NewCredentials()
	if s.opts.TLS != nil {
		creds = credentials.NewTLS(s.opts.TLS)
	}
	opts = append([]grpc.DialOption{
		grpc.WithTransportCredentials(creds),
		grpc.WithDisableRetry(),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1 << 30)),
	}, opts...)
	conn, err := grpc.NewClient("passthrough:///"+s.endpoint, opts...)
	if err != nil {
		s.tb.Fatalf("dial %s: %v", s.Kind, err)
	}
	s.tb.Cleanup(func() { conn.Close() })
	return conn
}

// DialAs is Dial with another TLS configuration, as of a client with a certificate of its own.
func (s *Server) DialAs(cfg *tls.Config, opts ...grpc.DialOption) *grpc.ClientConn {
	s.tb.Helper()
	return s.Dial(append([]grpc.DialOption{grpc.WithTransportCredentials(credentials.NewTLS(cfg))}, opts...)...)
}

// HTTPClient returns a client for URL, with HTTP/2 where the server offers it. Its idle connections
// are closed with the test.
func (s *Server) HTTPClient() *http.Client {
	transport := &http.Transport{TLSClientConfig: s.opts.TLS.Clone(), ForceAttemptHTTP2: true}
	s.tb.Cleanup(transport.CloseIdleConnections)
	return &http.Client{Transport: transport}
}

// startProcess starts the process, on new ports if it stands alone, and does not wait for it.
func (s *Server) startProcess() {
	s.tb.Helper()
	path, err := s.binary()
	require.NoError(s.tb, err)

	var launcher []string
	if s.place == nil {
		s.endpoint, s.peerURL = servertest.Address(s.tb), "http://"+servertest.Address(s.tb)
	} else {
		launcher = s.place.launcher
	}

	command := slices.Concat(launcher, []string{path}, s.args())
	cmd := exec.Command(command[0], command[1:]...)
	cmd.Env = append([]string{"ETCD_VERIFY=all"}, s.opts.Env...) // it turns on etcd's own checks
	s.Name = s.String()                                          // the kind may have changed
	s.Launch(cmd)
}

func (s *Server) binary() (string, error) {
	switch {
	case s.Kind == Etcd && s.opts.EtcdProgram != "":
		return s.opts.EtcdProgram, nil
	case s.Kind == Etcd:
		return etcdBinary()
	case s.opts.Program != "":
		return s.opts.Program, nil
	}
	return DolmenPathFor(s.opts.Engine)
}

func (s *Server) args() []string {
	args := []string{
		"--data-dir=" + s.DataDir,
		"--listen-client-urls=" + s.URL(),
		"--listen-peer-urls=" + s.peerURL,
	}
	if s.place != nil {
		args = append(args, s.place.args(s.URL())...)
	} else {
		args = append(args, "--name=default",
			"--advertise-client-urls="+s.scheme()+"://"+advertisedClient,
			"--initial-advertise-peer-urls="+AdvertisedPeer,
			"--initial-cluster=default="+AdvertisedPeer,
			// A single voter elects itself after one timeout; a short one makes hundreds of starts
			// affordable.
			"--heartbeat-interval=10",
			"--election-timeout=50")
	}
	if s.opts.NoFsync {
		args = append(args, "--unsafe-no-fsync")
	}
	if s.Kind == Dolmen {
		engine := s.opts.Engine
		if engine == "" {
			engine = os.Getenv("DOLMEN_TEST_ENGINE")
		}
		if engine != "" {
			args = append(args, "--storage-engine="+engine)
		}
	}
	return append(args, s.opts.Args...)
}

func (s *Server) signal(sig syscall.Signal) {
	if err := s.Process().Signal(sig); err != nil && !errors.Is(err, os.ErrProcessDone) {
		s.tb.Errorf("signal %s with %v: %v", s.Kind, sig, err)
	}
}

// PeerURL returns where the server listens for other members; it changes with each start.
func (s *Server) PeerURL() string { return s.peerURL }
