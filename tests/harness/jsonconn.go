package harness

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"sync/atomic"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
)

// JSONConn sends the calls of gRPC clients to the JSON API. A stream can send only one request. A
// second one breaks it, so that clientv3 repeats that request on a new stream.
type JSONConn struct {
	Client *http.Client
	// URL returns the client URL for the next call.
	URL func() string
}

// jsonPaths has the path of each method that a JSONConn can call.
var jsonPaths = map[string]string{
	"/etcdserverpb.KV/Range": "kv/range", "/etcdserverpb.KV/Put": "kv/put", "/etcdserverpb.KV/Txn": "kv/txn",
	"/etcdserverpb.Lease/LeaseGrant": "lease/grant", "/etcdserverpb.Lease/LeaseRevoke": "lease/revoke",
	"/etcdserverpb.Lease/LeaseKeepAlive": "lease/keepalive", "/etcdserverpb.Watch/Watch": "watch",
	"/etcdserverpb.Auth/Authenticate": "auth/authenticate", "/v3lockpb.Lock/Lock": "lock/lock",
}

// jsonError is how the JSON API reports a gRPC status.
type jsonError struct {
	Code    codes.Code
	Message string
}

// post sends a request, and returns the body of a successful response.
func (c JSONConn) post(ctx context.Context, method string, request any) (io.ReadCloser, error) {
	body, err := protojson.Marshal(request.(proto.Message))
	if err != nil {
		return nil, err
	}
	post, err := http.NewRequestWithContext(ctx, http.MethodPost, c.URL()+"/v3/"+jsonPaths[method],
		bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	sent, _ := metadata.FromOutgoingContext(ctx)
	for _, token := range sent.Get(rpctypes.TokenFieldNameGRPC) {
		post.Header.Set("Authorization", token)
	}

	response, err := c.Client.Do(post)
	if err != nil {
		return nil, connectionError(ctx, err)
	}
	if response.StatusCode == http.StatusOK {
		return response.Body, nil
	}
	defer response.Body.Close()

	// After the end of ctx, net/http closes TLS in two steps. In between, it can still read the
	// member's answer to the first one, which is the code Canceled.
	var failure jsonError
	err = json.NewDecoder(response.Body).Decode(&failure)
	if err != nil || failure.Code == codes.OK || ctx.Err() != nil {
		return nil, connectionError(ctx, fmt.Errorf("HTTP status %s", response.Status))
	}
	return nil, status.Error(failure.Code, failure.Message)
}

// connectionError returns what gRPC makes of a broken connection.
func connectionError(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return status.FromContextError(ctx.Err()).Err()
	}
	return status.Errorf(codes.Unavailable, "connection error: %v", err)
}

// Invoke implements grpc.ClientConnInterface.
func (c JSONConn) Invoke(ctx context.Context, method string, request, response any, _ ...grpc.CallOption) error {
	body, err := c.post(ctx, method, request)
	if err != nil {
		return err
	}
	defer body.Close()
	text, err := io.ReadAll(body)
	if err != nil {
		return connectionError(ctx, err)
	}
	return protojson.Unmarshal(text, response.(proto.Message))
}

// NewStream implements grpc.ClientConnInterface.
func (c JSONConn) NewStream(ctx context.Context, _ *grpc.StreamDesc, method string, _ ...grpc.CallOption,
) (grpc.ClientStream, error) {
	s := &jsonStream{ctx: ctx, conn: c, method: method, first: make(chan any, 1)}
	s.open, s.end = context.WithCancel(ctx)
	return s, nil
}

// jsonStream posts its first request when the caller waits for the first response.
type jsonStream struct {
	grpc.ClientStream // is nil; etcd's clients call only the methods below

	ctx    context.Context
	conn   JSONConn
	method string

	// open ends with ctx, or at the second request.
	open context.Context
	end  context.CancelFunc

	hasSent atomic.Bool
	first   chan any
	lines   *json.Decoder
}

func (s *jsonStream) Context() context.Context { return s.ctx }

func (s *jsonStream) CloseSend() error { return nil }

func (s *jsonStream) SendMsg(request any) error {
	if s.hasSent.Swap(true) {
		s.end()
	} else {
		s.first <- request
	}
	return nil
}

func (s *jsonStream) RecvMsg(response any) error {
	err := s.receive(response)
	if err != nil && s.open.Err() != nil {
		return connectionError(s.ctx, errors.New("the stream has got a second request"))
	}
	return err
}

func (s *jsonStream) receive(response any) error {
	if s.lines == nil {
		select {
		case <-s.open.Done():
			return s.open.Err()
		case request := <-s.first:
			body, err := s.conn.post(s.open, s.method, request)
			if err != nil {
				return err
			}
			context.AfterFunc(s.open, func() { _ = body.Close() })
			s.lines = json.NewDecoder(body)
		}
	}

	var line struct {
		Result json.RawMessage
		Error  *jsonError
	}
	if err := s.lines.Decode(&line); err != nil {
		return connectionError(s.ctx, err)
	}
	if line.Error != nil {
		return status.Error(line.Error.Code, line.Error.Message)
	}
	return protojson.Unmarshal(line.Result, response.(proto.Message))
}
