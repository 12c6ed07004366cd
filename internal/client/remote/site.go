package remote

import (
	"context"
	"encoding/json"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/dolmen-io/dolmen/internal/protocol"
)

// CallSite calls a method of the service for sites.
func CallSite(ctx context.Context, conn grpc.ClientConnInterface, method protocol.SiteMethod, req, resp any) error {
	body, err := json.Marshal(req)
	if err != nil {
		return err
	}
	var answer wrapperspb.BytesValue
	if err := conn.Invoke(ctx, method.Path(), wrapperspb.Bytes(body), &answer); err != nil {
		return err
	}
	return json.Unmarshal(answer.GetValue(), resp)
}
