//go:build chart

package chart

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"os/exec"
	"sync/atomic"
	"syscall"
	"time"

	core "k8s.io/api/core/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/dolmen-io/dolmen/tests/harness/proc"
	"github.com/dolmen-io/dolmen/tests/harness/site"
)

const (
	// probeInterval is for pods that are not ready. It and restartDelay are shorter than in
	// Kubernetes.
	probeInterval, restartDelay = 500 * time.Millisecond, time.Second
	// imageUser and imageProgram are those of deploy/Dockerfile.
	imageUser    = 65532
	imageProgram = "/usr/local/bin/dolmen"
)

// pod is a pod with one container, which is a process with its own network and root directory.
type pod struct {
	*core.Pod // as it was created
	node      *node
	number    int
	log       *logBuffer
	terminate context.CancelFunc

	network             site.Network // valid while hasAddress is true
	hasAddress, isReady atomic.Bool
	environ             atomic.Pointer[[]string] // of the last container
	restarts            int32
}

func (p *pod) address() string { return fmt.Sprintf("10.244.%d.%d", 1+p.number/250, 1+p.number%250) }
func (p *pod) id() string      { return fmt.Sprint("pod", p.number) }
func (p *pod) path() string    { return pathOf(p.Namespace, "pods", p.Name) }

// retry calls step until it succeeds, and returns false if ctx ends before.
func (p *pod) retry(ctx context.Context, step func() error) bool {
	for logged := ""; ctx.Err() == nil; pause(ctx, probeInterval) {
		err := step()
		if err == nil {
			return true
		}
		if err.Error() != logged {
			logged = err.Error()
			fmt.Fprintln(p.log, "kubelet:", err)
		}
	}
	return false
}

// run runs the pod until ctx ends, and then removes it from Kubernetes.
func (p *pod) run(ctx context.Context) {
	defer p.node.call(http.MethodDelete, p.path(),
		meta.DeleteOptions{GracePeriodSeconds: new(int64(0)), Preconditions: &meta.Preconditions{UID: &p.UID}}, nil)
	if len(p.Spec.InitContainers) > 0 || len(p.Spec.Containers) != 1 || p.Spec.Containers[0].Lifecycle != nil {
		p.node.t.Errorf("pod %s has more than one container without hooks, which the stand-in does not run", p.Name)
	}

	if p.retry(ctx, p.schedule) && p.retry(ctx, p.mountVolumes) {
		if err := p.runInNetwork(ctx); err != nil {
			p.node.t.Errorf("connect pod %s: %v", p.Name, err)
		}
	}
	<-ctx.Done()
}

// schedule binds the pod to the node if its claims exist.
func (p *pod) schedule() error {
	for _, v := range p.Spec.Volumes {
		if v.PersistentVolumeClaim == nil {
			continue
		}
		var claim core.PersistentVolumeClaim
		if err := p.get("persistentvolumeclaims", v.PersistentVolumeClaim.ClaimName, &claim); err != nil {
			return err
		}
		if claim.DeletionTimestamp != nil {
			return fmt.Errorf("%s is being deleted", claim.Name)
		}
	}
	return p.node.call(http.MethodPost, p.path()+"/binding", core.Binding{
		ObjectMeta: meta.ObjectMeta{Name: p.Name, UID: p.UID},
		Target:     core.ObjectReference{Kind: "Node", Name: nodeName},
	}, nil)
}

// get reads an object in the namespace of the pod.
func (p *pod) get(resource, name string, result any) error {
	return p.node.call(http.MethodGet, pathOf(p.Namespace, resource, name), nil, result)
}

// runInNetwork is runContainer in a new network, which has a link to the bridge.
func (p *pod) runInNetwork(ctx context.Context) error {
	network, remove, err := site.NewNetwork()
	if err != nil {
		return err
	}
	defer remove()

	output, err := exec.Command("sh", "-ec", `
		ip link add name $0 up master bridge type veth peer name eth0 netns $1
		printf 'link set eth0 up\naddress add %s/16 dev eth0\nroute add default via %s\n' $2 $3 |
			nsenter --net=$1 ip -batch -`, p.id(), string(network), p.address(), hostAddress).CombinedOutput()
	if err != nil {
		return fmt.Errorf("%w: %s", err, output)
	}
	defer exec.Command("ip", "link", "delete", p.id()).Run()

	p.network = network
	p.hasAddress.Store(true)
	defer p.hasAddress.Store(false)
	p.runContainer(ctx)
	return nil
}

// runContainer runs the container as often as the restart policy says, or until ctx ends.
func (p *pod) runContainer(ctx context.Context) {
	for ; ; p.restarts++ {
		var container *proc.Process
		started := p.retry(ctx, func() error {
			args, environ, err := p.expandContainer()
			if err != nil {
				return err
			}
			p.environ.Store(&environ)
			cmd := p.command(context.Background(), args)
			cmd.Stdout, cmd.Stderr = p.log, p.log
			container, err = p.network.Start(cmd)
			return err
		})
		if !started {
			p.report(core.PodFailed, core.ContainerState{})
			return
		}

		code := p.supervise(ctx, container)
		fmt.Fprintln(p.log, "kubelet: the container has ended with status", code)
		state := core.ContainerState{
			Terminated: &core.ContainerStateTerminated{ExitCode: int32(code), FinishedAt: meta.Now()},
		}
		switch policy := p.Spec.RestartPolicy; {
		case code == 0 && policy != core.RestartPolicyAlways:
			p.report(core.PodSucceeded, state)
			return
		case ctx.Err() != nil || policy == core.RestartPolicyNever:
			p.report(core.PodFailed, state)
			return
		}
		p.report(core.PodRunning, state)
		pause(ctx, restartDelay)
	}
}

// command returns a command that runs the program of the image in the container.
func (p *pod) command(ctx context.Context, args []string) *exec.Cmd {
	ids := cmp.Or(p.Spec.SecurityContext, &core.PodSecurityContext{})
	orImage := func(id *int64) uint32 { return uint32(*cmp.Or(id, new(int64(imageUser)))) }
	user := &syscall.Credential{Uid: orImage(ids.RunAsUser), Gid: orImage(ids.RunAsGroup)}
	if ids.FSGroup != nil {
		user.Groups = []uint32{uint32(*ids.FSGroup)}
	}

	cmd := exec.CommandContext(ctx, imageProgram, args...)
	cmd.Dir, cmd.Env = "/", *p.environ.Load()
	cmd.SysProcAttr = &syscall.SysProcAttr{Chroot: p.root(), Credential: user}
	return cmd
}

// supervise probes a container until it ends, and returns its exit status. It stops the container
// when ctx ends, or when the startup or liveness probe has failed for as long as the pod allows.
func (p *pod) supervise(ctx context.Context, container *proc.Process) int {
	running := core.ContainerState{Running: &core.ContainerStateRunning{StartedAt: meta.Now()}}
	p.report(core.PodRunning, running)

	probing := container.WhileRunning(ctx)
	c := p.Spec.Containers[0]
	if c.ReadinessProbe == nil { // as in a job
		<-probing.Done()
	}
	vital, lived, failures := c.StartupProbe, time.Now(), int32(0)
	for ; probing.Err() == nil; pause(probing, probeInterval) {
		if p.isReady.Load() && time.Since(lived) < time.Duration(c.ReadinessProbe.PeriodSeconds)*time.Second {
			continue
		}
		if !p.probe(probing, vital) {
			if time.Since(lived) > time.Duration(vital.PeriodSeconds*vital.FailureThreshold)*time.Second {
				break
			}
			continue
		}
		vital, lived = c.LivenessProbe, time.Now()

		if failures++; p.probe(probing, c.ReadinessProbe) {
			failures = 0
		}
		isReady := failures == 0 || p.isReady.Load() && failures < c.ReadinessProbe.FailureThreshold
		if p.isReady.Swap(isReady) != isReady {
			p.report(core.PodRunning, running)
		}
	}

	p.isReady.Store(false)
	if err := container.Stop(time.Duration(*p.Spec.TerminationGracePeriodSeconds) * time.Second); err != nil {
		p.node.t.Errorf("pod %s/%s has not stopped within its grace period", p.Namespace, p.Name)
	}
	return container.ExitStatus()
}

// probe reports whether a probe succeeds.
func (p *pod) probe(ctx context.Context, probe *core.Probe) bool {
	port := probe.HTTPGet.Port.IntVal
	for _, named := range p.Spec.Containers[0].Ports {
		if named.Name == probe.HTTPGet.Port.StrVal {
			port = named.ContainerPort
		}
	}

	ctx, cancel := context.WithTimeout(ctx, time.Duration(probe.TimeoutSeconds)*time.Second)
	defer cancel()
	url := fmt.Sprintf("http://%s:%d%s", p.address(), port, probe.HTTPGet.Path)
	request, _ := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	response, err := p.node.client.Do(request)
	return err == nil && response.Body.Close() == nil && response.StatusCode < http.StatusBadRequest
}

// report writes the status of the pod.
func (p *pod) report(phase core.PodPhase, state core.ContainerState) {
	c, isReady := p.Spec.Containers[0], p.isReady.Load()
	ready := core.PodCondition{Type: core.PodReady, Status: core.ConditionFalse, LastTransitionTime: meta.Now()}
	if isReady {
		ready.Status = core.ConditionTrue
	}
	err := p.node.call(http.MethodPatch, p.path()+"/status", object{
		"metadata": object{"uid": p.UID},
		"status": core.PodStatus{
			Phase: phase, PodIP: p.address(), Conditions: []core.PodCondition{ready},
			ContainerStatuses: []core.ContainerStatus{
				{Name: c.Name, Image: c.Image, Ready: isReady, RestartCount: p.restarts, State: state},
			},
		},
	}, nil)
	if err != nil && !errors.Is(err, context.Canceled) {
		fmt.Fprintln(p.log, "kubelet:", err)
	}
}
