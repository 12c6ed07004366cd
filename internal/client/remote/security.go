package remote

import (
	"context"
	"crypto/tls"
	"net/http"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// ProbeSecurity probes from outside those members that do not report their security settings, and
// sets their Probes. No member is probed if the members withhold their settings because the user is
// not an administrator.
func (s *Survey) ProbeSecurity(ctx context.Context) {
	chans.Each(s.Members, func(_ int, m *diagnosis.Member) {
		if !m.TellsSecurity() && !m.IsForeign && !s.WithholdsSecurity() {
			m.Probes = s.probe(ctx, m)
		}
	})
}

// probe tests from outside whether a member demands authentication, and whether its peer ports
// accept a connection without a certificate or with the caller's client certificate. Its requests
// change nothing.
//
// A member that has not answered the survey is not probed. The result is then the zero value, whose
// Authentication is neither Open nor Closed.
func (s *Survey) probe(ctx context.Context, m *diagnosis.Member) (p diagnosis.Probes) {
	if m.Error != "" { // the member does not answer
		return p
	}
	p.Authentication = s.probeAuthentication(ctx, m.Address)

	// Each peer port with TLS is first tried without a certificate. If that fails, it is tried with
	// the caller's client certificate, provided that one is given and can be loaded.
	withCertificate, err := s.access.TLSConfig()
	hasCertificate := err == nil && (s.access.Cert != "" || s.access.ClusterKey != "")
	for _, url := range m.Listed.GetPeerURLs() {
		switch {
		case !strings.HasPrefix(url, "https:"): // without TLS, there are no certificates to probe
		case s.peerPortAnswers(ctx, url, &tls.Config{}):
			p.PeersNeedNoCertificate = true
		case hasCertificate && s.peerPortAnswers(ctx, url, withCertificate):
			p.PeersAcceptClient = true
		}
	}
	return p
}

// probeAuthentication finds out whether a member demands authentication. It reads with a token that
// no member has issued, which succeeds only while authentication is off. A read without a token
// would prove nothing, because the operator's certificate may name a user. The request AuthStatus
// is not used, because it adds an entry to the raft log.
func (s *Survey) probeAuthentication(ctx context.Context, url string) protocol.Exposure {
	withBadToken := s.access.WithoutUser()
	withBadToken.Endpoints = []string{url}
	withBadToken.Token = protocol.StatusMark // a fixed text that is no valid token
	client, err := withBadToken.Connect()
	if err != nil {
		return protocol.Unknown
	}
	defer func() { _ = client.Close() }() // no request is in flight

	ctx, cancel := context.WithTimeout(ctx, s.timeout)
	defer cancel()
	_, err = pb.NewKVClient(client.ActiveConnection()).Range(ctx, &pb.RangeRequest{
		Key:       []byte(probeKey),
		CountOnly: true,
	})
	switch {
	case err == nil:
		return protocol.Open
	case rpcerr.IsAboutUser(err):
		return protocol.Closed
	}
	return protocol.Unknown
}

// peerPortAnswers reports whether a peer URL tells its version on a connection with this
// configuration.
func (s *Survey) peerPortAnswers(ctx context.Context, url string, cfg *tls.Config) bool {
	// The operator need not know the authority of the members, and the request has no secret.
	cfg = cfg.Clone()
	cfg.InsecureSkipVerify = true
	transport := &http.Transport{TLSClientConfig: cfg, DisableKeepAlives: true}
	client := Client{HTTP: &http.Client{Transport: transport, Timeout: s.timeout}}

	var version struct{}
	return client.GetJSON(ctx, url+"/version", &version) == nil
}
