//go:build kubeadm

package kubeadm

import (
	"context"
	"net/http"
	"os"
	"os/exec"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	core "k8s.io/api/core/v1"
	"sigs.k8s.io/yaml"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/tests/harness/kubelet"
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
				deadline.Sleep(ctx, poll)
			}
		}()
		if p.manifest != "" {
			n.runPod(ctx, p)
		}
		<-ctx.Done()
	}
}

// runPod runs the containers of a pod until ctx ends. The test fails if one is stopped because of a
// probe.
func (n *node) runPod(ctx context.Context, p *pod) {
	log, err := os.OpenFile(n.disk+"/log", os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if !assert.NoError(n.t, err) {
		return
	}
	defer log.Close()

	start := func(c core.Container) (*proc.Process, error) {
		cmd := n.command(p, c)
		cmd.Stdout, cmd.Stderr = log, log
		return proc.Start(cmd)
	}
	report := func(s kubelet.Status) {
		p.process.Store(s.Process)
		p.isReady.Store(s.Container.Ready)
		if s.IsRestarting() {
			p.failures.Add(1)
		}
		if s.FailedProbe != nil {
			n.t.Errorf("%s fails the probe %s", n.Name, s.FailedProbe.HTTPGet.Path)
		}
	}
	client := &http.Client{Transport: &http.Transport{DialContext: n.Network().Dial, DisableKeepAlives: true}}
	(&kubelet.Pod{
		Spec: p.Spec, Client: client, RestartDelay: restartDelay, Log: log, Start: start, Report: report,
	}).Run(ctx)
}

// command returns the command for a container, which sees only its image and its volumes.
func (n *node) command(p *pod, c core.Container) *exec.Cmd {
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

	return site.Container{
		Network: n.Network(), Image: imageRoot(c.Image), Scratch: scratch, Volumes: volumes,
		Env: []string{"PATH=/usr/local/bin"},
	}.Command(context.Background(), slices.Concat(c.Command, c.Args)...)
}
