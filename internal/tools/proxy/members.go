package proxy

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	clientns "go.etcd.io/etcd/client/v3/namespace"
	"go.etcd.io/etcd/client/v3/naming/endpoints"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
)

// ownTimeout limits a login and a request for the member list.
const ownTimeout = 5 * time.Second

// ownClient is the client with which the proxy logs in as its own user. Calls of clients never use
// it.
type ownClient struct {
	cfg clientv3.Config // with the user

	mu     sync.Mutex
	client *clientv3.Client // nil before the first login
}

// useNamespace makes a client add a prefix to its keys, and remove it from those that it returns.
func useNamespace(client *clientv3.Client, prefix string) {
	if prefix != "" {
		client.KV = clientns.NewKV(client.KV, prefix)
		client.Watcher = clientns.NewWatcher(client.Watcher, prefix)
		client.Lease = clientns.NewLease(client.Lease, prefix)
	}
}

// clientForItself returns the client for the requests of the proxy itself. If GRPCConfig has a
// user, the first call logs in, which fails if no member answers.
func (g *GRPCProxy) clientForItself(ctx context.Context) (*clientv3.Client, error) {
	o := &g.own
	if o.cfg.Username == "" && g.cfg.RootTLS == nil {
		return g.client, nil
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.client != nil {
		return o.client, nil
	}

	cfg := o.cfg
	// The client is kept for later calls, so it must outlive ctx. It gets a context of its own,
	// which ctx cancels only during the login.
	lifetime, cancel := context.WithCancel(context.Background())
	cfg.Context, cfg.DialTimeout = lifetime, ownTimeout
	detach := context.AfterFunc(ctx, cancel)
	client, err := clientv3.New(cfg)
	wasCanceled := !detach() // ctx has ended during the login
	if wasCanceled || err != nil {
		cancel()
		if client != nil {
			_ = client.Close() // it reports only the cancellation
		}
		return nil, errors.Join(err, ctx.Err())
	}

	useNamespace(client, g.cfg.Namespace)
	client.SetEndpoints(g.client.Endpoints()...) // cfg has only the endpoints from the proxy's start
	o.client = client
	return client, nil
}

// openClients returns the clients with connections to members.
func (g *GRPCProxy) openClients() []*clientv3.Client {
	g.own.mu.Lock()
	defer g.own.mu.Unlock()
	all := []*clientv3.Client{g.client, g.longLivedClient}
	if g.own.client != nil {
		all = append(all, g.own.client)
	}
	if g.revocations != nil {
		all = append(all, g.revocations.client)
	}
	return all
}

// followMembers updates the endpoints from the member list once per SyncInterval, until ctx ends.
// If consecutive updates fail with the same error, it logs only the first failure.
func (g *GRPCProxy) followMembers(ctx context.Context) {
	ticker := time.NewTicker(g.cfg.SyncInterval)
	defer ticker.Stop()
	lastError := "" // empty if the last update has succeeded
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}

		err := g.updateEndpoints(ctx)
		switch {
		case err == nil:
			lastError = ""
		case ctx.Err() != nil || err.Error() == lastError: // nothing new to log
		case errors.Is(err, rpctypes.ErrUserEmpty):
			lastError = err.Error()
			g.cfg.Logger.Warn(
				"cannot update the endpoints from the member list, because authentication is on; name a user for the proxy with --user",
				zap.Error(err))
		default:
			lastError = err.Error()
			g.cfg.Logger.Warn("cannot update the endpoints from the member list; trying again",
				zap.Duration("interval", g.cfg.SyncInterval), zap.Error(err))
		}
	}
}

// updateEndpoints replaces the endpoints by the client URLs of the members. As in etcd's client, it
// leaves out learners, and members without a name, which have not started yet.
func (g *GRPCProxy) updateEndpoints(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, ownTimeout)
	defer cancel()
	client, err := g.clientForItself(ctx)
	if err != nil {
		return err
	}
	list, err := client.MemberList(ctx)
	if err != nil {
		return err
	}

	var endpoints []string
	for _, m := range list.Members {
		if m.Name != "" && !m.IsLearner {
			endpoints = append(endpoints, m.ClientURLs...)
		}
	}
	if len(endpoints) == 0 { // the old endpoints stay, or the proxy would have none
		return nil
	}

	level := zap.InfoLevel
	if slices.Equal(endpoints, g.client.Endpoints()) { // nothing new
		level = zap.DebugLevel
	}
	for _, c := range g.openClients() {
		c.SetEndpoints(endpoints...)
	}
	g.cfg.Logger.Log(level, "set etcd endpoints by autoSync", zap.Strings("endpoints", endpoints))
	return nil
}

const (
	// listTimeout limits the time to list the registered proxies. If it expires, the list has only
	// this proxy.
	listTimeout = 2 * time.Second
	// registerInterval is the pause after a failed registration.
	registerInterval = time.Second
)

// proxyMetadata is the metadata that a proxy registers with its URL, in etcd's format.
type proxyMetadata struct {
	Name string `json:"name"`
}

func hostname() string {
	name, _ := os.Hostname() // on an error the name stays empty
	return name
}

// listProxies returns the response to a request for the member list. It has proxies instead of
// members, so that clients that update their endpoints stay with the proxies.
func (g *GRPCProxy) listProxies(ctx context.Context) *pb.MemberListResponse {
	members := g.registeredProxies(ctx)
	if len(members) == 0 {
		members = []*pb.Member{{Name: hostname(), ClientURLs: []string{g.cfg.Registration.URL}}}
	}
	return &pb.MemberListResponse{Header: &pb.ResponseHeader{}, Members: members}
}

// registeredProxies returns the registered proxies in the form of members. ctx has the token of the
// client that has asked for the member list, so that client's permissions apply. It returns nil if
// proxies do not register or the list cannot be read.
func (g *GRPCProxy) registeredProxies(ctx context.Context) []*pb.Member {
	if g.cfg.Registration.Prefix == "" {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	manager, err := endpoints.NewManager(g.client, g.cfg.Registration.Prefix)
	if err != nil {
		return nil // NewManager only fails without a client or a prefix
	}
	all, err := manager.List(ctx)
	if err != nil {
		g.cfg.Logger.Warn("cannot list the registered proxies; the member list contains only this one", zap.Error(err))
		return nil
	}

	members := make([]*pb.Member, 0, len(all))
	for _, e := range all {
		var d proxyMetadata
		if text, ok := e.Metadata.(string); ok {
			_ = json.Unmarshal([]byte(text), &d) // an entry without this metadata has no name
		}
		members = append(members, &pb.Member{Name: d.Name, ClientURLs: []string{e.Addr}})
	}
	slices.SortFunc(members, func(a, b *pb.Member) int { return cmp.Compare(a.ClientURLs[0], b.ClientURLs[0]) })
	return members
}

// keepRegistered keeps this proxy registered until ctx ends, and then removes the registration.
func (g *GRPCProxy) keepRegistered(ctx context.Context) {
	for {
		session, err := g.registerOnce(ctx)
		if err != nil {
			if ctx.Err() == nil {
				g.cfg.Logger.Warn("cannot register this proxy; retrying",
					zap.String("prefix", g.cfg.Registration.Prefix), zap.Error(err))
			}
			if !deadline.Sleep(ctx, registerInterval) { // ctx has ended
				return
			}
			continue
		}

		g.cfg.Logger.Info("registered this proxy", zap.String("prefix", g.cfg.Registration.Prefix),
			zap.String("url", g.cfg.Registration.URL))
		select {
		case <-session.Done():
			g.cfg.Logger.Warn("the registration of this proxy has expired; registering it again")
		case <-ctx.Done():
			if err := session.Close(); err != nil {
				g.cfg.Logger.Warn("cannot remove the registration of this proxy; it expires",
					zap.Int("ttl", g.cfg.Registration.TTL), zap.Error(err))
			}
			return
		}
	}
}

// registerOnce writes the URL of this proxy below the prefix, with a lease. The session that it
// returns keeps the lease alive.
func (g *GRPCProxy) registerOnce(ctx context.Context) (*concurrency.Session, error) {
	client, err := g.clientForItself(ctx)
	if err != nil {
		return nil, fmt.Errorf("log in: %w", err)
	}

	// The lease is granted here and not by NewSession, so that ctx can end the request. The session
	// does not get ctx, because it must revoke the lease after ctx has ended. It uses the TTL only
	// as the timeout of that revocation.
	lease, err := client.Grant(ctx, int64(g.cfg.Registration.TTL))
	if err != nil {
		return nil, fmt.Errorf("grant a lease: %w", err)
	}
	session, err := concurrency.NewSession(client, concurrency.WithLease(lease.ID),
		concurrency.WithTTL(g.cfg.Registration.TTL))
	if err != nil {
		return nil, fmt.Errorf("keep the lease alive: %w", err)
	}

	// The next two calls cannot fail here, so their error paths do not close the session: the
	// metadata is one string, and NewManager only fails without a client or a prefix.
	about, err := json.Marshal(proxyMetadata{Name: hostname()})
	if err != nil {
		return nil, err
	}
	manager, err := endpoints.NewManager(client, g.cfg.Registration.Prefix)
	if err != nil {
		return nil, err
	}
	entry := endpoints.Endpoint{Addr: g.cfg.Registration.URL, Metadata: string(about)}
	if err := manager.AddEndpoint(ctx, g.cfg.Registration.Prefix+"/"+g.cfg.Registration.URL, entry,
		clientv3.WithLease(lease.ID)); err != nil {
		_ = session.Close() // if this fails, the lease expires
		return nil, fmt.Errorf("write the entry: %w", err)
	}
	return session, nil
}
