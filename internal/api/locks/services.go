// Package locks implements etcd's Lock and Election services. They run the recipes for locks and
// elections of etcd's client library inside the member, for clients that have no such library. A
// recipe is a sequence of requests to the services KV, Lease and Watch.
//
// Each call uses an etcd client of its own. This client calls the services of the member directly,
// without a connection, with the identity and deadline of the caller.
//
// As in etcd, errors of the recipes lose their gRPC status: the caller receives their text with the
// code Unknown.
package locks

import (
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/internal/client/lockqueue"
	"github.com/dolmen-io/dolmen/internal/rpc"
)

// Services implements the Lock and Election services of one member.
type Services struct {
	methods     *methodTable
	waitingKeys waitingKeys
	commit      Commit

	// running is a context that ends when Stop is called.
	running context.Context
	stop    context.CancelFunc
}

// Commit commits a transaction with all permissions. The services use it to remove the key of a
// caller that has given up, because the caller's token may have expired while the call waited.
type Commit func(context.Context, *pb.TxnRequest) error

// New returns the two services. The services that they call, KV, Lease and Watch, must be added
// with RegisterService.
func New(lg *zap.Logger, commit Commit) *Services {
	running, stop := context.WithCancel(context.Background())
	return &Services{
		methods:     newMethodTable(lg),
		commit:      commit,
		waitingKeys: waitingKeys{byKey: map[string]*waitingKey{}, ownedRevisions: map[int64]struct{}{}},
		running:     running,
		stop:        stop,
	}
}

// RegisterService adds a service for the recipes to call. It must be done before the first call.
func (s *Services) RegisterService(desc *grpc.ServiceDesc, implementation any) {
	s.methods.addService(desc, implementation)
}

// Register adds the services to a server.
func (s *Services) Register(r grpc.ServiceRegistrar) {
	v3lockpb.RegisterLockServer(r, locks{Services: s})
	v3electionpb.RegisterElectionServer(r, elections{Services: s})
}

// Stop ends all calls that wait for a lock or an election, and all later calls. It is called before
// the member stops, because these calls could wait forever. Their keys are removed.
func (s *Services) Stop() { s.stop() }

// newClient returns the etcd client for one call, and a function that closes it. ctx is the context
// of the call, and cancel ends it.
//
// When a caller has given up, the recipes still remove its key, with the context of the client. So
// this context has the identity of the caller, but does not end with ctx. The member itself limits
// how long each request takes.
func (s *Services) newClient(ctx context.Context, cancel context.CancelCauseFunc) (c *clientv3.Client, end func()) {
	conn := &localConn{methods: s.methods, endCall: cancel}
	c = clientv3.NewCtxClient(context.WithoutCancel(ctx))
	c.KV = clientv3.NewKVFromKVClient(pb.NewKVClient(conn), c)
	c.Lease = unkeptLease{clientv3.NewLeaseFromLeaseClient(pb.NewLeaseClient(conn), c, time.Second)}
	c.Watcher = clientv3.NewWatchFromWatchClient(pb.NewWatchClient(conn), c)
	return c, func() {
		_ = c.Close() // the error is always that closing has canceled the context
		conn.streams.Wait()
	}
}

// unkeptLease is a clientv3.Lease that sends no keep-alives. The caller must keep its lease alive
// itself, because it holds the lock for longer than the call takes.
type unkeptLease struct{ clientv3.Lease }

// KeepAlive implements clientv3.Lease.
func (unkeptLease) KeepAlive(context.Context, clientv3.LeaseID) (<-chan *clientv3.LeaseKeepAliveResponse, error) {
	responses := make(chan *clientv3.LeaseKeepAliveResponse)
	close(responses)
	return responses, nil
}

// withStop returns a context that ends when ctx ends or when Stop is called. The caller must call
// the returned function at the end.
func (s *Services) withStop(ctx context.Context) (context.Context, context.CancelCauseFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	unregister := context.AfterFunc(s.running, func() { cancel(rpctypes.ErrGRPCStopped) })
	return ctx, func(cause error) {
		unregister()
		cancel(cause)
	}
}

// noLease is passed to runRecipe as the lease of a recipe that writes no keys.
const noLease = -1

// runRecipe serves a call of the Lock or Election service. recipe is the work of the call, such as
// acquiring a lock, and runs in a session with the given lease.
//
// If lease is 0, runRecipe grants a new lease. If recipe then fails, runRecipe revokes that lease,
// which also removes its keys. The remote caller could not revoke the lease, because an error
// response does not contain its ID.
func runRecipe[T any](
	ctx context.Context, s *Services, lease int64, recipe func(context.Context, *concurrency.Session) (T, error),
) (T, error) {
	var none T
	ctx, cancel := s.withStop(ctx)
	defer cancel(nil)
	client, closeClient := s.newClient(ctx, cancel)
	defer closeClient()

	session, err := concurrency.NewSession(
		client, concurrency.WithLease(clientv3.LeaseID(lease)), concurrency.WithContext(ctx),
	)
	if err != nil {
		return none, callError(ctx, err)
	}

	// Only the remote caller keeps the lease alive (see unkeptLease). Orphan ends the session's
	// goroutine for keep-alives, and does not revoke the lease.
	session.Orphan()

	res, err := recipe(ctx, session)
	if err == nil {
		return res, nil
	}

	if lease == 0 { // NewSession has granted a lease for this call
		// The revocation uses client.Ctx(), because ctx may have ended. Temporary errors are
		// retried until Stop is called. If the revocation fails, the lease expires later.
		_, _ = lockqueue.Retry(s.running, func() (*clientv3.LeaseRevokeResponse, error) {
			return client.Revoke(client.Ctx(), session.Lease())
		})
	}
	return none, callError(ctx, err)
}

// callError returns the error for the caller if a recipe has failed with err. If Stop has ended the
// call, the caller gets the error that the member is stopping. It also learns if its user has lost
// access. ctx is a context from withStop.
func callError(ctx context.Context, err error) error {
	if cause := context.Cause(ctx); errors.Is(cause, rpctypes.ErrGRPCStopped) || errors.Is(cause, rpc.ErrAccessLost) {
		return cause
	}
	return err
}

// locks implements the Lock service.
type locks struct {
	v3lockpb.UnimplementedLockServer
	*Services
}

// Lock implements v3lockpb.LockServer. It returns when the caller holds the lock. If the caller
// gives up before, its key is removed.
func (l locks) Lock(ctx context.Context, r *v3lockpb.LockRequest) (*v3lockpb.LockResponse, error) {
	return runRecipe(ctx, l.Services, r.GetLease(),
		func(ctx context.Context, session *concurrency.Session) (*v3lockpb.LockResponse, error) {
			t, err := l.acquireKey(ctx, waitRequest{session: session, name: string(r.GetName())})
			if errors.Is(err, lockqueue.ErrGone) {
				err = concurrency.ErrSessionExpired
			}
			if err != nil {
				return nil, err
			}
			return &v3lockpb.LockResponse{Header: t.acquireHeader, Key: []byte(t.Key)}, nil
		})
}

// Unlock implements v3lockpb.LockServer. It only deletes the key in the request, and does not check
// whether the caller holds the lock.
func (l locks) Unlock(ctx context.Context, r *v3lockpb.UnlockRequest) (*v3lockpb.UnlockResponse, error) {
	ctx, cancel := l.withStop(ctx)
	defer cancel(nil)
	c, end := l.newClient(ctx, cancel)
	defer end()

	res, err := c.Delete(ctx, string(r.GetKey()))
	if err != nil {
		return nil, callError(ctx, err)
	}
	return &v3lockpb.UnlockResponse{Header: res.Header}, nil
}

// errNoLeaderField has the text of etcd's error.
var errNoLeaderField = errors.New(`"leader" field must be provided`)

// elections implements the Election service.
type elections struct {
	v3electionpb.UnimplementedElectionServer
	*Services
}

// Campaign implements v3electionpb.ElectionServer. It returns when the caller is elected. If the
// caller gives up before, its key is normally removed; acquireKey has the exceptions. Calls with
// the same name and lease share one key, so if the key exists already, Campaign replaces its value.
func (es elections) Campaign(
	ctx context.Context, r *v3electionpb.CampaignRequest,
) (*v3electionpb.CampaignResponse, error) {
	return runRecipe(ctx, es.Services, r.GetLease(),
		func(ctx context.Context, session *concurrency.Session) (*v3electionpb.CampaignResponse, error) {
			name, value := string(r.GetName()), string(r.GetValue())
			acquired, err := es.acquireKey(ctx, waitRequest{
				session: session,
				name:    name,
				value:   value,
				onExisting: func(ctx context.Context, kv *mvccpb.KeyValue) (wrote bool, err error) {
					if string(kv.Value) == value {
						return false, nil
					}
					// Proclaim replaces the value of the key, even if the key is not the leader's.
					// If it fails, acquireKey ignores wrote.
					election := concurrency.ResumeElection(session, name, string(kv.Key), kv.CreateRevision)
					return true, election.Proclaim(ctx, value)
				},
			})

			if errors.Is(err, lockqueue.ErrGone) { // the key was removed while the call waited
				err = concurrency.ErrElectionNotLeader
			}
			if err != nil {
				return nil, err
			}

			return &v3electionpb.CampaignResponse{Header: acquired.createHeader, Leader: &v3electionpb.LeaderKey{
				Name: r.GetName(), Key: []byte(acquired.Key), Rev: acquired.Revision, Lease: int64(session.Lease()),
			}}, nil
		})
}

// resumeElection runs a recipe for a leader that an earlier call of Campaign has elected. leader is
// the key from the response of that call. As in etcd, a new lease is granted if leader names none.
func resumeElection[T any](
	ctx context.Context, s *Services, leader *v3electionpb.LeaderKey,
	recipe func(context.Context, *concurrency.Election) (T, error),
) (T, error) {
	if leader == nil {
		var none T
		return none, errNoLeaderField
	}
	return runRecipe(ctx, s, leader.GetLease(), func(ctx context.Context, session *concurrency.Session) (T, error) {
		return recipe(ctx, concurrency.ResumeElection(
			session, string(leader.GetName()), string(leader.GetKey()), leader.GetRev(),
		))
	})
}

// Proclaim implements v3electionpb.ElectionServer. It replaces the value that the leader publishes.
func (es elections) Proclaim(
	ctx context.Context, r *v3electionpb.ProclaimRequest,
) (*v3electionpb.ProclaimResponse, error) {
	return resumeElection(ctx, es.Services, r.GetLeader(),
		func(ctx context.Context, e *concurrency.Election) (*v3electionpb.ProclaimResponse, error) {
			if err := e.Proclaim(ctx, string(r.GetValue())); err != nil {
				return nil, err
			}
			return &v3electionpb.ProclaimResponse{Header: e.Header()}, nil
		})
}

// Resign implements v3electionpb.ElectionServer. It succeeds even if the caller is not the leader.
func (es elections) Resign(ctx context.Context, r *v3electionpb.ResignRequest) (*v3electionpb.ResignResponse, error) {
	return resumeElection(ctx, es.Services, r.GetLeader(),
		func(ctx context.Context, e *concurrency.Election) (*v3electionpb.ResignResponse, error) {
			if err := e.Resign(ctx); err != nil {
				return nil, err
			}
			return &v3electionpb.ResignResponse{Header: e.Header()}, nil
		})
}

// Leader implements v3electionpb.ElectionServer. It returns the key of the current leader, or an
// error if there is no leader.
func (es elections) Leader(ctx context.Context, r *v3electionpb.LeaderRequest) (*v3electionpb.LeaderResponse, error) {
	return runRecipe(ctx, es.Services, noLease,
		func(ctx context.Context, session *concurrency.Session) (*v3electionpb.LeaderResponse, error) {
			res, err := concurrency.NewElection(session, string(r.GetName())).Leader(ctx)
			if err != nil {
				return nil, err
			}
			return leaderResponse(res), nil
		})
}

func leaderResponse(res *clientv3.GetResponse) *v3electionpb.LeaderResponse {
	return &v3electionpb.LeaderResponse{Header: res.Header, Kv: res.Kvs[0]}
}

// Observe implements v3electionpb.ElectionServer. It sends the current leader, and each later one.
// It returns an error if sending fails or the context of the call ends. If only the underlying
// read or watch fails, the stream ends without an error, as in etcd.
func (es elections) Observe(r *v3electionpb.LeaderRequest, stream v3electionpb.Election_ObserveServer) error {
	_, err := runRecipe(stream.Context(), es.Services, noLease,
		func(ctx context.Context, session *concurrency.Session) (struct{}, error) {
			ctx, cancel := context.WithCancel(ctx)
			leaders := concurrency.NewElection(session, string(r.GetName())).Observe(ctx)
			defer func() {
				cancel()
				for range leaders { // wait until the observer's goroutine has ended
				}
			}()

			for res := range leaders {
				if err := stream.Send(leaderResponse(res)); err != nil {
					return struct{}{}, err
				}
			}
			return struct{}{}, ctx.Err()
		})
	return err
}
