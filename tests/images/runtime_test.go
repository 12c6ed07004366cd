//go:build images

package images

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
)

const (
	patience = 3 * time.Minute
	poll     = 200 * time.Millisecond
)

// run runs a program of this machine, which must succeed, and returns its output.
func run(t *testing.T, words ...string) string {
	t.Helper()
	out, err := exec.CommandContext(t.Context(), words[0], words[1:]...).CombinedOutput()
	require.NoError(t, err, "%v: %s", words, out)
	return string(out)
}

// image is an unpacked image.
type image struct {
	root   string
	Config struct {
		User, WorkingDir     string
		Env, Entrypoint, Cmd []string
		Healthcheck          struct{ Test []string }
	}
}

// unpack unpacks an archive. Both programs check its digests.
func unpack(t *testing.T, archive string) *image {
	dir := t.TempDir()
	run(t, "skopeo", "copy", "oci-archive:"+archive, "oci:"+dir+"/layout:x")
	run(t, "umoci", "unpack", "--image", dir+"/layout:x", dir+"/bundle")

	i := &image{root: dir + "/bundle/rootfs"}
	config := run(t, "skopeo", "inspect", "--config", "--raw", "oci-archive:"+archive)
	require.NoError(t, json.Unmarshal([]byte(config), i))
	return i
}

// newVolume returns a volume for a directory of the image. As in Docker, it begins as its copy.
func (i *image) newVolume(t *testing.T, dir string) string {
	volume := filepath.Join(t.TempDir(), "volume")
	run(t, "cp", "-a", i.root+dir, volume)
	return volume
}

// network is a network namespace with only a loopback device. enter.sh has its host names.
type network string

func newNetwork(t *testing.T) network {
	holder := exec.CommandContext(t.Context(), "sleep", "infinity")
	holder.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET}
	require.NoError(t, holder.Start())
	t.Cleanup(func() { holder.Wait() })

	n := network(fmt.Sprintf("--net=/proc/%d/ns/net", holder.Process.Pid))
	run(t, "nsenter", string(n), "ip", "link", "set", "lo", "up")
	return n
}

// service is a service of a compose file.
type service struct {
	t        *testing.T
	image    *image
	network  network
	env      []string
	command  string
	volumes  map[string]string // directories of this machine, by their paths in the container
	user     string
	writable bool // whether the root directory is
}

func newService(t *testing.T, i *image, env ...string) *service {
	return &service{t: t, image: i, network: newNetwork(t), env: env, volumes: map[string]string{}, user: i.Config.User}
}

// with returns a copy of the service with further variables.
func (s *service) with(env ...string) *service {
	changed := *s
	changed.env, changed.volumes = slices.Concat(s.env, env), maps.Clone(s.volumes)
	return &changed
}

// mountFile mounts a directory with one file.
func (s *service) mountFile(path, content string) {
	dir := s.t.TempDir()
	require.NoError(s.t, os.WriteFile(filepath.Join(dir, filepath.Base(path)), []byte(content), 0o644))
	s.volumes[filepath.Dir(path)] = dir
}

// container returns a command that runs words in a new container of the service.
func (s *service) container(words []string) *exec.Cmd {
	scratch, mode := s.t.TempDir(), "ro"
	if s.writable {
		mode = "rw"
	}
	enter := []string{string(s.network), "./enter.sh", s.image.root, scratch, mode}
	for target, source := range s.volumes {
		enter = append(enter, source+":"+target)
	}

	chroot := []string{"/usr/bin/unshare", "--root", scratch + "/root", "--wd", s.image.Config.WorkingDir}
	if uid, gid, found := strings.Cut(s.user, ":"); found {
		chroot = append(chroot, "--setuid", uid, "--setgid", gid)
	}

	ctx, cancel := context.WithTimeout(s.t.Context(), 2*patience)
	s.t.Cleanup(cancel)
	cmd := exec.CommandContext(ctx, "nsenter",
		slices.Concat(enter, []string{"--", "env", "-i"}, s.image.Config.Env, s.env, chroot, words)...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNS | syscall.CLONE_NEWPID}
	return cmd
}

// client returns a command that runs beside the service, with the same variables, volumes and
// network. etcdctl waits for a member that is still starting.
func (s *service) client(line string) *exec.Cmd {
	return s.with("ETCDCTL_DIAL_TIMEOUT=2m", "ETCDCTL_COMMAND_TIMEOUT=2m").container(strings.Fields(line))
}

// try runs a client, and returns its output.
func (s *service) try(line string) (string, error) {
	out, err := s.client(line).CombinedOutput()
	return string(out), err
}

// exec is try for a command that must succeed.
func (s *service) exec(line string) string {
	s.t.Helper()
	out, err := s.try(line)
	require.NoError(s.t, err, "%s: %s", line, out)
	return out
}

// fails is try for a command that must fail with a text.
func (s *service) fails(line, text string) {
	s.t.Helper()
	out, err := s.try(line)
	require.Error(s.t, err, "%s: %s", line, out)
	require.Contains(s.t, out, text)
}

// start starts the service.
func (s *service) start() *process {
	args := s.image.Config.Cmd
	if s.command != "" {
		args = strings.Fields(s.command)
	}
	return startProcess(s.t, s.container(slices.Concat(s.image.Config.Entrypoint, args)))
}

// up starts the service, and waits until it serves.
func (s *service) up() *process { return s.start().awaitReady() }

// upEtcd35 starts the real etcd 3.5 with the variables of the service, in its network.
func (s *service) upEtcd35(dataDir string) *process {
	etcd, err := harness.Etcd35Path()
	require.NoError(s.t, err)
	cmd := exec.CommandContext(s.t.Context(), "nsenter", string(s.network), etcd, "--data-dir", dataDir)
	cmd.Env = s.env
	return startProcess(s.t, cmd).awaitReady()
}

// process is a member that runs.
type process struct {
	t       *testing.T
	cmd     *exec.Cmd
	logFile string
	done    chan struct{}
}

func startProcess(t *testing.T, cmd *exec.Cmd) *process {
	p := &process{t: t, cmd: cmd, logFile: filepath.Join(t.TempDir(), "log"), done: make(chan struct{})}
	log, err := os.Create(p.logFile)
	require.NoError(t, err)
	defer log.Close()
	cmd.Stdout, cmd.Stderr = log, log
	require.NoError(t, cmd.Start())

	go func() {
		defer close(p.done)
		cmd.Wait()
	}()
	t.Cleanup(func() {
		<-p.done
		assert.NotContains(t, p.log(), password)
		if t.Failed() {
			t.Log(p.log())
		}
	})
	return p
}

func (p *process) log() string {
	text, _ := os.ReadFile(p.logFile)
	return string(text)
}

// becomesReady waits until the member serves clients or has ended.
func (p *process) becomesReady() bool {
	ticks, timeout := time.Tick(poll), time.After(patience)
	for !strings.Contains(p.log(), "ready to serve client requests") {
		select {
		case <-p.done:
			return false
		case <-timeout:
			p.t.Fatal("the member neither serves nor ends")
		case <-ticks:
		}
	}
	return true
}

func (p *process) awaitReady() *process {
	require.True(p.t, p.becomesReady(), "the member has ended")
	return p
}

// stop stops the member, and returns its exit status.
func (p *process) stop() int {
	require.NoError(p.t, p.cmd.Process.Signal(syscall.SIGTERM))
	<-p.done
	return p.cmd.ProcessState.ExitCode()
}
