package server

import (
	"crypto/x509"
	"net/http"

	"go.etcd.io/etcd/client/pkg/v3/types"

	"github.com/dolmen-io/dolmen/internal/api/etcdapi"
	"github.com/dolmen-io/dolmen/internal/api/httpapi"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
)

// statusPage returns the parts of the status page that the sender of a request may see. runID is a
// random text that identifies this start of the member.
//
// The sender's standing is one of these, and each includes the ones before it:
//   - Any sender gets the IDs, and the booleans that report problems.
//   - An authenticated user also gets the members, and the identifier of the last line of the audit
//     log. If the query asks for the samples of the console's charts, the user gets them too, with
//     the name of the cluster. A user that is no administrator gets the usage of its own prefixes.
//   - An administrator also gets the settings, the top requests, the security facts and the summary
//     of the key prefixes. While authentication is off, every sender is an administrator.
func (m *Member) statusPage(r *http.Request, services *etcdapi.Services, runID string) *diagnosis.StatusPage {
	standing, who := services.StandingOf(httpapi.WithPeer(r), r)
	page := &diagnosis.StatusPage{
		Cluster:            types.ID(m.id.Cluster).String(),
		Member:             types.ID(m.id.Member).String(),
		Run:                runID,
		Move:               m.moving.describe(standing >= etcdapi.User),
		Force:              m.describeForce(standing == etcdapi.Administrator),
		AcceptsLoss:        m.cfg.AcceptDataLoss,
		SettingsDiffer:     m.shared.differ(),
		AuditBlocks:        m.frontend.audit.IsBlocking(),
		AuditBackupsNeeded: m.frontend.audit.BackupsNeeded(),
		Forwards:           m.serving.forwarder.IsForwarding(),
		WrongPassword:      standing == etcdapi.WrongPassword,
	}

	if standing >= etcdapi.User {
		head := m.frontend.audit.Head()
		page.AuditHead = &head
		if leader := m.cons.Status().Lead; leader != 0 {
			page.Leader = types.ID(leader).String()
		}
		for _, listed := range m.appliedMembers() {
			page.Members = append(page.Members, diagnosis.ListedMember{
				ID:         listed.ID,
				Name:       listed.Name,
				PeerURLs:   listed.PeerURLs,
				ClientURLs: listed.ClientURLs,
				IsLearner:  listed.IsLearner,
			})
		}
	}

	if standing >= etcdapi.User && r.URL.Query().Has(diagnosis.SamplesParameter) {
		page.Samples = m.metrics.Sampler.Samples()
		// --initial-cluster-token serves as the name of the cluster, unless it is the default.
		if m.cfg.InitialClusterToken != config.Default().InitialClusterToken {
			page.Name = m.cfg.InitialClusterToken
		}
	}

	if standing == etcdapi.User {
		page.OwnPrefixes = m.ownPrefixPage(who)
	}
	if standing == etcdapi.Administrator {
		page.Settings, page.Top = m.shared.all(), m.topPage(m.frontend.top)
		page.Security, page.Prefixes = m.securityFacts(r), m.prefixPage().Summary()
	}
	return page
}

// securityFacts returns the facts that "dolmen status --security" needs besides the settings on the
// status page. One of them is whether the peer port accepts certificates that are meant for the
// client port. r is the request for the page. Its certificate, if any, serves as an example of a
// client's certificate.
func (m *Member) securityFacts(r *http.Request) *diagnosis.SecurityFacts {
	var presented []*x509.Certificate
	if r.TLS != nil {
		presented = r.TLS.PeerCertificates
	}

	// The name in a certificate identifies a user only with --client-cert-auth.
	isUser := func(name string) bool { return m.cfg.ClientTLS.ClientCertAuth && m.storage.state.Users().HasUser(name) }

	clientTLS, peerTLS := m.frontend.ClientTLS, m.frontend.PeerTLS
	return &diagnosis.SecurityFacts{
		Authentication:  m.hasUsers(),
		SharedAuthority: clientTLS != nil && peerTLS != nil && peerTLS.AcceptsClientsOf(clientTLS, presented, isUser),
		IgnoresPassword: m.cfg.RootPassword.IsIgnored,
		IgnoredGuards:   m.settings.live.Load().IgnoredGuards,
		HTTPURLs:        types.URLs(m.cfg.ListenClientHTTPURLs).StringSlice(),
		MetricsURLs:     types.URLs(m.cfg.ListenMetricsURLs).StringSlice(),
	}
}
