package server

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"sync/atomic"

	"github.com/dolmen-io/dolmen/internal/protocol"
)

// fakePeers is a network in memory, so it also works in a bubble of synctest. At every address it
// has a member that says what it runs, and takes no part in raft. These members run Dolmen of an
// unknown version until the test gives them a version. Then they run etcd.
type fakePeers struct{ version atomic.Pointer[string] }

func (p *fakePeers) setVersion(version string) { p.version.Store(&version) }

// dial implements peers.Network.
func (p *fakePeers) dial(context.Context, *net.Dialer, string, string) (net.Conn, error) {
	near, far := net.Pipe()
	go p.serve(far)
	return near, nil
}

// serve answers one request, and returns when the member has closed the connection.
func (p *fakePeers) serve(conn net.Conn) {
	defer conn.Close()
	defer io.Copy(io.Discard, conn)
	r, err := http.ReadRequest(bufio.NewReader(conn))
	if err != nil || r.URL.Path == "/raft" || strings.HasPrefix(r.URL.Path, "/raft/stream") {
		return // silence causes fewer retries than a refusal
	}
	io.Copy(io.Discard, r.Body)

	status, body := http.StatusNotFound, ""
	switch version := p.version.Load(); {
	case version == nil && r.URL.Path == protocol.DolmenVersionPath:
		status = http.StatusOK
	case version != nil && r.URL.Path == "/version":
		status, body = http.StatusOK, fmt.Sprintf(`{"etcdserver":%q}`, *version)
	}
	fmt.Fprintf(conn, "HTTP/1.1 %d \r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s", status, len(body), body)
}

// noNames is a resolver that knows no name.
type noNames struct{}

func (noNames) LookupSRV(_ context.Context, _, _, name string) (string, []*net.SRV, error) {
	return "", nil, &net.DNSError{Name: name, IsNotFound: true}
}

func (noNames) LookupNetIP(_ context.Context, _, host string) ([]netip.Addr, error) {
	if addr, err := netip.ParseAddr(host); err == nil {
		return []netip.Addr{addr}, nil
	}
	return nil, &net.DNSError{Name: host, IsNotFound: true}
}
