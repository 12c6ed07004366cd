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

	"github.com/dolmen-io/dolmen/tests/harness/kubelet"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
	"github.com/dolmen-io/dolmen/tests/harness/site"
)

const (
	// restartDelay is shorter than in Kubernetes.
	restartDelay = time.Second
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
}

func (p *pod) address() string { return fmt.Sprintf("10.244.%d.%d", 1+p.number/250, 1+p.number%250) }
func (p *pod) id() string      { return fmt.Sprint("pod", p.number) }
func (p *pod) path() string    { return pathOf(p.Namespace, "pods", p.Name) }

// run runs the pod until ctx ends, and then removes it from Kubernetes.
func (p *pod) run(ctx context.Context) {
	defer p.node.call(http.MethodDelete, p.path(),
		meta.DeleteOptions{GracePeriodSeconds: new(int64(0)), Preconditions: &meta.Preconditions{UID: &p.UID}}, nil)
	if len(p.Spec.InitContainers) > 0 || len(p.Spec.Containers) != 1 || p.Spec.Containers[0].Lifecycle != nil {
		p.node.t.Errorf("pod %s has more than one container without hooks, which the stand-in does not run", p.Name)
	}

	if kubelet.Retry(ctx, p.log, p.schedule) && kubelet.Retry(ctx, p.log, p.mountVolumes) {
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
	(&kubelet.Pod{
		Spec: p.Spec, Address: p.address(), Client: p.node.client, RestartDelay: restartDelay, Log: p.log,
		Start: p.startContainer, Report: p.report,
	}).Run(ctx)
}

func (p *pod) startContainer(core.Container) (*proc.Process, error) {
	args, environ, err := p.expandContainer()
	if err != nil {
		return nil, err
	}
	p.environ.Store(&environ)
	cmd := p.command(context.Background(), args)
	cmd.Stdout, cmd.Stderr = p.log, p.log
	return p.network.Start(cmd)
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

// report writes the status of the pod.
func (p *pod) report(s kubelet.Status) {
	p.isReady.Store(s.Container.Ready)
	if s.StopError != nil {
		p.node.t.Errorf("pod %s/%s has not stopped within its grace period", p.Namespace, p.Name)
	}

	ready := core.PodCondition{Type: core.PodReady, Status: core.ConditionFalse, LastTransitionTime: meta.Now()}
	if s.Container.Ready {
		ready.Status = core.ConditionTrue
	}
	err := p.node.call(http.MethodPatch, p.path()+"/status", object{
		"metadata": object{"uid": p.UID},
		"status": core.PodStatus{
			Phase: s.Phase, PodIP: p.address(), Conditions: []core.PodCondition{ready},
			ContainerStatuses: []core.ContainerStatus{s.Container},
		},
	}, nil)
	if err != nil && !errors.Is(err, context.Canceled) {
		fmt.Fprintln(p.log, "kubelet:", err)
	}
}
