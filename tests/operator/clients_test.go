//go:build outages

package operator

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/http"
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

	"github.com/dolmen-io/dolmen/tests/harness"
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
	conn grpc.ClientConnInterface
	login
	timeout time.Duration // of each request
	token   atomic.Value  // a string
}

// login is how a client identifies itself.
type login struct {
	config *tls.Config // nil without TLS
	// user and password are empty for a client that never logs in.
	user, password string
}

// loginAs returns the login of a user of the set-up, with the certificate in the files of a name.
func (o *operator) loginAs(user, password, certificate string) login {
	if !o.users {
		return login{config: o.clientTLS(certificate)}
	}
	return login{o.clientTLS(certificate), user, password}
}

// reconnectQuickly keeps gRPC from pausing for minutes after an outage.
var reconnectQuickly = grpc.WithConnectParams(grpc.ConnectParams{
	Backoff:           backoff.Config{BaseDelay: writeInterval, Multiplier: 1, MaxDelay: writeInterval},
	MinConnectTimeout: requestTimeout,
})

// dial returns a gRPC client of a machine.
func (o *operator) dial(m *machine, l login, options ...grpc.DialOption) *client {
	security := insecure.NewCredentials()
	if l.config != nil {
		security = credentials.NewTLS(l.config)
	}
	conn, err := grpc.NewClient("passthrough:///"+m.Address+":2379", append(options,
		grpc.WithNoProxy(), grpc.WithTransportCredentials(security), reconnectQuickly,
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1<<30)))...)
	require.NoError(o.t, err)
	return &client{conn: conn, login: l, timeout: requestTimeout}
}

// dialJSON returns a client of the JSON API. url returns the client URL for each request.
func dialJSON(url func() string, l login) *client {
	transport := &http.Transport{
		TLSClientConfig: l.config, TLSHandshakeTimeout: requestTimeout,
		DialContext: (&net.Dialer{Timeout: requestTimeout}).DialContext,
	}
	conn := harness.JSONConn{Client: &http.Client{Transport: transport}, URL: url}
	return &client{conn: conn, login: l, timeout: requestTimeout}
}

func (c *client) close() {
	switch conn := c.conn.(type) {
	case *grpc.ClientConn:
		_ = conn.Close() // it fails only if it is closed already
	case harness.JSONConn:
		conn.Client.CloseIdleConnections()
	}
}

// The names of the files with clients' certificates. That of the application names no user, which
// the JSON API and the proxy require.
const (
	operatorCertificate = "client"
	appCertificate      = "app"
)

// clientTLS returns the configuration of a client that trusts the authority, and has the
// certificate with a name unless that is empty. It returns nil if the cluster has no TLS.
func (o *operator) clientTLS(certificate string) *tls.Config {
	if !o.tls {
		return nil
	}
	dir := home + "/" + o.keyDir + "/"
	authority, err := os.ReadFile(dir + "ca.crt")
	require.NoError(o.t, err)
	config := &tls.Config{RootCAs: x509.NewCertPool(), MinVersion: tls.VersionTLS12}
	require.True(o.t, config.RootCAs.AppendCertsFromPEM(authority))

	if certificate != "" {
		pair, err := tls.LoadX509KeyPair(dir+certificate+".crt", dir+certificate+".key")
		require.NoError(o.t, err)
		config.Certificates = []tls.Certificate{pair}
	}
	return config
}

// Invoke sends a request with a timeout and the client's token. If the member asks for another
// token, Invoke logs in and repeats the request.
func (c *client) Invoke(ctx context.Context, method string, request, response any, options ...grpc.CallOption) error {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	err := c.conn.Invoke(c.withToken(ctx), method, request, response, options...)
	if !asksForLogin(err) || c.user == "" {
		return err
	}

	if err := c.logIn(ctx); err != nil {
		return err
	}
	return c.conn.Invoke(c.withToken(ctx), method, request, response, options...)
}

// NewStream logs in, and opens a stream.
func (c *client) NewStream(ctx context.Context, stream *grpc.StreamDesc, method string, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	if err := c.logIn(ctx); err != nil {
		return nil, err
	}
	return c.conn.NewStream(c.withToken(ctx), stream, method, options...)
}

func (c *client) withToken(ctx context.Context) context.Context {
	if token, ok := c.token.Load().(string); ok {
		return metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, token)
	}
	return ctx
}

// logIn gets a new token, if the client has a user.
func (c *client) logIn(ctx context.Context) error {
	if c.user == "" {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	r, err := pb.NewAuthClient(c.conn).Authenticate(ctx, &pb.AuthenticateRequest{Name: c.user, Password: c.password})
	if err == nil {
		c.token.Store(r.Token)
	}
	return err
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
				if !m.isSpared {
					_, _ = o.write(m) // the checks find out whether a member should have failed
				}
				o.ledger.writing.RUnlock()
			}
		}
	})
}

// spare pauses the writers of machines, or lets them go on.
func (o *operator) spare(machines []*machine, isSpared bool) {
	o.ledger.writing.Lock()
	defer o.ledger.writing.Unlock()
	for _, m := range machines {
		m.isSpared = isSpared
	}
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
