package host

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"github.com/dolmen-io/dolmen/internal/base/panics"
	"github.com/dolmen-io/dolmen/internal/rpc"
)

const ownURL = "https://127.0.0.1:1" // nothing may connect to it

func newBrowser(m *Member, certificate string) *Browser {
	m.URLs, m.TLS = []string{ownURL}, func() *tls.Config { return nil }
	chain := []*x509.Certificate{{Subject: pkix.Name{CommonName: certificate}}}
	return m.NewBrowser(&http.Request{
		RemoteAddr: "192.0.2.1:5",
		TLS:        &tls.ConnectionState{VerifiedChains: [][]*x509.Certificate{chain}},
	})
}

func TestClientOf(t *testing.T) {
	for address, client := range map[string]string{
		"192.0.2.1:5":     "192.0.2.1",
		"[2001:db8::1]:5": "2001:db8::/64",
		"@":               "@",
	} {
		require.Equal(t, client, ClientOf(&http.Request{RemoteAddr: address}))
	}
}

func TestUser(t *testing.T) {
	require.Equal(t, "alice", newBrowser(&Member{CertificateNames: true}, "alice").User())
	require.Empty(t, newBrowser(&Member{}, "alice").User())
}

// TestRoundTrip: the own member sees the browser. Other members always get a token.
func TestRoundTrip(t *testing.T) {
	describe := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/panic" {
			panic("on purpose")
		}
		w.WriteHeader(http.StatusTeapot)
		fmt.Fprintf(w, "%v token=%s certificate=%s %s", r.URL, r.Header.Get("Authorization"),
			CertificateOf(r), ClientOf(r))
	})
	other := httptest.NewServer(describe)
	defer other.Close()
	client := http.Client{Transport: newBrowser(&Member{Handler: describe}, "alice")}
	for _, c := range []struct{ url, token, want string }{
		{ownURL, "", "/a?b=c token= certificate=alice 192.0.2.1"},
		{ownURL, "t", "/a?b=c token=t certificate=alice 192.0.2.1"},
		{other.URL, "", "/a?b=c token=none certificate= 127.0.0.1"},
		{other.URL, "t", "/a?b=c token=t certificate= 127.0.0.1"},
	} {
		req, err := http.NewRequest(http.MethodGet, c.url+"/a?b=c", nil)
		require.NoError(t, err)
		req.Header.Set("Authorization", c.token)
		res, err := client.Do(req)
		require.NoError(t, err)
		text, err := io.ReadAll(res.Body)
		require.NoError(t, err)
		require.NoError(t, res.Body.Close())
		require.Equal(t, http.StatusTeapot, res.StatusCode)
		require.Equal(t, c.want, string(text))
	}
	_, err := client.Post(ownURL+"/backup/now", "", nil) //nolint:bodyclose // there is no response
	require.ErrorContains(t, err, "sends no POST requests")
	_, err = client.Get(ownURL + "/panic") //nolint:bodyclose // there is no response
	require.ErrorAs(t, err, new(*panics.Error))
}

// describingKV answers a range with the metadata and the address of the request.
type describingKV struct{ pb.UnimplementedKVServer }

func (describingKV) Range(ctx context.Context, _ *pb.RangeRequest) (*pb.RangeResponse, error) {
	p, _ := peer.FromContext(ctx)
	return nil, fmt.Errorf("%v %s %s", p.Addr, rpc.ClientAddr(rpc.CallMetadataOf(ctx)),
		metadata.ValueFromIncomingContext(ctx, "dolmen-console-certificate"))
}

// TestConfigure: requests to the own member stay in memory and have the browser's latest address.
// Other members get a token, and no password.
func TestConfigure(t *testing.T) {
	m, services := &Member{Listener: Listen()}, grpc.NewServer()
	pb.RegisterKVServer(services, describingKV{})
	go func() { _ = services.Serve(m.Listener) }()
	defer services.Stop()
	b, cfg := newBrowser(m, "zoë"), clientv3.Config{Endpoints: []string{ownURL}}
	b.Configure(&cfg)
	c, err := clientv3.New(cfg)
	require.NoError(t, err)
	defer c.Close()
	b.SetAddress("192.0.2.2:6")
	_, err = pb.NewKVClient(c.ActiveConnection()).Range(t.Context(), &pb.RangeRequest{})
	require.ErrorContains(t, err, "console 192.0.2.2:6 [zo%C3%AB]")

	cfg = clientv3.Config{Endpoints: []string{"https://127.0.0.1:2"}, Username: "alice", Password: "secret"}
	b.Configure(&cfg)
	require.Equal(t, clientv3.Config{Endpoints: cfg.Endpoints, Token: noUser}, cfg)
}
