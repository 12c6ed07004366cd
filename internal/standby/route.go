package standby

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
)

// route is the way by which etcd sends a snapshot.
type route struct {
	gateway *gateway // nil for gRPC
	// gatewayErr is not nil if etcd ignores the deadline, because its gateway is unusable.
	gatewayErr error
}

func (r route) close() {
	if r.gateway != nil {
		r.gateway.close()
	}
}

// chooseRoute prefers a route on which etcd enforces the deadline. The caller must close the route.
func (s *session) chooseRoute(ctx context.Context, cluster uint64) (route, error) {
	version := s.gauge.usage().version
	if enforcesDeadline(version, s.data.TLS != nil) {
		return route{}, nil
	}

	gateway := s.data.newGateway()
	err := gateway.check(ctx, cluster)
	if err == nil {
		return route{gateway: gateway}, nil
	}
	gateway.close()
	switch {
	case errors.Is(err, errOnlyGRPC) && enforcesDeadline(version, false): // gRPC has its own server
		return route{}, nil
	case ctx.Err() != nil, os.IsTimeout(err), errors.Is(err, context.DeadlineExceeded):
		return route{}, err // a broken link is no reason to do without the gateway
	}
	return route{gatewayErr: err}, nil
}

// reportRoute lets `dolmen status` say beforehand that etcd would ignore a snapshot's deadline.
func (s *session) reportRoute(ctx context.Context, cluster uint64) {
	if r, err := s.chooseRoute(ctx, cluster); err == nil {
		r.close()
		s.reportWork(func(w *work) { w.gatewayErr = r.gatewayErr })
	}
}

// planDownloadBy is planDownload for a route.
func (s *session) planDownloadBy(ctx context.Context, r route) (u usage, limit time.Duration, err error) {
	if u, limit, err = s.planDownload(ctx); err != nil || r.gatewayErr == nil {
		return u, limit, err
	}
	growth, _ := s.gauge.growth() // the plan has waited for it
	if err := checkHoldWithoutDeadline(u, growth, limit); err != nil {
		return u, 0, fmt.Errorf("%w; the gateway's error is: %s", err, r.gatewayErr.Error())
	}
	return u, limit, nil
}

// checkHeadroom returns an errNoHeadroom if the source is an etcd that could not afford a copy now.
// It only reads, and returns nil if it cannot find out.
func (s *Site) checkHeadroom(ctx context.Context, endpoints []string) error {
	ctx, cancel := context.WithTimeout(ctx, 2*requestTimeout)
	defer cancel()
	l, p, err := s.connect(ctx, endpoints, s.askDetails)
	if err == nil {
		defer l.close()
		err = (&session{leader: &leader{Site: s}, control: l, data: l}).rehearseDownload(ctx, p)
	}
	if errors.Is(err, errNoHeadroom) {
		return err
	}
	return nil
}

// rehearseDownload does what precedes the download from a source at p.
func (s *session) rehearseDownload(ctx context.Context, p *position) error {
	if !p.isEtcd {
		return nil
	}
	stop, err := s.startGauge(ctx)
	if err != nil {
		return err
	}
	defer stop()

	r, err := s.chooseRoute(ctx, p.Cluster)
	if err != nil {
		return err
	}
	defer r.close()
	_, _, err = s.planDownloadBy(ctx, r)
	return err
}

// killIfFrozen bounds a hold whose deadline etcd ignores, until ctx ends. TCP ends such a hold if
// this machine vanishes, but not if this process is frozen.
func (s *session) killIfFrozen(ctx context.Context, killAfter time.Duration, gatewayErr error) {
	bound := zap.Duration("killed-if-frozen-for", killAfter.Round(time.Second))
	if cancel, err := deadline.KillAfter(killAfter); err != nil {
		bound = zap.NamedError("unbounded-if-frozen", err)
	} else {
		context.AfterFunc(ctx, cancel)
	}
	s.Logger.Warn("etcd's JSON gateway is unusable, so etcd may keep its snapshot open if this member vanishes",
		zap.Error(gatewayErr), bound)
}
