// Package kubelet runs the containers of a pod as the kubelet of Kubernetes does: it starts,
// probes, stops and restarts them. The caller finds the pods, and gives the processes their files
// and their network.
package kubelet

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"time"

	core "k8s.io/api/core/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

// pollInterval is the time between retries, and between the probes of a container that is not
// ready. It is shorter than in Kubernetes.
const pollInterval = 500 * time.Millisecond

// Pod is a pod with one container and any number of init containers.
type Pod struct {
	Spec core.PodSpec
	// Address is the host of probes that name none.
	Address string
	// Client sends the probes, which must be of the kind httpGet.
	Client *http.Client
	// RestartDelay takes the place of Kubernetes' backoff.
	RestartDelay time.Duration
	// Log gets the kubelet's own lines.
	Log io.Writer

	// Start starts the process of a container. It is called again after an error.
	Start func(core.Container) (*proc.Process, error)
	// Report is called when a container has started, has ended, or has changed its readiness.
	Report func(Status)
}

// Status is the status of the pod and of its current container.
type Status struct {
	Phase     core.PodPhase
	Container core.ContainerStatus
	// Process is nil if the pod has ended before the container could start.
	Process *proc.Process

	// FailedProbe is the startup or liveness probe because of which the container was stopped.
	FailedProbe *core.Probe
	// StopError is set if the container has exceeded the grace period.
	StopError error
}

// IsRestarting reports whether the container has ended and will be started again.
func (s Status) IsRestarting() bool {
	return s.Phase == core.PodRunning && s.Container.State.Terminated != nil
}

// Run runs the init containers and then the container, as often as the restart policy says. When
// ctx ends, it stops the current one. It returns when no process is left.
func (p *Pod) Run(ctx context.Context) {
	policy := cmp.Or(p.Spec.RestartPolicy, core.RestartPolicyAlways)
	initPolicy := policy
	if policy == core.RestartPolicyAlways {
		initPolicy = core.RestartPolicyOnFailure
	}

	for _, c := range p.Spec.InitContainers {
		s := p.runContainer(ctx, c, initPolicy)
		if s.Phase == core.PodFailed {
			p.Report(s)
			return
		}
		s.Phase = core.PodPending
		p.Report(s)
	}
	p.Report(p.runContainer(ctx, p.Spec.Containers[0], policy))
}

// runContainer runs a container until it is not restarted any more. It returns the last status,
// and reports all others.
func (p *Pod) runContainer(ctx context.Context, c core.Container, policy core.RestartPolicy) Status {
	for restarts := int32(0); ; restarts++ {
		s := Status{Container: core.ContainerStatus{Name: c.Name, Image: c.Image, RestartCount: restarts}}
		start := func() (err error) {
			s.Process, err = p.Start(c)
			return err
		}
		if !Retry(ctx, p.Log, start) {
			s.Phase = core.PodFailed
			return s
		}

		s.Phase, s.Container.State.Running = core.PodRunning, &core.ContainerStateRunning{StartedAt: meta.Now()}
		p.Report(s)
		s.FailedProbe = p.supervise(s.Process.WhileRunning(ctx), c, s)

		// Services must not wait for the end of the process to drop the pod.
		if c.ReadinessProbe != nil && !s.Process.HasEnded() {
			p.Report(s)
		}
		grace := cmp.Or(p.Spec.TerminationGracePeriodSeconds, new(int64(core.DefaultTerminationGracePeriodSeconds)))
		s.StopError = s.Process.Stop(seconds(*grace))

		code := s.Process.ExitStatus()
		fmt.Fprintf(p.Log, "kubelet: %s of %s has ended with status %d\n", c.Name, c.Image, code)
		s.Container.State = core.ContainerState{
			Terminated: &core.ContainerStateTerminated{ExitCode: int32(code), FinishedAt: meta.Now()},
		}
		if s.Phase = phaseAfterExit(policy, code, ctx.Err() != nil); !s.IsRestarting() {
			return s
		}
		p.Report(s)
		deadline.Sleep(ctx, p.RestartDelay)
	}
}

// phaseAfterExit returns the phase of a pod whose container has ended. PodRunning means a restart.
func phaseAfterExit(policy core.RestartPolicy, code int, isTerminating bool) core.PodPhase {
	switch {
	case code == 0 && policy != core.RestartPolicyAlways:
		return core.PodSucceeded
	case isTerminating || policy == core.RestartPolicyNever:
		return core.PodFailed
	}
	return core.PodRunning
}

// supervise probes a container until ctx ends, and reports its readiness. It returns early with the
// startup or liveness probe, if that has failed for as long as it may. A container has all three
// probes or none.
func (p *Pod) supervise(ctx context.Context, c core.Container, s Status) (failed *core.Probe) {
	if c.ReadinessProbe == nil { // as in a job
		<-ctx.Done()
		return nil
	}

	vital, lived, failures := c.StartupProbe, time.Now(), int32(0)
	for ; ctx.Err() == nil; deadline.Sleep(ctx, pollInterval) {
		if s.Container.Ready && time.Since(lived) < seconds(c.ReadinessProbe.PeriodSeconds) {
			continue
		}
		if !p.probe(ctx, c, vital) {
			if time.Since(lived) > seconds(vital.PeriodSeconds*vital.FailureThreshold) {
				return vital
			}
			continue
		}
		vital, lived = c.LivenessProbe, time.Now()

		if failures++; p.probe(ctx, c, c.ReadinessProbe) {
			failures = 0
		}
		isReady := failures == 0 || s.Container.Ready && failures < c.ReadinessProbe.FailureThreshold
		if s.Container.Ready != isReady {
			s.Container.Ready = isReady
			p.Report(s)
		}
	}
	return nil
}

// probe reports whether a probe succeeds.
func (p *Pod) probe(ctx context.Context, c core.Container, probe *core.Probe) bool {
	get := probe.HTTPGet
	port := get.Port.IntVal
	for _, named := range c.Ports {
		if named.Name == get.Port.StrVal {
			port = named.ContainerPort
		}
	}
	url := "http://" + net.JoinHostPort(cmp.Or(get.Host, p.Address), fmt.Sprint(port)) + get.Path

	ctx, cancel := context.WithTimeout(ctx, seconds(probe.TimeoutSeconds))
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return false
	}
	response, err := p.Client.Do(request)
	return err == nil && response.Body.Close() == nil && response.StatusCode < http.StatusBadRequest
}

// Retry calls step until it succeeds, and logs each new error. It returns false if ctx ends before.
func Retry(ctx context.Context, log io.Writer, step func() error) bool {
	for logged := ""; ctx.Err() == nil; deadline.Sleep(ctx, pollInterval) {
		err := step()
		if err == nil {
			return true
		}
		if err.Error() != logged {
			logged = err.Error()
			fmt.Fprintln(log, "kubelet:", err)
		}
	}
	return false
}

func seconds[N int32 | int64](n N) time.Duration { return time.Duration(n) * time.Second }
