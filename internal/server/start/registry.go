package start

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/telemetry"
)

// DiscoveryError wraps every error of a discovery, through a registry or DNS. It has the text of
// the wrapped error.
type DiscoveryError struct{ error }

// Unwrap returns the wrapped error.
func (e *DiscoveryError) Unwrap() error { return e.error }

// Errors of Registry.Join. Their texts begin like those of etcd.
var (
	// ErrRegistry wraps all others.
	ErrRegistry = errors.New("failed to join discovery cluster")

	ErrSizeNotFound    = errors.New("discovery: size key not found")
	ErrBadSize         = errors.New("discovery: size key is bad")
	ErrRegistryFull    = errors.New("discovery: cluster is full")
	ErrInvalidPeerURL  = errors.New("discovery: invalid peer URL")
	ErrDuplicateMember = errors.New("discovery: two members have the same name or URL")
)

const (
	// registryPrefix is the prefix of all keys in the registry, as in etcd. The token of a cluster
	// follows it.
	registryPrefix = "/_etcd/registry"
	// initialBackoff is the backoff after the first failed request. It doubles up to maxBackoff,
	// which is the same as in etcd.
	initialBackoff = time.Second
	maxBackoff     = 256 * time.Second
	// registryPoll is the longest time between two reads of the registrations while some are
	// missing. A watch usually triggers the next read earlier.
	registryPoll = 10 * time.Second
	// maxRegistrations limits how many registrations are read. They are read from the oldest on,
	// and the oldest ones form the cluster.
	maxRegistrations = 1000
	// maxResponseBytes bounds a response of the registry.
	maxResponseBytes = 16 << 20
)

// Registry is etcd's discovery service: a running cluster in which the members of a new cluster
// register, and so find each other.
type Registry struct {
	// Client configures the connection to the registry. Its RequestTimeout is the timeout of each
	// request.
	Client clientv3.ConfigSpec

	// Token names the new cluster. The operator must have written the size of the cluster to the
	// registry, below this token.
	Token string
}

// registryJoiner is one call of Registry.Join.
type registryJoiner struct {
	lg      *zap.Logger
	cfg     Registry
	self    config.InitialCluster // has only this member
	client  *clientv3.Client
	backoff time.Duration // the backoff after the next failure
}

// Join registers this member, waits until the registry has as many members as the new cluster
// needs, and returns these members in the form of --initial-cluster. If more members register, the
// oldest registrations form the cluster. A member that registers again after a restart keeps its
// place. self has only this member. Failed requests are retried until ctx ends.
//
// Errors: ErrSizeNotFound, ErrBadSize, ErrRegistryFull, ErrInvalidPeerURL, ErrDuplicateMember,
// those of certificates, users and permissions, and ctx's.
func (r Registry) Join(ctx context.Context, lg *zap.Logger, self config.InitialCluster) (string, error) {
	lg = lg.With(zap.String("discovery-token", r.Token), zap.Strings("discovery-endpoints", r.Client.Endpoints))
	j := &registryJoiner{lg: lg, cfg: r, self: self, backoff: initialBackoff}
	cluster, err := j.join(ctx)
	if j.client != nil {
		_ = j.client.Close()
	}

	if err != nil {
		return "", &DiscoveryError{fmt.Errorf("%w (%w)", ErrRegistry, err)}
	}
	lg.Info("discovery joined cluster successfully", zap.String("cluster", cluster))
	return cluster, nil
}

// join registers this member, and waits until the registry has all members of the new cluster. It
// returns them in the form of --initial-cluster.
func (j *registryJoiner) join(ctx context.Context) (string, error) {
	if err := j.retry(ctx, "connect", j.connect); err != nil {
		return "", err
	}

	// Do not register if other members already fill the cluster. readRegistrations then fails.
	if _, err := j.readRegistrations(ctx); err != nil {
		return "", err
	}
	if err := j.retry(ctx, "register member itself", j.registerSelf); err != nil {
		return "", err
	}
	j.lg.Info("register member itself successfully", zap.String("memberKey", j.key()),
		zap.String("memberInfo", j.self.String()))

	for {
		r, err := j.readRegistrations(ctx)
		if err != nil {
			return "", err
		}
		if len(r.members) >= r.size {
			j.lg.Info("found all needed peers from discovery service", zap.Int("clusterSize", r.size),
				zap.Int("found-peers", len(r.members)))
			return r.initialCluster()
		}

		j.lg.Info("waiting for peers from discovery service",
			zap.Int("clusterSize", r.size), zap.Int("found-peers", len(r.members)),
			zap.Strings("found", r.values()), zap.Duration("next-look-within", registryPoll),
			telemetry.WaitsFor(fmt.Sprintf("%d more members in the discovery service", r.size-len(r.members))))
		if err := j.awaitChange(ctx, r.revision); err != nil {
			return "", err
		}
	}
}

// connect creates the client for the registry. If the flags name a user, the client also logs in.
func (j *registryJoiner) connect(ctx context.Context) error {
	cfg, err := j.clientConfig()
	if err != nil {
		return rpcerr.Final(fmt.Errorf("read the certificates of --discovery-*: %w", err))
	}

	cfg.Context, cfg.Logger, cfg.MaxCallRecvMsgSize =
		ctx, j.lg.WithOptions(telemetry.AtLeast(zap.WarnLevel)), maxResponseBytes
	j.client, err = clientv3.New(*cfg)
	return err
}

// clientConfig returns the configuration of the client. It reads certificate files as a member
// does, because etcd's client accepts fewer forms.
func (j *registryJoiner) clientConfig() (*clientv3.Config, error) {
	spec := j.cfg.Client
	secure := cmp.Or(spec.Secure, &clientv3.SecureConfig{})
	access := remote.Access{
		Endpoints: spec.Endpoints, CACert: secure.Cacert, Cert: secure.Cert, Key: secure.Key,
		SkipVerify: secure.InsecureSkipVerify, FlagPrefix: "discovery-",
	}
	if !access.HasFiles() {
		return clientv3.NewClientConfig(&spec, j.lg)
	}

	spec.Secure = nil
	cfg, err := clientv3.NewClientConfig(&spec, j.lg)
	if err == nil {
		cfg.TLS, err = access.TLSConfig()
	}
	return cfg, err
}

// retry calls do until it succeeds, ctx ends, or the error is final. It waits longer after each
// failure. what names the task for log lines.
func (j *registryJoiner) retry(ctx context.Context, what string, do func(context.Context) error) error {
	for {
		err := do(ctx)
		switch {
		case err == nil:
			j.backoff = initialBackoff
			return nil
		case ctx.Err() != nil:
			return errors.Join(ctx.Err(), err)
		case rpcerr.IsFinal(err), errors.Is(err, clientv3.ErrNoAvailableEndpoints): // the flags name none
			return fmt.Errorf("%s: %w", what, err)
		}

		j.lg.Warn("retry connecting to discovery service", zap.String("reason", what),
			zap.Duration("backoff", j.backoff), zap.Error(err))
		if !deadline.Sleep(ctx, j.backoff) {
			return ctx.Err()
		}
		j.backoff = min(2*j.backoff, maxBackoff)
	}
}

// retryRequest is retry for a single request to the registry: each attempt has the timeout of a
// request.
func (j *registryJoiner) retryRequest(ctx context.Context, what string, do func(context.Context) error) error {
	return j.retry(ctx, what, func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, j.cfg.Client.RequestTimeout)
		defer cancel()
		return do(ctx)
	})
}

func (j *registryJoiner) prefix() string { return path.Join(registryPrefix, j.cfg.Token) }
func (j *registryJoiner) key() string    { return j.membersPrefix() + types.ID(j.self.Self.ID).String() }

// membersPrefix returns the prefix of the keys under which members register. It ends with a slash,
// unlike the prefix that etcd uses.
func (j *registryJoiner) membersPrefix() string { return path.Join(j.prefix(), "members") + "/" }

// registerSelf writes this member and its peer URLs to the registry.
func (j *registryJoiner) registerSelf(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, j.cfg.Client.RequestTimeout)
	defer cancel()
	_, err := j.client.Put(ctx, j.key(), j.self.String())
	return err
}

// registeredCluster is the registry's content for the new cluster.
type registeredCluster struct {
	size     int            // the number of members that the cluster needs
	members  []registration // the oldest first, at most maxRegistrations
	revision int64          // the revision of the registry at which members was read
}

// registration is the registration of one member. The value has the form of --initial-cluster.
type registration struct {
	key, value string
}

// readRegistrations reads the size of the new cluster and its registrations, the oldest first. It
// logs and skips a registration that lacks the "=" of name=URL. It returns ErrRegistryFull if the
// members that have registered before this one already fill the cluster. After any error, the
// caller must not use r.
func (j *registryJoiner) readRegistrations(ctx context.Context) (r registeredCluster, err error) {
	if r.size, err = j.readSize(ctx); err != nil {
		return r, err
	}

	var res *clientv3.GetResponse
	err = j.retryRequest(ctx, "cluster status check", func(ctx context.Context) (err error) {
		res, err = j.client.Get(ctx, j.membersPrefix(), clientv3.WithPrefix(), clientv3.WithLimit(maxRegistrations),
			clientv3.WithSort(clientv3.SortByCreateRevision, clientv3.SortAscend))
		return err
	})
	if err != nil {
		return r, err
	}

	r.revision = res.Header.GetRevision()
	for _, kv := range res.Kvs {
		m := registration{key: strings.TrimSpace(string(kv.GetKey())), value: strings.TrimSpace(string(kv.GetValue()))}
		if !strings.Contains(m.value, "=") {
			j.lg.Warn("invalid peer info returned from discovery service", zap.String("memberKey", m.key),
				zap.String("memberInfo", m.value))
			continue
		}
		r.members = append(r.members, m)
	}

	// ahead is the number of members that have registered before this one.
	ahead := slices.IndexFunc(r.members, func(m registration) bool { return m.key == j.key() })
	if ahead < 0 { // this member has not registered yet
		ahead = len(r.members)
	}
	if ahead >= r.size {
		return r, fmt.Errorf(
			"%w: its %d members are %s; begin each cluster with its own token, and store its size in %s",
			ErrRegistryFull, r.size, strings.Join(r.values()[:r.size], " "), j.sizeKey())
	}
	return r, nil
}

func (j *registryJoiner) sizeKey() string { return path.Join(j.prefix(), "_config/size") }

// readSize reads how many members the new cluster needs. The operator has written this number to
// the registry.
func (j *registryJoiner) readSize(ctx context.Context) (int, error) {
	var res *clientv3.GetResponse
	err := j.retryRequest(ctx, "cluster status check", func(ctx context.Context) (err error) {
		res, err = j.client.Get(ctx, j.sizeKey())
		return err
	})
	if err != nil {
		return 0, err
	}

	if len(res.Kvs) == 0 {
		return 0, fmt.Errorf("%w: write the number of members to %s", ErrSizeNotFound, j.sizeKey())
	}
	text := string(res.Kvs[0].GetValue())
	size, err := strconv.Atoi(text)
	if err != nil || size <= 0 {
		return 0, fmt.Errorf("%w: %s is %.40q, which is not a positive number", ErrBadSize, j.sizeKey(), text)
	}
	return size, nil
}

// awaitChange waits until the registrations have changed after the given revision, but at most for
// registryPoll. If its watch fails, it waits for that whole time, so that the caller falls back to
// polling. It returns an error only if ctx has ended.
func (j *registryJoiner) awaitChange(ctx context.Context, revision int64) error {
	// The timeout also ends a watch that the registry does not answer.
	limited, cancel := context.WithTimeout(ctx, registryPoll)
	defer cancel()

	for res := range j.client.Watch(clientv3.WithRequireLeader(limited), j.membersPrefix(), clientv3.WithPrefix(),
		clientv3.WithRev(revision+1)) {
		if res.Err() == nil && len(res.Events) > 0 {
			return nil
		}
	}

	<-limited.Done() // after a failed watch, wait until the next read is due
	return ctx.Err()
}

// values returns the values of all registrations.
func (r registeredCluster) values() []string {
	list := make([]string, 0, len(r.members))
	for _, m := range r.members {
		list = append(list, m.value)
	}
	return list
}

// initialCluster returns the members of the new cluster in the form of --initial-cluster: the
// oldest r.size registrations. The caller must have checked that there are so many. It returns an
// error if a registration is malformed, or if two members have the same name or URL.
func (r registeredCluster) initialCluster() (string, error) {
	r.members = r.members[:r.size]

	// keyByName and keyByURL map each name and URL seen so far to the key of its registration.
	keyByName, keyByURL := map[string]string{}, map[string]string{}
	for _, m := range r.members {
		parsed, err := types.NewURLsMap(m.value)
		if err != nil {
			return "", fmt.Errorf("%w: %s is %q: %w", ErrInvalidPeerURL, m.key, m.value, err)
		}
		for name, list := range parsed {
			if other, found := keyByName[name]; found {
				return "", fmt.Errorf(
					"%w: %s and %s are both called %q; give each its own --name, and begin with a new token",
					ErrDuplicateMember, other, m.key, name)
			}
			keyByName[name] = m.key
			for _, u := range list {
				// A URL that one registration lists twice is no conflict between members.
				if other, found := keyByURL[u.String()]; found && other != m.key {
					return "", fmt.Errorf("%w: %s and %s are both at %s; begin with a new token",
						ErrDuplicateMember, other, m.key, u.String())
				}
				keyByURL[u.String()] = m.key
			}
		}
	}
	return strings.Join(r.values(), ","), nil
}
