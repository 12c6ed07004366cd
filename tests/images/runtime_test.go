//go:build images

package images

import (
	"context"
	"encoding/json"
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
	"github.com/dolmen-io/dolmen/tests/harness/proc"
	"github.com/dolmen-io/dolmen/tests/harness/site"
)

const patience = 3 * time.Minute

// run runs a program of this machine, which must succeed, and returns its output.
func run(t *testing.T, words ...string) string {
	t.Helper()
	return mustRun(t, exec.CommandContext(t.Context(), words[0], words[1:]...))
}

func mustRun(t *testing.T, cmd *exec.Cmd) string {
	t.Helper()
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%v: %s", cmd, out)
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

// service is a service of a compose file.
type service struct {
	t        *testing.T
	image    *image
	network  site.Network
	env      []string
	command  string
	volumes  map[string]string // directories of this machine, by their paths in the container
	user     string
	writable bool // whether the root directory is
}

func newService(t *testing.T, i *image, env ...string) *service {
	network, remove, err := site.NewNetwork()
	require.NoError(t, err)
	t.Cleanup(remove)
	return &service{t: t, image: i, network: network, env: env, volumes: map[string]string{}, user: i.Config.User}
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
	c := site.Container{
		Network: s.network, Image: s.image.root, Scratch: s.t.TempDir(), Writable: s.writable,
		Env: slices.Concat(s.image.Config.Env, s.env), Dir: s.image.Config.WorkingDir, User: s.user,
	}
	for target, source := range s.volumes {
		c.Volumes = append(c.Volumes, source+":"+target)
	}

	ctx, cancel := context.WithTimeout(s.t.Context(), 2*patience)
	s.t.Cleanup(cancel)
	return c.Command(ctx, words...)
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
	cmd := s.network.Command(s.t.Context(), etcd, "--data-dir", dataDir)
	cmd.Env = s.env
	return startProcess(s.t, cmd).awaitReady()
}

// process is a member that runs.
type process struct {
	*proc.Process
	t *testing.T
}

// startProcess starts a process that must never print the password.
func startProcess(t *testing.T, cmd *exec.Cmd) *process {
	p := &process{harness.StartProcess(t, cmd), t}
	t.Cleanup(func() {
		p.Kill()
		assert.NotContains(t, p.log(), password)
	})
	return p
}

func (p *process) log() string { return p.Output.String() }

// becomesReady waits until the member serves clients or has ended.
func (p *process) becomesReady() bool {
	_, err := p.AwaitText(patience, harness.ReadyLine)
	require.NotErrorIs(p.t, err, os.ErrDeadlineExceeded, "the member neither serves nor ends")
	return err == nil
}

func (p *process) awaitReady() *process {
	require.True(p.t, p.becomesReady(), "the member has ended")
	return p
}

// stop stops the member, and returns its exit status.
func (p *process) stop() int {
	require.NoError(p.t, p.Signal(syscall.SIGTERM))
	return p.ExitStatus()
}
