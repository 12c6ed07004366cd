//go:build outages

package operator

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
)

const (
	// loadPrefix is the prefix of the keys that clients write. Each key is written once.
	loadPrefix = "/load/"
	// requestTimeout is the time after which a member counts as not serving a request.
	requestTimeout = 3 * time.Second
	// writeInterval is the pause between two writes to a machine.
	writeInterval = 200 * time.Millisecond
)

// client sends requests to one machine. Unlike clientv3, it never retries a request that may have
// had an effect, and never turns to another machine.
type client struct {
	*grpc.ClientConn
	// password is that of root, or empty for a client that never logs in.
	password string
	token    atomic.Value // a string
}

// dial returns a client of a machine. The configuration of TLS may be nil.
func (o *operator) dial(m *machine, config *tls.Config, password string) *client {
	c := &client{password: password}
	security := insecure.NewCredentials()
	if config != nil {
		security = credentials.NewTLS(config)
	}

	var err error
	c.ClientConn, err = grpc.NewClient("passthrough:///"+m.Address+":2379",
		grpc.WithNoProxy(), grpc.WithTransportCredentials(security), grpc.WithUnaryInterceptor(c.invoke),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1<<30)),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: writeInterval, Multiplier: 1, MaxDelay: writeInterval},
			MinConnectTimeout: requestTimeout,
		}))
	require.NoError(o.t, err)
	return c
}

// clientTLS returns the configuration of a client that trusts the authority, with or without the
// operator's certificate. It returns nil if the cluster has no TLS.
func (o *operator) clientTLS(withCertificate bool) *tls.Config {
	if !o.tls {
		return nil
	}
	authority, err := os.ReadFile(home + "/ca.crt")
	require.NoError(o.t, err)
	config := &tls.Config{RootCAs: x509.NewCertPool(), MinVersion: tls.VersionTLS12}
	require.True(o.t, config.RootCAs.AppendCertsFromPEM(authority))

	if withCertificate {
		pair, err := tls.LoadX509KeyPair(home+"/client.crt", home+"/client.key")
		require.NoError(o.t, err)
		config.Certificates = []tls.Certificate{pair}
	}
	return config
}

// invoke sends a request with a timeout and the client's token. If the member asks for another
// token, invoke logs in and repeats the request.
func (c *client) invoke(ctx context.Context, method string, request, response any, conn *grpc.ClientConn,
	send grpc.UnaryInvoker, options ...grpc.CallOption,
) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	try := func() error {
		ctx := ctx
		if token, ok := c.token.Load().(string); ok {
			ctx = metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, token)
		}
		return send(ctx, method, request, response, conn, options...)
	}

	err := try()
	if c.password == "" || !asksForLogin(err) {
		return err
	}

	login := &pb.AuthenticateResponse{}
	err = send(ctx, "/etcdserverpb.Auth/Authenticate",
		&pb.AuthenticateRequest{Name: "root", Password: c.password}, login, conn, options...)
	if err != nil {
		return err
	}
	c.token.Store(login.Token)
	return try()
}

func asksForLogin(err error) bool {
	err = rpctypes.Error(err)
	return errors.Is(err, rpctypes.ErrUserEmpty) || errors.Is(err, rpctypes.ErrInvalidAuthToken) ||
		errors.Is(err, rpctypes.ErrPermissionDenied) || errors.Is(err, rpctypes.ErrAuthOldRevision)
}

func (c *client) put(key string, value []byte) (revision int64, err error) {
	r, err := pb.NewKVClient(c).Put(context.Background(), &pb.PutRequest{Key: []byte(key), Value: value})
	return r.GetHeader().GetRevision(), err
}

// get reads a key linearizably.
func (c *client) get(key string) (*pb.RangeResponse, error) {
	return pb.NewKVClient(c).Range(context.Background(), &pb.RangeRequest{Key: []byte(key)})
}

// list reads the keys with a prefix that ends in a slash.
func (c *client) list(prefix string, serializable bool) (*pb.RangeResponse, error) {
	return pb.NewKVClient(c).Range(context.Background(), &pb.RangeRequest{
		Key: []byte(prefix), RangeEnd: []byte(prefix[:len(prefix)-1] + "0"), Serializable: serializable,
	})
}

func (c *client) status() (*pb.StatusResponse, error) {
	return pb.NewMaintenanceClient(c).Status(context.Background(), &pb.StatusRequest{})
}

// write puts a new key at a machine, and enters it in the ledger if the machine acknowledges it.
func (o *operator) write(m *machine) (key string, err error) {
	key = fmt.Sprintf("%s%s/%d", loadPrefix, m.Name, m.written.Add(1))
	revision, err := m.client.put(key, nil)
	if err == nil {
		o.ledger.acknowledge(key, revision)
	}
	return key, err
}

// startWriter lets a client write to a machine until the test ends, whatever happens to the
// machine.
func (o *operator) startWriter(m *machine) {
	var running sync.WaitGroup
	o.t.Cleanup(running.Wait)
	running.Go(func() {
		ticker := time.NewTicker(writeInterval)
		defer ticker.Stop()
		for {
			select {
			case <-o.t.Context().Done():
				return
			case <-ticker.C:
				o.ledger.writing.RLock()
				_, _ = o.write(m) // the checks find out whether a member should have failed
				o.ledger.writing.RUnlock()
			}
		}
	})
}

// writeMany writes a number of keys at a member as fast as possible.
func (o *operator) writeMany(m *machine, n int) {
	o.site.Note("A client writes %d keys at %s.", n, m.Name)
	for range n {
		o.await(goodAdvice, func() error {
			_, err := o.write(m)
			return err
		})
	}
}
