package proxy

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/state/auth"
)

// revocationInterval is the pause between two reads of the revocations. It is longer than a
// member's check, because each read is an entry in the raft log.
const revocationInterval = 5 * time.Second

// revocations is the proxy's copy of the cluster's revocations of certificates. Members see only
// the proxy's certificate, so the proxy has to refuse those of its clients.
type revocations struct {
	client *clientv3.Client // acts as root, who may list the roles
	lg     *zap.Logger

	// settled is closed after the first read, or when follow returns without one.
	settled chan struct{}
	last    atomic.Pointer[map[string]time.Time] // by name; nil before the first read
}

// connectAsRoot sets g.revocations if the proxy has the cluster key, and makes g's certificates
// follow them. cfg is a configuration for short calls to members.
func (g *GRPCProxy) connectAsRoot(cfg clientv3.Config) error {
	if g.cfg.RootTLS == nil {
		return nil
	}
	cfg.TLS = g.cfg.RootTLS
	client, err := clientv3.New(cfg)
	if err != nil {
		return fmt.Errorf("connect to the members: %w", err)
	}
	g.revocations = &revocations{client: client, lg: g.cfg.Logger, settled: make(chan struct{})}
	g.cfg.Certificates.FollowRevocations(g.revocations.revokedAt)
	return nil
}

// revokedAt implements certs.RevokedAt. It must not be called before await has returned true.
func (r *revocations) revokedAt(name string) (time.Time, bool) {
	at, found := (*r.last.Load())[name]
	return at, found
}

// await waits for the first read, and reports whether it has happened. It returns true at once if
// r is nil.
func (r *revocations) await() bool {
	if r == nil {
		return true
	}
	<-r.settled
	return r.last.Load() != nil
}

// follow reads the revocations again and again, until ctx ends. While reads fail, the last result
// stays in force.
func (r *revocations) follow(ctx context.Context) {
	settle := sync.OnceFunc(func() { close(r.settled) })
	defer settle()

	wasFailing := false
	for {
		err := r.read(ctx)
		pause := revocationInterval
		if err == nil {
			settle()
		} else {
			pause = maxConnectBackoff
		}

		if err != nil && !wasFailing && ctx.Err() == nil {
			r.lg.Warn("cannot read the revoked certificates from the members; trying again",
				zap.Bool("serves-clients", r.last.Load() != nil), zap.Error(err))
		}
		wasFailing = err != nil

		if !deadline.Sleep(ctx, pause) {
			return
		}
	}
}

func (r *revocations) read(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, ownTimeout)
	defer cancel()
	list, err := r.client.RoleList(ctx)
	if err != nil {
		return err
	}

	last := map[string]time.Time{}
	for _, role := range list.Roles {
		if found, ok := auth.ParseRevocation(role); ok && found.Time.After(last[found.Name]) {
			last[found.Name] = found.Time
		}
	}
	r.last.Store(&last)
	return nil
}
