package remote

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
)

const (
	// probeKey is the key that is read to see whether a member serves, as in "endpoint health".
	probeKey = "health"
	// readRetryDelay is the pause before tryRead repeats a read.
	readRetryDelay = 100 * time.Millisecond
)

// probe is a linearizable read whose result does not matter.
type probe func(context.Context, *grpc.ClientConn) error

// probeKeys reads a key. At a standby, it also needs the source.
func probeKeys(ctx context.Context, conn *grpc.ClientConn) error {
	_, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte(probeKey), CountOnly: true})
	return err
}

// probeMembers reads the member list, which needs only the quorum of the member's own site.
func probeMembers(ctx context.Context, conn *grpc.ClientConn) error {
	_, err := pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
	return err
}

// bypassRate returns a probe that does not depend on the caller's limit of requests. A refusal by
// that limit says nothing about the member at url. Its health check then makes the read, because no
// limit counts that.
func (s *surveyor) bypassRate(url string, read probe) probe {
	return func(ctx context.Context, conn *grpc.ClientConn) error {
		refusal := read(ctx, conn)
		if !rpcerr.ExceedsRate(refusal) {
			return refusal
		}

		resp, err := s.anonymous.send(ctx, http.MethodGet, url+"/readyz/linearizable_read", nil)
		if err != nil {
			return cmp.Or(status.FromContextError(ctx.Err()).Err(), refusal) // the URL may serve only gRPC
		}
		defer func() { _ = resp.Body.Close() }() // only the status counts
		if resp.StatusCode != http.StatusOK {
			return refusal
		}
		return nil
	}
}

// tryRead makes a linearizable read, and repeats it if the leader changes or a rate refuses it.
// Members check permissions after they have caught up with the leader, so a refusal for lack of
// them counts as a success.
func tryRead(ctx context.Context, conn *grpc.ClientConn, read probe) error {
	for {
		err := read(ctx, conn)
		if err == nil || rpcerr.IsAboutUser(err) {
			return nil
		}
		mayPass := errors.Is(rpctypes.Error(err), rpctypes.ErrLeaderChanged) || rpcerr.ExceedsRate(err)
		if !mayPass || !deadline.Sleep(ctx, readRetryDelay) {
			return err
		}
	}
}

// CheckCurrent returns an error if the member at a's endpoint may have outdated data: it answers a
// serializable read, but no linearizable one. It returns nil for a learner, which never serves
// linearizable reads. It also returns nil if it cannot connect or the member answers neither read,
// because that says nothing about the member's data.
func (a *Access) CheckCurrent() error {
	client, err := a.WithoutUser().Connect()
	if err != nil {
		return nil //nolint:nilerr // the caller connects too, and reports the error
	}
	defer func() { _ = client.Close() }() // no request is in flight
	conn := client.ActiveConnection()

	ctx, cancel := context.WithTimeout(context.Background(), a.DialTimeout)
	defer cancel()
	_, err = pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{
		Key:          []byte(probeKey),
		CountOnly:    true,
		Serializable: true,
	})
	// The client has not logged in, so a refusal for lack of permissions counts as an answer too.
	answers := err == nil || rpcerr.IsAboutUser(err)
	if !answers {
		return nil
	}

	// Unlike the first read, that of tryRead is linearizable.
	ctx, cancel = context.WithTimeout(context.Background(), StatusTimeout)
	defer cancel()
	err = tryRead(ctx, conn, probeKeys)
	if err == nil || errors.Is(err, rpctypes.ErrGRPCNotSupportedForLearner) {
		return nil
	}
	return errors.New(explainReadError(err))
}
