package etcdapi

import (
	"context"
	"time"

	"github.com/dolmen-io/dolmen/internal/rpc"
	"github.com/dolmen-io/dolmen/internal/state/auth"
)

// holdKey is the key of a stream's *auth.Hold in its context.
type holdKey struct{}

// holdToken keeps the token of a stream from expiring for the requests on that stream. The handler
// must identify the caller with the returned context, and call release when the stream ends.
func (s *Services) holdToken(ctx context.Context) (_ context.Context, release func()) {
	var hold *auth.Hold
	if token, given := rpc.Token(rpc.CallMetadataOf(ctx)); given {
		hold = s.credentials.Tokens.Hold(token, time.Now())
	}
	if hold == nil {
		return ctx, func() {}
	}
	return context.WithValue(ctx, holdKey{}, hold), hold.Release
}

// identifyHere identifies the caller without waiting, and without asking another member. It also
// accepts a token that only holdToken keeps valid. Authentication must be on.
func (s *Services) identifyHere(ctx context.Context, users *auth.View) (auth.Identity, error) {
	who, err := s.identifyMetadata(rpc.CallMetadataOf(ctx), users)
	if err == nil {
		return who, nil
	}
	if hold, isHeld := ctx.Value(holdKey{}).(*auth.Hold); isHeld {
		if who, found := hold.Identify(users.Revision()); found {
			return who, nil
		}
	}
	return who, err
}
