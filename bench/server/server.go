package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

// LargeQuota is a flag that allows more data than any benchmark has. Without it, both servers stop
// at 2 GiB.
const LargeQuota = "--quota-backend-bytes=1099511627776"

// Server is a member that runs as a process.
type Server struct {
	// DataDir is the data directory.
	DataDir string
	// LogPath is the file for the output of the last start. If it is empty, the file is beside DataDir.
	LogPath string
	// Launcher is a command that becomes the server, whose own command follows it. It may be empty.
	Launcher []string
	// Certificate, unless it is nil, is what the server uses at TLSAddress.
	Certificate *Certificate
	// PeerTLS is set if the members use TLS between them. It must be the same for all.
	PeerTLS bool
	// LearnerID is the member's ID if AddLearner has added it, and otherwise 0.
	LearnerID uint64

	name, cluster        string // the member's name, and all members with their peer addresses
	binary               string
	args                 []string
	client, secure, peer string
	advertisedPeer       string        // "" unless the member is behind a relay
	join                 string        // the peer address at which a read replica joins; "" for other members
	process              *proc.Process // nil before Launch, and after Kill or Stop
}

// New prepares a cluster of one member, with its data and log below dir. It does not start the
// process.
func New(binary, dir string, args ...string) (*Server, error) {
	all, err := NewCluster(1, binary, dir, args...)
	if err != nil {
		return nil, err
	}
	return all[0], nil
}

// NewCluster prepares the members of a cluster. The caller must start them with StartAll, because
// no member responds before most of them run.
func NewCluster(members int, binary, dir string, args ...string) (all []*Server, err error) {
	var cluster []string
	for i := range members {
		var addresses [3]string
		for i := range addresses {
			if addresses[i], err = servertest.TakeAddress(); err != nil {
				return nil, fmt.Errorf("find a free port: %w", err)
			}
		}
		name := string(rune('a' + i))
		cluster = append(cluster, name+"=http://"+addresses[1])
		all = append(all, &Server{name: name, binary: binary, args: args, DataDir: filepath.Join(dir, name),
			client: addresses[0], peer: addresses[1], secure: addresses[2]})
	}
	for _, s := range all {
		s.cluster = strings.Join(cluster, ",")
	}
	return all, nil
}

// startTimeout is how long a start may take; it allows for a million keys on a busy machine.
const startTimeout = 5 * time.Minute

// Start starts the process and waits until it responds to a linearizable read, or a learner to a
// serializable one. It returns the time that this took.
func (s *Server) Start(ctx context.Context) (ready time.Duration, err error) {
	began := time.Now()
	if err := s.Launch(); err != nil {
		return 0, err
	}
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	if err := s.awaitReady(ctx); err != nil {
		err = fmt.Errorf("start %s: %w: %s", s.binary, err, s.lastLine())
		return 0, errors.Join(err, s.Kill())
	}
	return time.Since(began), nil
}

// StartAll starts the members of a cluster together.
func StartAll(ctx context.Context, members []*Server) error {
	var starting sync.WaitGroup
	failures := make([]error, len(members))
	for i, m := range members {
		starting.Go(func() { _, failures[i] = m.Start(ctx) })
	}
	starting.Wait()
	return errors.Join(failures...)
}

// Launch starts the process, and does not wait for it.
func (s *Server) Launch() error {
	log, err := os.Create(s.logPath())
	if err != nil {
		return err
	}
	command := slices.Concat(s.Launcher, []string{s.binary}, s.addressFlags(), s.args)
	cmd := exec.Command(command[0], command[1:]...)
	cmd.Stdout, cmd.Stderr, cmd.Env = log, log, proc.PlainEnvironment()
	s.process, err = proc.StartGroup(cmd)
	return errors.Join(err, log.Close())
}

func (s *Server) logPath() string { return cmp.Or(s.LogPath, s.DataDir+".log") }

// addressFlags returns the flags for the server's name, directory, addresses and certificate.
func (s *Server) addressFlags() []string {
	scheme := "http://"
	if s.PeerTLS {
		scheme = "https://"
	}
	flags := []string{
		"--name=" + s.name, "--data-dir=" + s.DataDir, "--advertise-client-urls=http://" + s.client,
		"--listen-peer-urls=" + scheme + s.peer, "--initial-advertise-peer-urls=" + scheme + s.PeerAddress(),
	}
	if s.join != "" {
		flags = append(flags, "--join="+scheme+s.join, "--read-replica")
	} else {
		flags = append(flags, "--initial-cluster="+strings.ReplaceAll(s.cluster, "http://", scheme))
	}
	if s.PeerTLS {
		flags = append(flags, "--peer-auto-tls")
	}
	if s.Certificate == nil {
		return append(flags, "--listen-client-urls=http://"+s.client)
	}
	return append(flags, "--listen-client-urls=http://"+s.client+",https://"+s.secure,
		"--cert-file="+s.Certificate.File, "--key-file="+s.Certificate.KeyFile)
}

// awaitReady blocks until the server has responded to a read.
func (s *Server) awaitReady(ctx context.Context) error {
	retry := time.NewTicker(2 * time.Millisecond)
	defer retry.Stop()
	for {
		if conn, err := net.Dial("tcp", s.client); err == nil {
			_ = conn.Close()
			break
		}
		select {
		case <-s.process.Ended():
			return errors.Join(errors.New("it ended"), s.process.Wait())
		case <-ctx.Done():
			return errors.New("it does not listen")
		case <-retry.C:
		}
	}
	conn, err := s.Dial()
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	read := &pb.RangeRequest{Key: []byte("a"), Serializable: s.LearnerID != 0}
	for {
		_, err := pb.NewKVClient(conn).Range(ctx, read, grpc.WaitForReady(true))
		if err == nil || ctx.Err() != nil {
			return err
		}
		select { // there may be no leader yet, so try again
		case <-s.process.Ended():
			return errors.Join(errors.New("it ended"), s.process.Wait())
		case <-retry.C:
		}
	}
}

// Dial returns a new connection to the server.
func (s *Server) Dial() (*grpc.ClientConn, error) {
	return grpc.NewClient("passthrough:///"+s.client, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1<<30)))
}

// CheckRunning returns an error if the process has exited by itself, nil while it runs.
func (s *Server) CheckRunning() error {
	if s.process == nil || !s.process.HasEnded() {
		return nil
	}
	cause := cmp.Or(s.process.Wait(), errors.New("it stopped"))
	return fmt.Errorf("%s has ended: %w: %s", s.binary, cause, s.lastLine())
}

// Address returns the address for clients without TLS.
func (s *Server) Address() string { return s.client }

// PeerAddress returns the address at which other members reach the server.
func (s *Server) PeerAddress() string { return cmp.Or(s.advertisedPeer, s.peer) }

// Advertise makes the members of a cluster reach the server at the address of a relay. The caller
// must call it before their first start.
func (s *Server) Advertise(relay string, members ...*Server) {
	s.advertisedPeer = relay
	for _, m := range members {
		m.cluster = strings.Replace(m.cluster, s.name+"=http://"+s.peer, s.name+"=http://"+relay, 1)
	}
}

// TLSAddress returns the address for clients with TLS, at which a server with a certificate
// listens.
func (s *Server) TLSAddress() string { return s.secure }

// Pid returns the ID of the running process.
func (s *Server) Pid() int { return s.process.Pid() }

// Kill kills the process, if it runs.
func (s *Server) Kill() error { return s.signalAndWait(syscall.SIGKILL) }

// Stop asks the process to terminate, and waits until it has.
func (s *Server) Stop() error { return s.signalAndWait(syscall.SIGTERM) }

// Pause suspends the process until Resume.
func (s *Server) Pause() error { return s.process.Signal(syscall.SIGSTOP) }

// Resume resumes the process after Pause.
func (s *Server) Resume() error { return s.process.Signal(syscall.SIGCONT) }

func (s *Server) signalAndWait(signal syscall.Signal) error {
	if s.process == nil {
		return nil
	}
	if err := s.process.Signal(signal); err != nil && !errors.Is(err, os.ErrProcessDone) {
		return err
	}
	<-s.process.Ended()
	s.process = nil
	return nil
}

// lastLine returns the last line that the server has printed.
func (s *Server) lastLine() string {
	text, _ := os.ReadFile(s.logPath())
	lines := strings.Split(strings.TrimSpace(string(text)), "\n")
	return lines[len(lines)-1]
}
