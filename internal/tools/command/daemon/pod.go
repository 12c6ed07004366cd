package daemon

import (
	"context"
	"net"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/pod"
)

// followPodRules wraps open for members of the Helm chart, whose flags name a Kubernetes pod. For
// such a member, the result calls pod.Prepare before open, and then runs Pod.Attend in the
// background, which records that the member serves or was removed. Other members are only opened.
func followPodRules(open opener, environ []string) opener {
	return func(ctx context.Context, cfg *config.Config, lg *zap.Logger) (runningMember, error) {
		if cfg.Pod.UID == "" {
			return open(ctx, cfg, lg)
		}
		apiServer := net.JoinHostPort(
			command.Getenv(environ, "KUBERNETES_SERVICE_HOST"), command.Getenv(environ, "KUBERNETES_SERVICE_PORT"))
		p, err := pod.Prepare(ctx, cfg, lg, apiServer)
		if err != nil {
			return nil, err
		}
		m, err := open(ctx, cfg, lg)
		if err != nil {
			return nil, err
		}

		// ctx ends only the opening, and Attend has to run as long as the member.
		attending, cancel := context.WithCancel(context.Background())
		attended := &podMember{runningMember: m, pod: p, cancel: cancel, done: make(chan struct{})}
		go func() {
			defer close(attended.done)
			if err := p.Attend(attending, m); err != nil {
				lg.Warn("failed to record that the member was removed", zap.Error(err))
			}
		}()
		return attended, nil
	}
}

// podMember is a member in a pod. It is done when the pod has noted why it has stopped.
type podMember struct {
	runningMember
	pod    *pod.Pod
	cancel context.CancelFunc
	done   chan struct{}
}

// Done implements runningMember.
func (m *podMember) Done() <-chan struct{} { return m.done }

// Stop implements runningMember.
func (m *podMember) Stop(ctx context.Context) error {
	m.pod.FinishScaleDown(ctx, m.runningMember)

	// If that has removed this member, the pod has to note it before the process ends.
	if chans.IsClosed(m.runningMember.Done()) {
		select {
		case <-m.done:
		case <-ctx.Done():
		}
	}

	m.cancel()
	return m.runningMember.Stop(ctx)
}
