package harness

import (
	"cmp"
	"crypto/tls"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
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

const (
	startDeadline = 60 * time.Second // a race-enabled binary on two busy cores
	stopDeadline  = 30 * time.Second
	bindAttempts  = 10 // another process may take a port between our picking it and the server's listening
)

const (
	// ReadyLine is what a member of either kind logs when it serves clients.
	ReadyLine = "ready to serve client requests"

	raceLine = "WARNING: DATA RACE"
	bindLine = "address already in use"
)

// Server is one member as a process. Its methods are called from the test's goroutine only.
type Server struct {
	Kind    Kind
	DataDir string

	tb       testing.TB
	opts     Options
	place    *memberPlace // of a member of a Cluster; nil for a server that stands alone
	endpoint string       // host:port of the client listener; changes with each start of a server that stands alone
	peerURL  string
	process  *proc.Process // of the current or last run; nil before the first
	running  bool          // whether the test expects the process to run
	history  []*proc.Process
}

// Start starts a server, with an empty data directory unless opts names one, and returns when it is
// ready. The server is killed when the test ends; its log is shown if the test failed.
func Start(tb testing.TB, kind Kind, opts Options) *Server {
	tb.Helper()
	s := &Server{Kind: kind, DataDir: filepath.Join(tb.TempDir(), kind.String()), tb: tb, opts: opts}
	if opts.DataDir != "" {
		s.DataDir = opts.DataDir
	}
	tb.Cleanup(s.cleanup)
	s.startWithRetries()
	return s
}

// Restart starts the server again on its data directory, on new ports, and returns when it is
// ready.
func (s *Server) Restart() {
	s.tb.Helper()
	if s.running {
		s.tb.Fatalf("restart %s: it still runs; Kill or Stop it first", s.Kind)
	}
	s.startWithRetries()
}

// Kill sends SIGKILL and waits until the process is gone.
func (s *Server) Kill() {
	s.tb.Helper()
	if !s.running {
		return
	}
	s.process.Kill()
	s.running = false
	s.checkRaces()
}

// SetArgs replaces the further flags of the server, from its next start on. A flag that the harness
// gives too is the last one then, and counts.
func (s *Server) SetArgs(args ...string) { s.opts.Args = args }

// SetProgram replaces Options.Program, from the next start on.
func (s *Server) SetProgram(path string) { s.opts.Program = path }

// SetEtcdProgram replaces Options.EtcdProgram, from the next start on.
func (s *Server) SetEtcdProgram(path string) { s.opts.EtcdProgram = path }

// Await waits until the server, which StartNoWait started, is ready or ends by itself. It returns
// why it has ended, nil if it is ready.
func (s *Server) Await() error {
	s.tb.Helper()
	err := s.awaitReady()
	if err != nil {
		s.checkRaces()
	}
	return err
}

// KillAtLine starts a stopped server and kills it as soon as it has printed n lines or is ready. So
// the kill interrupts its recovery.
func (s *Server) KillAtLine(n int) {
	s.tb.Helper()
	if s.running {
		s.tb.Fatalf("start %s to kill it: it still runs", s.Kind)
	}
	if err := s.startProcess(); err != nil {
		s.tb.Fatalf("start %s to kill it: %v", s.Kind, err)
	}
	_, err := s.process.AwaitLine(cmp.Or(s.opts.Timeout, startDeadline), func(line string) bool {
		n--
		return n == 0 || strings.Contains(line, ReadyLine)
	})
	if errors.Is(err, os.ErrDeadlineExceeded) { // it may end early, as when a port was taken
		s.tb.Errorf("start %s to kill it: %v", s.Kind, err)
	}
	s.Kill()
}

// Stop asks the server to end with SIGTERM and fails the test if it does not end by itself.
func (s *Server) Stop() {
	s.tb.Helper()
	if !s.running {
		return
	}
	if err := s.process.Stop(cmp.Or(s.opts.Timeout, stopDeadline)); err != nil {
		s.tb.Errorf("%s %v", s.Kind, err)
	}
	s.running = false
	s.checkRaces()
}

// Discard kills the server, removes its data and forgets its logs: for tests that start hundreds.
func (s *Server) Discard() {
	s.tb.Helper()
	s.Kill()
	s.history = nil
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

// Log returns what the current (or last) run printed.
func (s *Server) Log() string {
	if s.process == nil {
		return ""
	}
	return s.process.Output.String()
}

// Pid returns the process id of the running server.
func (s *Server) Pid() int { return s.process.Pid() }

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

func (s *Server) startWithRetries() {
	s.tb.Helper()
	var err error
	for range bindAttempts {
		if err = s.startProcess(); err == nil {
			err = s.awaitReady()
		}
		if !errors.Is(err, errPortTaken) {
			break
		}
	}
	if err != nil {
		s.tb.Fatalf("start %s: %v\n%s", s.Kind, err, s.Log())
	}
}

var errPortTaken = errors.New("a picked port was taken by another process")

// awaitReady waits until the process that was begun is ready. When it returns an error, the process
// is gone.
func (s *Server) awaitReady() error {
	_, err := s.process.AwaitText(cmp.Or(s.opts.Timeout, startDeadline), ReadyLine)
	if err == nil {
		return nil
	}
	s.running = false
	if !errors.Is(err, os.ErrDeadlineExceeded) && strings.Contains(s.Log(), bindLine) {
		return errPortTaken
	}
	return err
}

// startProcess starts the process, on new ports if it stands alone, and does not wait for it.
func (s *Server) startProcess() error {
	path, err := s.binary()
	if err != nil {
		return err
	}
	var launcher []string
	if s.place == nil {
		s.endpoint, s.peerURL = servertest.Address(s.tb), "http://"+servertest.Address(s.tb)
	} else {
		launcher = s.place.launcher
	}

	command := slices.Concat(launcher, []string{path}, s.args())
	cmd := exec.Command(command[0], command[1:]...)
	// A race is fatal at once, where the log still shows what led to it. ETCD_VERIFY turns on
	// etcd's own checks.
	cmd.Env = append(proc.PlainEnvironment(), "GORACE=halt_on_error=1", "ETCD_VERIFY=all")
	cmd.Env = append(cmd.Env, s.opts.Env...)
	p, err := proc.Start(cmd)
	if err != nil {
		return err
	}
	s.process, s.running, s.history = p, true, append(s.history, p)
	return nil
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
	return dolmenBinary()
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
		if transport := os.Getenv("DOLMEN_TEST_TRANSPORT"); transport != "" {
			args = append(args, "--grpc-transport="+transport)
		}
	}
	return append(args, s.opts.Args...)
}

func (s *Server) signal(sig syscall.Signal) {
	if err := s.process.Signal(sig); err != nil && !errors.Is(err, os.ErrProcessDone) {
		s.tb.Errorf("signal %s with %v: %v", s.Kind, sig, err)
	}
}

// PeerURL returns where the server listens for other members; it changes with each start.
func (s *Server) PeerURL() string { return s.peerURL }

// Died reports whether the process ended without being told to, and the last lines it printed.
func (s *Server) Died() (last string, died bool) {
	if !s.running || !s.process.HasEnded() {
		return "", false
	}
	return s.process.Output.Tail(shownLines), true
}

func (s *Server) cleanup() {
	if last, died := s.Died(); died {
		s.tb.Errorf("%s ended by itself; its last lines:\n%s", s.Kind, last)
	}
	s.Kill()
	if !s.tb.Failed() {
		return
	}
	for i, p := range s.history {
		keepLog(s.tb, fmt.Sprintf("%s-%d", s, i+1), p)
	}
}

// checkRaces fails the test if the server reported a data race.
func (s *Server) checkRaces() {
	s.tb.Helper()
	if text := s.Log(); strings.Contains(text, raceLine) {
		s.tb.Errorf("%s has a data race:\n%s", s.Kind, text[strings.Index(text, raceLine):])
	}
}
