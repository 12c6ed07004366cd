//go:build kubeadm

package kubeadm

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"slices"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	core "k8s.io/api/core/v1"
	"sigs.k8s.io/yaml"

	"github.com/dolmen-io/dolmen/tests/harness/proc"
	"github.com/dolmen-io/dolmen/tests/harness/site"
)

// These are shorter than in Kubernetes.
const poll, restartDelay = 200 * time.Millisecond, 2 * time.Second

// node is a control-plane node. Its stand-in for the kubelet runs the static pod of etcd.
type node struct {
	*site.Machine
	t *testing.T

	// disk has the node's /etc/kubernetes and /var/lib/etcd, and the output of its containers.
	disk string
	// pod is replaced after the containers of the previous pod have ended.
	pod atomic.Pointer[pod]
}

// pod is one version of the manifest. It has no containers if there is no manifest.
type pod struct {
	core.Pod
	manifest string
	logStart int // the length of the node's log before this pod

	isReady  atomic.Bool
	failures atomic.Int32 // how often a container has ended by itself, except a completed init container
	process  atomic.Pointer[proc.Process]
}

// read returns the content of a file of the node, "" if there is none.
func (n *node) read(path string) string {
	text, _ := os.ReadFile(n.disk + path)
	return string(text)
}

// runKubelet follows the manifest until the test ends.
func (n *node) runKubelet() {
	for n.t.Context().Err() == nil {
		p := &pod{manifest: n.read(manifestPath), logStart: len(n.read("/log"))}
		assert.NoError(n.t, yaml.UnmarshalStrict([]byte(p.manifest), &p.Pod))
		n.pod.Store(p)

		ctx, terminate := context.WithCancel(n.t.Context())
		go func() {
			defer terminate()
			for ctx.Err() == nil && n.read(manifestPath) == p.manifest {
				pause(ctx, poll)
			}
		}()
		for _, c := range slices.Concat(p.Spec.InitContainers, p.Spec.Containers) {
			n.runContainer(ctx, p, c)
		}
		<-ctx.Done()
	}
}

// runContainer restarts a container until ctx ends, or until an init container succeeds.
func (n *node) runContainer(ctx context.Context, p *pod, c core.Container) {
	log, err := os.OpenFile(n.disk+"/log", os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if !assert.NoError(n.t, err) {
		return
	}
	defer log.Close()

	for ; ctx.Err() == nil; pause(ctx, restartDelay) {
		cmd := n.command(ctx, p, c)
		cmd.Stdout, cmd.Stderr = log, log
		process, err := proc.Start(cmd)
		if err != nil {
			fmt.Fprintln(log, "kubelet:", err)
			continue
		}
		p.process.Store(process)

		isInit := c.Name != p.Spec.Containers[0].Name
		if !isInit {
			n.supervise(process.WhileRunning(context.Background()), p, c)
		}
		status := process.ExitStatus()

		fmt.Fprintf(log, "kubelet: %s of %s has ended: exit status %d\n", c.Name, c.Image, status)
		if ctx.Err() != nil || isInit && status == 0 {
			return
		}
		p.failures.Add(1)
	}
}

// command returns the command for a container, which sees only its image and its volumes.
func (n *node) command(ctx context.Context, p *pod, c core.Container) *exec.Cmd {
	var volumes []string
	for _, dir := range []string{"/lib", "/lib64"} { // the programs of the tests are not linked statically
		if _, err := os.Stat(dir); err == nil {
			volumes = append(volumes, dir+":"+dir)
		}
	}
	for _, mount := range c.VolumeMounts {
		i := slices.IndexFunc(p.Spec.Volumes, func(v core.Volume) bool { return v.Name == mount.Name })
		volumes = append(volumes, n.disk+p.Spec.Volumes[i].HostPath.Path+":"+mount.MountPath)
	}

	cmd := site.Container{
		Network: n.Network(), Image: imageRoot(c.Image), Scratch: scratch, Volumes: volumes,
		Env: []string{"PATH=/usr/local/bin"},
	}.Command(ctx, slices.Concat(c.Command, c.Args)...)
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
	cmd.WaitDelay = core.DefaultTerminationGracePeriodSeconds * time.Second
	return cmd
}

// supervise probes a container until ctx ends. The test fails if the kubelet would kill it.
func (n *node) supervise(ctx context.Context, p *pod, c core.Container) {
	defer p.isReady.Store(false)
	for vital, lived := c.StartupProbe, time.Now(); ctx.Err() == nil; pause(ctx, poll) {
		isAlive := n.probe(ctx, c, vital)
		if isAlive {
			vital, lived = c.LivenessProbe, time.Now()
		} else if time.Since(lived) > time.Duration(vital.PeriodSeconds*vital.FailureThreshold)*time.Second {
			n.t.Errorf("%s fails the probe %s", n.Name, vital.HTTPGet.Path)
			return
		}
		p.isReady.Store(isAlive && n.probe(ctx, c, c.ReadinessProbe))
	}
}

// probe reports whether a probe succeeds.
func (n *node) probe(ctx context.Context, c core.Container, probe *core.Probe) bool {
	get := probe.HTTPGet
	i := slices.IndexFunc(c.Ports, func(p core.ContainerPort) bool { return p.Name == get.Port.StrVal })
	url := fmt.Sprintf("http://%s%s", net.JoinHostPort(get.Host, fmt.Sprint(c.Ports[i].ContainerPort)), get.Path)

	client := http.Client{
		Transport: &http.Transport{DialContext: n.Network().Dial, DisableKeepAlives: true},
		Timeout:   time.Duration(probe.TimeoutSeconds) * time.Second,
	}
	request, _ := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	response, err := client.Do(request)
	return err == nil && response.Body.Close() == nil && response.StatusCode < http.StatusBadRequest
}

func pause(ctx context.Context, d time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(d):
	}
}
