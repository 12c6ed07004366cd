package diagnosis

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"
)

// ClientCertificate is a certificate that a client uses.
type ClientCertificate struct {
	// Subject can have any characters.
	Subject string `json:"subject"`
	// Host is the address of one client with the certificate, if it has one.
	Host    string    `json:"host,omitempty"`
	Expires time.Time `json:"expires"`
}

// namedClientCertificates is how many certificates fit into the sentence of a problem.
const namedClientCertificates = 5

// clientCertificateProblems has the note and the alert for the certificates of clients. They are
// separate, because a warning would change the exit status of "dolmen status" for a sound cluster.
func clientCertificateProblems() []Problem {
	const renew = "Renew it, and restart the client if it keeps its old connection"
	return []Problem{{
		Key: "client-certificate", Severity: Note, Page: "security.md#new-certificates", OfCluster: true,
		Sentence: "a client's certificate expires in less than 30 days", Advice: renew,
		found: isAbove("dolmen_tls_client_certificate_expiry_seconds", 0),
		refine: func(c *Cluster, _ *Member, p *Problem) {
			all := c.clientCertificates()
			if len(all) == 0 {
				p.Advice, p.Command = renew+". An administrator sees which one it is", showAsUser
				return
			}
			if all[0].Expires.Before(c.now) {
				p.Sentence = "a client's certificate has expired, so the client cannot connect with it again"
			}
			// A Sentence would expand placeholders in the names.
			p.reason = describeClientCertificates(all, func(cert ClientCertificate) string {
				return cert.describe() + ", valid until " + cert.Expires.UTC().Format("2006-01-02 15:04 UTC")
			})
		},
	}, {
		Key: "client-certificate-alert", Severity: Warning, Alert: "DolmenClientCertificateExpires",
		Page:     "security.md#new-certificates",
		Sentence: "a client has connected to {member} with a certificate that expires in less than 30 days",
		Advice:   renew,
	}}
}

// clientCertificates returns the expiring certificates that any member has told, each once. The
// first to expire comes first.
func (c *Cluster) clientCertificates() (all []ClientCertificate) {
	for _, m := range c.own() {
		if m.Page != nil {
			all = append(all, m.Page.ClientCertificates...)
		}
	}
	compare := func(a, b ClientCertificate) int {
		return cmp.Or(a.Expires.Compare(b.Expires), cmp.Compare(a.Subject, b.Subject))
	}
	slices.SortStableFunc(all, compare)
	return slices.CompactFunc(all, func(a, b ClientCertificate) bool { return compare(a, b) == 0 })
}

// describe returns the name and the address of the client.
func (cert ClientCertificate) describe() string {
	text := "one without a name"
	if cert.Subject != "" {
		text = fmt.Sprintf("%q", cert.Subject)
	}
	if cert.Host != "" {
		text += " at " + cert.Host
	}
	return text
}

func describeClientCertificates(all []ClientCertificate, describe func(ClientCertificate) string) string {
	var parts []string
	for _, cert := range all[:min(len(all), namedClientCertificates)] {
		parts = append(parts, describe(cert))
	}
	if len(all) > len(parts) {
		parts = append(parts, "and others")
	}
	return strings.Join(parts, "; ")
}
