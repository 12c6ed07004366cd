package etcdapi

import (
	"context"
	"errors"
	"math"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/config/limit"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/rpc"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/lease"
)

// leaseServer is the Lease service.
type leaseServer struct {
	pb.UnimplementedLeaseServer
	*Services
}

// grant is the handler of LeaseGrant.
func (s leaseServer) grant(ctx context.Context, r *pb.LeaseGrantRequest) (any, error) {
	return (&write{Services: s.Services, req: pb.InternalRaftRequest{LeaseGrant: r}}).handle(ctx)
}

// LeaseRevoke implements pb.LeaseServer. The permission for the keys of the lease is checked when
// the request is applied.
func (s leaseServer) LeaseRevoke(ctx context.Context, r *pb.LeaseRevokeRequest) (*pb.LeaseRevokeResponse, error) {
	if err := s.authorizeSignedIn(ctx); err != nil {
		return nil, toStatus(err)
	}
	res, err := s.propose(ctx, &pb.InternalRaftRequest{LeaseRevoke: r})
	return &pb.LeaseRevokeResponse{Header: s.responseHeader(res.Revision)}, toStatus(err)
}

// leaseServiceDesc returns the description of etcd's Lease service. It replaces the handlers of
// the methods whose responses encode themselves.
func leaseServiceDesc() *grpc.ServiceDesc {
	desc := pb.Lease_ServiceDesc
	desc.Methods = slices.Clone(desc.Methods)
	for i := range desc.Methods {
		switch m := &desc.Methods[i]; m.MethodName {
		case "LeaseGrant":
			*m = unaryMethod(&desc, m.MethodName, leaseServer.grant)
		case "LeaseLeases":
			*m = unaryMethod(&desc, m.MethodName, leaseServer.list)
		case "LeaseTimeToLive":
			*m = unaryMethod(&desc, m.MethodName, leaseServer.timeToLive)
		}
	}
	return &desc
}

// timeToLive is the handler of LeaseTimeToLive. If the lease does not exist, the response has the
// TTL -1.
func (s leaseServer) timeToLive(ctx context.Context, r *pb.LeaseTimeToLiveRequest) (any, error) {
	return withMemory(ctx, s.Services, r, func(granted *request.Reservation) (any, error) {
		return s.readTimeToLive(ctx, r, s.newReserver(ctx, granted))
	})
}

// readTimeToLive is one attempt of timeToLive.
func (s leaseServer) readTimeToLive(
	ctx context.Context, r *pb.LeaseTimeToLiveRequest, reserved *reserver,
) (any, error) {
	if err := s.authorizeSignedIn(ctx); err != nil {
		return nil, err
	}

	res := &pb.LeaseTimeToLiveResponse{ID: r.GetID()}
	found, err := s.leases.TimeToLive(ctx, r.GetID(), r.GetKeys())
	switch {
	case errors.Is(err, lease.ErrNotFound):
		res.TTL = -1 // a regular response; found is empty, so no keys are added below
	case err != nil:
		return nil, err
	default:
		res.TTL, res.GrantedTTL = remainingSeconds(found), found.Granted
	}

	var keys []string
	if r.GetKeys() {
		// The permission is checked for exactly the returned keys, and not for the lease, which may
		// have other keys by now.
		keys = found.Keys
		if err := s.admitStandbyReader(ctx); err != nil {
			return nil, err
		}
		if err := s.authorizeKeys(ctx, keys); err != nil {
			return nil, err
		}
	}

	rev, err := s.currentRevision(ctx)
	if err != nil {
		return nil, err
	}
	res.Header = s.responseHeader(rev)
	return encodeTimeToLive(res, keys, reserved)
}

// remainingSeconds returns the remaining time of a lease, rounded toward zero as in etcd.
func remainingSeconds(t lease.TimeToLive) int64 {
	// t.Remaining comes from the leader, which may run etcd. etcd uses the largest Duration for a
	// lease that has no expiry yet, and so still has its whole TTL. Members exchange whole seconds,
	// so that value may arrive up to a second shorter.
	hasNoExpiry := t.Remaining > time.Duration(math.MaxInt64)-time.Second
	if hasNoExpiry {
		return t.Granted
	}
	return int64(t.Remaining / time.Second)
}

// encodeTimeToLive adds keys to res, and returns res as an *encodedResponse whose memory is
// reserved.
func encodeTimeToLive(res *pb.LeaseTimeToLiveResponse, keys []string, reserved *reserver) (any, error) {
	keyBytes := 0
	for _, k := range keys {
		keyBytes += messageSize(len(k))
	}
	if err := reserved.Reserve(int64(keyBytes), int64(keyBytes)); err != nil {
		reserved.reservation.Release()
		return nil, err
	}

	// The keys are the last field. Encoding them here saves a copy of each.
	answer := encodeMessage(res, res.Header.Revision)
	appendOthers := answer.appendTo
	answer.size += keyBytes
	answer.appendTo = func(b []byte) []byte {
		b = appendOthers(b)
		for _, k := range keys {
			b = append(openMessage(b, fieldTimeToLiveKeys, len(k)), k...)
		}
		return b
	}
	return holdReserved(answer, reserved)
}

// encodeMessage returns a response of the Lease service as an encodedResponse.
func encodeMessage(res proto.Message, revision int64) *encodedResponse {
	return &encodedResponse{revision: revision, size: proto.Size(res), appendTo: func(b []byte) []byte {
		// MarshalAppend fails only for invalid strings, and the message has no strings.
		b, _ = proto.MarshalOptions{}.MarshalAppend(b, res)
		return b
	}}
}

// holdReserved returns a response that holds its reserved memory.
func holdReserved(answer *encodedResponse, reserved *reserver) (any, error) {
	// The reservation so far is an estimate. It is resized to the whole message, and passed
	// to the response. The transport releases it when the response is sent.
	if err := reserved.resizeToMessage(answer.size); err != nil {
		return nil, err
	}
	answer.reservationHolder = reserved.reservationHolder
	return answer, nil
}

// authorizeKeys returns an error unless the caller may read each of the keys.
func (s leaseServer) authorizeKeys(ctx context.Context, keys []string) error {
	who, users, err := s.caller(ctx)
	if err != nil || users.CheckAdmin(who) == nil {
		return err
	}
	for _, k := range keys {
		if err := users.CheckAccess(who, []byte(k), nil, auth.Read); err != nil {
			return err
		}
	}
	return nil
}

// list is the handler of LeaseLeases. It lists the IDs of all leases. The client must be allowed to
// read every key that is attached to a lease.
func (s leaseServer) list(ctx context.Context, r *pb.LeaseLeasesRequest) (any, error) {
	const leaseBytes = 12 // in the response: two tags, a length and the ID

	return withMemory(ctx, s.Services, r, func(granted *request.Reservation) (any, error) {
		ids := s.leases.IDs()
		if err := s.authorizeLeases(ctx, auth.Read, ids...); err != nil {
			return nil, err
		}
		rev, err := s.currentRevision(ctx)
		if err != nil {
			return nil, err
		}

		// The list has no pages, so it is never refused for its length.
		reserved := s.newReserver(ctx, granted)
		reserved.maxBytes, reserved.memory = maxResponseSize, nil
		size := int64(len(ids)) * leaseBytes
		if err := reserved.Reserve(size, size); err != nil {
			return nil, err
		}

		res := &pb.LeaseLeasesResponse{Header: s.responseHeader(rev)}
		for _, id := range ids {
			res.Leases = append(res.Leases, &pb.LeaseStatus{ID: id})
		}
		return holdReserved(encodeMessage(res, rev), reserved)
	})
}

// admitLease checks the limits on leases before a lease is granted. It returns an error if a limit
// is reached. Otherwise it counts the lease for the client.
//
// The caller must call undo if the lease is certainly not granted. If the outcome is unknown, the
// caller does nothing, because LeaseOwners later forgets leases that do not exist. undo is nil if
// the member records no owners.
func (s *Services) admitLease(ctx context.Context, id int64) (undo func(), err error) {
	owners := s.options.LeaseOwners
	if owners == nil {
		return nil, nil
	}

	client, limits := s.clientID(ctx), &s.options.Live.Load().ClientLimits
	maxLeases, maxClientLeases := limits[limit.Leases].Default, limits[limit.ClientLeases].For(client) // 0 is no limit
	if maxLeases > 0 && owners.LeaseCount() >= maxLeases {
		s.options.Clients.CountRefusal(limit.Leases, client)
		return nil, rpc.LimitError(maxLeases, "leases", "--max-leases")
	}

	undo, ok := owners.SetOwner(id, client, maxClientLeases)
	if !ok {
		s.options.Clients.CountRefusal(limit.ClientLeases, client)
		return nil, rpc.LimitError(maxClientLeases, "leases of one client", "--max-client-leases")
	}
	return undo, nil
}

// LeaseOwners records for which client this member has granted which leases, for the limit of each
// client and for "dolmen top".
type LeaseOwners struct {
	state          *state.State
	requestTimeout time.Duration // the longest time for a request

	mu struct {
		sync.Mutex

		// ownerOf has the owner of each lease, including leases whose grant is not applied yet.
		// owners has the same owners by name.
		ownerOf map[int64]*leaseOwner
		owners  map[string]*leaseOwner

		// pending has the times at which the grants began that are not known to be applied. Some of
		// them never will be. swept is when removeLost has last looked for those.
		pending map[int64]time.Time
		swept   time.Time
	}
}

// leaseOwner is a client with at least one lease.
type leaseOwner struct {
	name   string
	leases int
}

// NewLeaseOwners returns a LeaseOwners without leases. requestTimeout is the longest time for a
// request.
func NewLeaseOwners(s *state.State, requestTimeout time.Duration) *LeaseOwners {
	o := &LeaseOwners{state: s, requestTimeout: requestTimeout}
	o.mu.ownerOf, o.mu.owners = map[int64]*leaseOwner{}, map[string]*leaseOwner{}
	o.mu.pending = map[int64]time.Time{}
	return o
}

// LeaseCount returns the number of all leases in the cluster.
func (o *LeaseOwners) LeaseCount() int { return o.state.Leases().Len() }

// Counts returns the number of leases of each client that has any.
func (o *LeaseOwners) Counts() map[string]int {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.removeLost(time.Now())
	counts := make(map[string]int, len(o.mu.owners))
	for name, owner := range o.mu.owners {
		counts[name] = owner.leases
	}
	return counts
}

// SetOwner records a client as the owner of a lease that is about to be granted. ok is false if the
// client already has maxLeases leases; 0 means no limit. The caller must call undo if the lease is
// not granted after all. If the lease already has an owner, nothing changes and ok is true.
func (o *LeaseOwners) SetOwner(id int64, client string, maxLeases int) (undo func(), ok bool) {
	now := time.Now()
	o.mu.Lock()
	defer o.mu.Unlock()
	o.removeLost(now)

	if o.mu.ownerOf[id] != nil {
		// The ID is already counted for a client. Usually its lease exists or is being granted, and
		// the applier rejects the second grant with the error for a duplicate ID. If the first grant
		// was lost instead, this one succeeds and still counts for the earlier client.
		return func() {}, true
	}

	owner := o.mu.owners[client]
	if owner == nil {
		owner = &leaseOwner{name: client}
		o.mu.owners[client] = owner
	} else if maxLeases > 0 && owner.leases >= maxLeases {
		return nil, false
	}
	owner.leases++
	o.mu.ownerOf[id], o.mu.pending[id] = owner, now
	return func() {
		o.mu.Lock()
		defer o.mu.Unlock()
		o.removeLease(id)
	}, true
}

// removeLost removes the leases whose grants were never applied, at most once a second. Grants from
// the last two request timeouts stay, because they may be in flight. mu must be held.
func (o *LeaseOwners) removeLost(now time.Time) {
	if now.Sub(o.mu.swept) < time.Second {
		return
	}
	o.mu.swept = now
	for id, since := range o.mu.pending {
		if now.Sub(since) > 2*o.requestTimeout {
			delete(o.mu.pending, id)
			o.removeIfGone(id)
		}
	}
}

// RecordTurn follows the changes of leases in a turn. The applier calls it after each turn.
func (o *LeaseOwners) RecordTurn(changes []lease.Change) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if len(o.mu.ownerOf) == 0 {
		return
	}
	for _, c := range changes {
		if c.Kind == lease.Revoked {
			o.removeLease(c.Lease.ID)
		} else {
			delete(o.mu.pending, c.Lease.ID)
		}
	}
}

// StateReplaced removes the leases that a snapshot lacks. The applier calls it.
func (o *LeaseOwners) StateReplaced() {
	o.mu.Lock()
	defer o.mu.Unlock()
	for id := range o.mu.ownerOf {
		if _, isPending := o.mu.pending[id]; !isPending {
			o.removeIfGone(id)
		}
	}
}

// removeIfGone is removeLease for a lease that may not exist.
func (o *LeaseOwners) removeIfGone(id int64) {
	if !o.state.Leases().Exists(id) {
		o.removeLease(id)
	}
}

// removeLease removes a lease from its owner. mu must be held.
func (o *LeaseOwners) removeLease(id int64) {
	owner := o.mu.ownerOf[id]
	if owner == nil {
		return
	}
	delete(o.mu.ownerOf, id)
	delete(o.mu.pending, id)
	if owner.leases--; owner.leases == 0 {
		delete(o.mu.owners, owner.name)
	}
}
