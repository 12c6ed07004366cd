package etcdapi

import (
	"crypto/tls"
	"net/url"
	"strconv"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/rpc"
)

// ConsoleAddr is the remote address of the in-memory connections from the console of this member,
// and of forwarded calls. Only with this address can a request name a certificate in its metadata.
//
// The JSON gateway also connects in memory, but it passes on metadata that its clients have chosen.
const ConsoleAddr rpc.LoopbackAddr = "console"

// metadataCertificate has the common name of a browser's certificate, escaped as in the query of a
// URL.
const metadataCertificate = "dolmen-console-certificate"

// metadataIssued has the certs.IssueTime of that certificate, in decimal.
const metadataIssued = "dolmen-console-issued"

// ConsoleMetadata returns the metadata of a request that the console makes for a browser.
// certificate is the common name of the browser's verified certificate, "" if it has none.
func ConsoleMetadata(address, certificate string, issued certs.IssueTime) map[string]string {
	return map[string]string{
		"x-forwarded-for":   address,
		metadataCertificate: url.QueryEscape(certificate),
		metadataIssued:      strconv.FormatInt(int64(issued), 10),
	}
}

// isConsoleOrForwarded reports whether a request comes from ConsoleAddr.
func isConsoleOrForwarded(p *peer.Peer) bool {
	return p.Addr == ConsoleAddr
}

// certificateName returns the common name of the verified certificate of a request's client, and
// whether there is such a certificate. The console and a forwarding member make requests on behalf
// of their own clients. For such a request, the result is the name that they have put into the
// metadata.
func certificateName(c rpc.CallMetadata) (name string, found bool) {
	p := c.Peer()
	if p == nil {
		return "", false
	}

	if isConsoleOrForwarded(p) {
		name, _ = url.QueryUnescape(c.LastField(metadataCertificate)) // empty after an error
		return name, name != ""
	}

	info, _ := p.AuthInfo.(credentials.TLSInfo) // without TLS, it has no chains
	return CommonName(&info.State)
}

// certificateIssue returns the time of issue of the certificate that certificateName names.
func certificateIssue(c rpc.CallMetadata) certs.IssueTime {
	p := c.Peer()
	switch {
	case p == nil:
		return certs.Irrevocable
	case isConsoleOrForwarded(p):
		issued, _ := strconv.ParseInt(c.LastField(metadataIssued), 10, 64) // 0 precedes all revocations
		return certs.IssueTime(issued)
	}
	info, _ := p.AuthInfo.(credentials.TLSInfo)
	return IssueTime(&info.State)
}

// IssueTime returns the time of issue of the certificate that CommonName names.
func IssueTime(state *tls.ConnectionState) certs.IssueTime {
	if _, found := CommonName(state); !found {
		return certs.Irrevocable
	}
	_, issued := certs.IssueOf(state.VerifiedChains[0][0])
	return issued
}

// metadataGatewayCertificate is metadataCertificate for a client of the JSON gateway. The name is
// only for the audit log, and never identifies a user.
const metadataGatewayCertificate = "dolmen-gateway-certificate"

// GatewayMetadata returns the metadata that the JSON gateway adds to each request, after any that
// its client has chosen. state is that of the client's connection, nil without TLS.
func GatewayMetadata(state *tls.ConnectionState) map[string]string {
	name, _ := CommonName(state)
	return map[string]string{metadataGatewayCertificate: url.QueryEscape(name)}
}

// auditedCertificate is certificateName for the audit log, which also knows the certificates of the
// JSON gateway's clients.
func auditedCertificate(c rpc.CallMetadata) string {
	name, found := certificateName(c)
	if p := c.Peer(); !found && p != nil && p.Addr != nil && p.Addr.Network() == rpc.LoopbackNetwork {
		name, _ = url.QueryUnescape(c.LastField(metadataGatewayCertificate)) // empty after an error
	}
	return name
}

// CommonName returns the common name of the verified client certificate of a connection, and
// whether there is such a certificate. state is nil without TLS.
func CommonName(state *tls.ConnectionState) (name string, found bool) {
	if state == nil {
		return "", false
	}
	for _, chain := range state.VerifiedChains {
		if len(chain) > 0 {
			return chain[0].Subject.CommonName, true
		}
	}
	return "", false
}
