package online

import (
	"cmp"
	"context"
	"errors"
	"net/url"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/command"
	"github.com/dolmen-io/dolmen/internal/console"
)

// explainFailure replaces the error of a request that got no response, if no member answers at any
// endpoint. All commands then report the same causes as "status". Other errors stay unchanged.
func (a *access) explainFailure(ctx context.Context, err error) error {
	var unsent *url.Error
	if code := status.Code(err); code != codes.Unavailable && code != codes.DeadlineExceeded &&
		!errors.Is(err, context.DeadlineExceeded) && !errors.As(err, &unsent) {
		return err
	}
	return cmp.Or(a.checkReachable(ctx), err)
}

// checkReachable returns an error if no member answers at any endpoint.
func (a *access) checkReachable(ctx context.Context) error {
	var dead *console.EndpointError
	if err := a.withoutUser().checkEndpoints(ctx); ctx.Err() != nil || !errors.As(err, &dead) {
		return nil
	}
	return command.NewUnreachableError(dead.Endpoints)
}
