package diagnosis

import (
	"fmt"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// refusalProblems returns the problems of members that do not accept each other's certificates.
func refusalProblems() []Problem {
	return []Problem{{
		Key: "certificate-refused", Severity: Warning, Page: "certificates.md#new-certificates",
		Sentence: "the peer certificate of {member} is refused, so new connections between members fail",
		found: func(c *Cluster, m *Member) bool {
			refusers, _ := c.refusersOf(m)
			return len(refusers) > 0
		},
		explain: func(c *Cluster, m *Member) Text {
			refusers, reason := c.refusersOf(m)
			restart := ""
			if slices.ContainsFunc(refusers, (*Member).isEtcd) {
				restart = ". Only etcd needs a restart to read a changed --peer-trusted-ca-file"
			}

			if slices.ContainsFunc(c.own(), func(o *Member) bool { return o.settings["cluster-key"] != "" }) {
				return Text{
					reason: reason, Page: "cluster-key.md",
					Advice: "Give all members the same file as --cluster-key. That needs no restart" + restart,
				}
			}
			return Text{
				reason: reason,
				Advice: "Correct the file of its --peer-cert-file, and of --peer-client-cert-file if it has one. " +
					"If they are right, correct the --peer-trusted-ca-file of " +
					display.ReplaceUnprintable(NameMembers(refusers)) + ". That needs no restart. " +
					"Restart no member before, because only the open connections still work" + restart,
			}
		},
	}}
}

// certificateProblems returns the problems with TLS certificates and with clocks.
func certificateProblems() []Problem {
	const replace = "Replace {file} and its key. No restart is needed"
	return []Problem{{
		Key: "certificate-expired", Severity: Critical, Page: "certificates.md#new-certificates",
		Sentence: "a certificate of {member} has expired", Advice: replace,
		found: func(_ *Cluster, m *Member) bool { return m.CertificateDays < 0 },
	}, {
		Key:      "certificate-expires",
		Severity: Warning,
		Alert:    "DolmenCertificateExpires",
		Page:     "certificates.md#new-certificates",
		Sentence: "a certificate of {member} expires in {left}", Advice: replace,
		found: func(_ *Cluster, m *Member) bool { return m.CertificateDays >= 0 && m.CertificateDays < 30 },
	}, {
		Key: "certificate-file", Severity: Warning, Alert: "DolmenCertificateFileBad",
		Sentence: "{member} cannot load a new TLS file, and uses the old one",
		Advice:   "Its log says why. Fix the file before you restart the member, or it will not start",
		found:    isAbove("dolmen_tls_file_outdated", 0),
	}, {
		Key: "clock", Severity: Warning, Alert: "DolmenClocksDiffer",
		Sentence: "the clock of {member} differs from that of others",
		Advice:   "Synchronize it, for example with chronyd, and check it with timedatectl",
		found:    func(_ *Cluster, m *Member) bool { return m.Clock > 1 || m.Clock < -1 },
	}}
}

// clientCertificateProblems has the notes and the alert for the certificates of clients. They are
// separate, because a warning would change the exit status of "dolmen status" for a sound cluster.
func clientCertificateProblems() []Problem {
	const renew = "Renew it, and restart the client if it keeps its old connection"
	return []Problem{{
		Key: "client-certificate", Severity: Note, Page: "certificates.md#new-certificates", OfCluster: true,
		Sentence: "a client's certificate expires in less than 30 days", Advice: renew,
		found: isAbove("dolmen_tls_client_certificate_expiry_seconds", 0),
		explain: func(c *Cluster, _ *Member) (t Text) {
			all := c.clientCertificates()
			if len(all) == 0 {
				return Text{Advice: renew + ". An administrator sees which one it is", Command: showAsUser}
			}
			if all[0].Expires.Before(c.now) {
				t.Sentence = "a client's certificate has expired, so the client cannot connect with it again"
			}
			// A Sentence would expand placeholders in the names.
			t.reason = describeClientCertificates(all, func(cert protocol.ClientCertificate) string {
				return describeClient(cert) + ", valid until " + cert.Expires.UTC().Format("2006-01-02 15:04 UTC")
			})
			return t
		},
	}, {
		Key: "client-certificate-alert", Severity: Warning, Alert: "DolmenClientCertificateExpires",
		Page:     "certificates.md#new-certificates",
		Sentence: "a client has connected to {member} with a certificate that expires in less than 30 days",
		Advice:   renew,
	}, {
		Key: "client-revoked", Severity: Note, Page: "revoke.md", OfCluster: true,
		Sentence: "a client has presented a revoked certificate in the last ten minutes",
		Advice: "If the client should have access, give it a new certificate from dolmen certs client, or " +
			"accept its present one again with dolmen certs unrevoke",
		found: func(_ *Cluster, m *Member) bool { return len(m.page().RevokedClients) > 0 },
		explain: func(c *Cluster, _ *Member) Text {
			return Text{reason: describeClientCertificates(c.revokedClients(), describeClient)}
		},
	}}
}

// revokedClients returns one client for each revoked name that any member has refused lately.
func (c *Cluster) revokedClients() (all []protocol.ClientCertificate) {
	for _, m := range c.own() {
		all = append(all, m.page().RevokedClients...)
	}
	byName := func(a, b protocol.ClientCertificate) int { return strings.Compare(a.Subject, b.Subject) }
	slices.SortStableFunc(all, byName)
	return slices.CompactFunc(all, func(a, b protocol.ClientCertificate) bool { return byName(a, b) == 0 })
}

// namedClientCertificates is how many certificates fit into the sentence of a problem.
const namedClientCertificates = 5

func describeClientCertificates(
	all []protocol.ClientCertificate, describe func(protocol.ClientCertificate) string,
) string {
	var parts []string
	for _, cert := range all[:min(len(all), namedClientCertificates)] {
		parts = append(parts, describe(cert))
	}
	if len(all) > len(parts) {
		parts = append(parts, "and others")
	}
	return strings.Join(parts, "; ")
}

// describeClient returns the name and the address of a client.
func describeClient(cert protocol.ClientCertificate) string {
	text := "one without a name"
	if cert.Subject != "" {
		text = fmt.Sprintf("%q", cert.Subject)
	}
	if cert.Host != "" {
		text += " at " + cert.Host
	}
	return text
}

// clusterKeyProblems says whether the next step in the replacement of a cluster key is safe.
// Several keys cause only notes, because two sites may trust each other's keys for good.
func clusterKeyProblems() []Problem {
	const page = "cluster-key.md"
	return []Problem{{
		Key: "keys-differ", Severity: Warning, Page: page, OfCluster: true,
		Sentence: "the members have different files as their cluster key",
		Advice:   "Give all members the same file before you take another step. That needs no restart",
		found:    func(c *Cluster, _ *Member) bool { return c.keyReplacement().differs },
		explain: func(c *Cluster, _ *Member) Text {
			var files []string
			for _, m := range c.keyReplacement().told {
				files = append(files, m.Label()+" has "+strings.Join(m.page().ClusterKey.Keys, "+"))
			}
			return Text{reason: strings.Join(files, "; ")}
		},
	}, {
		Key: "old-key-clients", Severity: Note, Page: page, OfCluster: true,
		Sentence: "clients are connected with a certificate of an older cluster key, so the next step is not safe",
		Advice: "Give each client its new certificate files and restart it, " +
			"because clients read ca.crt only at startup. " +
			"Restart a proxy or a standby's member once its file has the new key",
		found: func(c *Cluster, _ *Member) bool {
			r := c.keyReplacement()
			return r.isUnderWay && len(r.oldClients) > 0
		},
		explain: func(c *Cluster, _ *Member) Text {
			return Text{reason: describeClientCertificates(c.keyReplacement().oldClients, describeClient)}
		},
	}, {
		Key: "keys-unknown", Severity: Note, Page: page, OfCluster: true,
		Sentence: "the cluster key is being replaced, " +
			"but some members do not report which keys they and their clients use",
		Advice: "Start or upgrade them before you take the next step",
		found: func(c *Cluster, _ *Member) bool {
			r := c.keyReplacement()
			return r.isUnderWay && len(r.silent) > 0
		},
		explain: func(c *Cluster, _ *Member) Text { return Text{reason: NameMembers(c.keyReplacement().silent)} },
	}, {
		Key: "next-key-step", Severity: Note, Page: page, OfCluster: true,
		Sentence: "all members have the same cluster keys, and all connected clients use the newest",
		Advice:   "Once all clients have restarted with their new files, put the new key first in the members' file",
		found: func(c *Cluster, _ *Member) bool {
			r := c.keyReplacement()
			return r.isUnderWay && len(r.silent) == 0 && len(r.oldClients) == 0
		},
		explain: func(c *Cluster, _ *Member) Text {
			if use := c.keyReplacement().told[0].page().ClusterKey; use.Keys[0] != use.Newest {
				return Text{}
			}
			return Text{Advice: "Once all sites and proxies have this file, leave only the new key in it. " +
				"Then give the clients a ca.crt without the old one"}
		},
	}}
}

// securityProblems has what "dolmen status" and the alerts report even without --security.
func securityProblems() []Problem {
	return []Problem{{
		Key: "shared-authority", Severity: Note, Page: "certificates.md#the-peer-port", OfCluster: true,
		Sentence: "a client's certificate can be used at the peer port, which gives access to all data",
		Advice:   "See what is open, and which settings close it",
		Command:  "dolmen status --security --endpoints={endpoints}{flags}{user}",
		found:    func(_ *Cluster, m *Member) bool { return m.TellsSecurity() && m.Page.Security.SharedAuthority },
	}, {
		Key: "failed-logins", Severity: Warning, Alert: "DolmenFailedLogins", Page: "runbook.md#dolmenfailedlogins",
		Sentence: "many logins fail at {member}",
		Advice: "A client has an outdated password, or guesses passwords. " +
			"If the audit log records logins, it shows the client's address and the user name",
	}}
}
