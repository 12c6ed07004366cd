package pod

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// removalRetryDelay is the pause after a removal has failed. Each attempt also asks Kubernetes.
const removalRetryDelay = 250 * time.Millisecond

// FinishScaleDown removes the members of the pods that the StatefulSet no longer has. The caller
// must stop m only afterwards, because the removals need a quorum of the larger cluster.
//
// Usually the chart's job has removed these members. But a pod can join after that job, and kubectl
// does not wait for one. Pods that stay take part too, because a step to one replica restarts the
// remaining pod while the others stop.
//
// FinishScaleDown takes at most half of --shutdown-timeout. It only logs a failure.
func (p *Pod) FinishScaleDown(ctx context.Context, m Member) {
	if p.cfg.Pod.Release == "" { // this pod has no role in Kubernetes
		return
	}
	ctx, cancel := context.WithTimeout(ctx, p.cfg.ShutdownTimeout/2)
	defer cancel()

	replicas, err := p.readReplicas(ctx)
	if err != nil {
		// This is normal while a release is uninstalled.
		p.lg.Info("cannot read the number of replicas, so this pod removes no member before it stops", zap.Error(err))
		return
	}

	var cause error // the last failure that the end of ctx has not caused
	err = p.removeNext(ctx, m, replicas)
	for !errors.Is(err, membership.ErrShrunk) {
		if ctx.Err() == nil {
			cause = err
		}
		if err != nil && !deadline.Sleep(ctx, removalRetryDelay) {
			p.lg.Warn("failed to remove the members of the pods that a scale-down deletes",
				zap.Error(cmp.Or(cause, err)))
			return
		}

		// The operator may have set the number back meanwhile.
		if replicas, err = p.readReplicas(ctx); err == nil {
			err = p.removeNext(ctx, m, replicas)
		}
	}
}

// removeNext is Member.RemoveNext for the members of the pods above replicas.
func (p *Pod) removeNext(ctx context.Context, m Member, replicas int) error {
	// The chart allows only odd numbers. Any other, such as 0, stops pods for a while.
	if replicas%2 == 0 {
		return membership.ErrShrunk
	}
	return m.RemoveNext(ctx, func(other membership.Member) bool {
		release, number := diagnosis.FindPod(other.OriginalPeerURLs())
		return release == p.cfg.Pod.Release && number >= replicas
	})
}

// readReplicas returns the number of pods that the release's StatefulSet is to have.
func (p *Pod) readReplicas(ctx context.Context) (int, error) {
	api, err := p.connect()
	if err != nil {
		return 0, err
	}
	defer api.client.CloseIdleConnections()

	var scale struct{ Spec struct{ Replicas int } }
	err = api.call(ctx, http.MethodGet, api.locate(appsAPI, "statefulsets/"+p.cfg.Pod.Release+"/scale"), nil, &scale)
	return scale.Spec.Replicas, err
}
