package proxy

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/rpc"
	"github.com/dolmen-io/dolmen/internal/state/auth"
)

const (
	// revocationTimeout limits one read of the revocations.
	revocationTimeout = 2 * time.Second
	// revocationsMaxAge is how long the proxy forwards calls after a read. It leaves time for a read
	// at a member that hangs, and for another one.
	revocationsMaxAge = 5 * time.Second
)

// revocations is the proxy's copy of the cluster's revocations of certificates. Members see only
// the proxy's certificate, so the proxy has to refuse those of its clients.
type revocations struct {
	client *clientv3.Client
	lg     *zap.Logger
	last   atomic.Pointer[revocationList] // only follow writes it
}

// revocationList is the result of a read. It never changes.
type revocationList struct {
	times    map[string]time.Time // by name
	readAt   time.Time            // zero before the first read
	replaced chan struct{}        // closed when there is a newer list
}

// connectForRevocations sets g.revocations if the proxy enforces them, and makes g's certificates
// follow them. cfg is a configuration for short calls to members.
func (g *GRPCProxy) connectForRevocations(cfg clientv3.Config) error {
	if !g.cfg.EnforcesRevocations {
		return nil
	}
	cfg.TLS = cmp.Or(g.cfg.RootTLS, cfg.TLS)
	client, err := clientv3.New(cfg)
	if err != nil {
		return fmt.Errorf("connect to the members: %w", err)
	}

	g.revocations = &revocations{client: client, lg: g.cfg.Logger}
	g.revocations.last.Store(&revocationList{times: map[string]time.Time{}, replaced: make(chan struct{})})
	g.cfg.Certificates.FollowRevocations(g.revocations.revokedAt)
	return nil
}

// revokedAt implements certs.RevokedAt.
func (r *revocations) revokedAt(name string) (time.Time, bool) {
	at, found := r.last.Load().times[name]
	return at, found
}

// admit returns an error if the certificate of a call is revoked. It first waits for a recent list,
// because a certificate may have been revoked while the proxy reached no member. A nil r admits
// every call.
func (r *revocations) admit(ctx context.Context) error {
	if r == nil {
		return nil
	}
	for list := r.last.Load(); time.Since(list.readAt) > revocationsMaxAge; list = r.last.Load() {
		select {
		case <-list.replaced:
		case <-ctx.Done():
			return status.FromContextError(ctx.Err()).Err()
		}
	}

	info, _ := rpc.CallMetadataOf(ctx).Peer().AuthInfo.(credentials.TLSInfo)
	if len(r.last.Load().times) == 0 || len(info.State.PeerCertificates) == 0 {
		return nil
	}
	name, issued := certs.IssueOf(info.State.PeerCertificates[0])
	if at, found := r.revokedAt(name); found && issued.IsRevoked(at, time.Now()) {
		return status.Errorf(codes.PermissionDenied, "dolmen: the certificates for %q were revoked", name)
	}
	return nil
}

// follow reads the revocations again and again, until ctx ends.
func (r *revocations) follow(ctx context.Context) {
	wasFailing, wasDenied := false, false
	for {
		err := r.read(ctx)
		if rpcerr.IsDenied(err) {
			err = fmt.Errorf("%w; the members must run Dolmen, and must verify the proxy's --cert. "+
				"Otherwise give the proxy --cluster-key, or --accept-open to serve revoked certificates", err)
		}
		if err != nil && (!wasFailing || (rpcerr.IsDenied(err) && !wasDenied)) && ctx.Err() == nil {
			r.lg.Warn("cannot read the revoked certificates from a member; calls wait until that succeeds again",
				zap.Error(err))
		}
		wasFailing, wasDenied = err != nil, rpcerr.IsDenied(err)

		pause := certs.CheckInterval
		if wasFailing && !wasDenied {
			pause = minConnectBackoff
		}
		if !deadline.Sleep(ctx, pause) {
			return
		}
	}
}

// read adds the revocations that one member knows. That member may lag, so a revocation that it
// lacks counts as lifted only after a linearizable read.
func (r *revocations) read(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, revocationTimeout)
	defer cancel()
	reported, _, err := r.list(ctx, "true")
	if err != nil {
		return err
	}

	times := maps.Clone(reported)
	for name, at := range r.last.Load().times {
		if at.After(times[name]) {
			times[name] = at
		}
	}
	r.publish(times)

	if !maps.EqualFunc(times, reported, time.Time.Equal) {
		// Without a quorum, the revocations stay.
		if confirmed, isConfirmed, _ := r.list(ctx, protocol.ConfirmedRevocations); isConfirmed {
			r.publish(confirmed)
		}
	}
	return nil
}

// list returns the last revocation of each name. mode is the value of protocol.RevocationsField.
func (r *revocations) list(ctx context.Context, mode string) (_ map[string]time.Time, isConfirmed bool, _ error) {
	response, err := r.client.RoleList(metadata.AppendToOutgoingContext(ctx, protocol.RevocationsField, mode))
	if err != nil {
		return nil, false, err
	}
	times := map[string]time.Time{}
	for _, role := range response.Roles {
		if found, ok := auth.ParseRevocation(role); ok && found.Time.After(times[found.Name]) {
			times[found.Name] = found.Time
		}
	}
	return times, response.Header.GetRevision() != 0, nil
}

func (r *revocations) publish(times map[string]time.Time) {
	old := r.last.Swap(&revocationList{times: times, readAt: time.Now(), replaced: make(chan struct{})})
	close(old.replaced)
}
