package config

import (
	"fmt"
	"net/url"
	"slices"
	"strings"
)

// CertificateCheck is a setting that restricts the certificates of a port, and that has no value
// with which an operator could turn it off. So --removed-settings confirms its end.
type CertificateCheck struct {
	Flag   string
	Listen []url.URL // the URLs of the port

	// IsSet is true if the member has the setting. IsLost is true if the port would admit more
	// certificates without the operator's word, provided that it has had the setting.
	IsSet, IsLost bool
}

// CertificateChecks returns these settings for both ports of a completed configuration.
func (c *Config) CertificateChecks() []CertificateCheck {
	clientURLs := slices.Concat(c.ListenClientURLs, c.ListenClientHTTPURLs)
	return slices.Concat(c.listChecks(&c.ClientTLS, clientURLs, "client-", "trusted-ca-file"),
		c.listChecks(&c.PeerTLS, c.ListenPeerURLs, "peer-", "peer-trusted-ca-file"))
}

// listChecks is CertificateChecks for one port. prefix begins its flags, except for caFlag.
func (c *Config) listChecks(t *TLS, listen []url.URL, prefix, caFlag string) []CertificateCheck {
	verifies, hasNames := t.VerifiesClients(), len(t.AllowedCNs)+len(t.AllowedHostnames) > 0
	checks := []CertificateCheck{
		{Flag: prefix + "crl-file", IsSet: t.CRLFile != "", IsLost: verifies && t.CRLFile == ""},
		{Flag: prefix + "cert-allowed-cn", IsSet: len(t.AllowedCNs) > 0, IsLost: verifies && !hasNames},
		{Flag: prefix + "cert-allowed-hostname", IsSet: len(t.AllowedHostnames) > 0, IsLost: verifies && !hasNames},

		// Usually client-cert-auth=false confirms the end of a CA. But etcd's sample file has that
		// line beside the CA, where it confirms nothing.
		{Flag: caFlag, IsSet: t.TrustedCAFile != "" && t.WaivesClientCert, IsLost: !verifies},
	}

	// A cluster key replaces all these settings.
	applies := slices.ContainsFunc(listen, UsesTLS) && t.ClusterKey == ""
	for i := range checks {
		checks[i].Listen = listen
		checks[i].IsLost = checks[i].IsLost && applies && !c.IsRemoved(checks[i].Flag)
	}
	return checks
}

// IsRemoved reports whether the operator has confirmed the end of a setting.
func (c *Config) IsRemoved(flag string) bool { return slices.Contains(c.RemovedSettings, flag) }

// checkRemovedSettings refuses a confirmation that is misspelled, or that would stand ready for a
// later slip.
func (c *Config) checkRemovedSettings() error {
	if len(c.RemovedSettings) == 0 {
		return nil
	}
	known, isSet := []string{"audit-rules"}, c.changedOptions()
	for _, check := range c.CertificateChecks() {
		known = append(known, check.Flag)
	}

	for _, flag := range c.RemovedSettings {
		if !slices.Contains(known, flag) {
			return fmt.Errorf("--removed-settings has %q, but takes only %s", flag, strings.Join(known, ", "))
		}
		if isSet[flag] {
			return fmt.Errorf("--removed-settings has %[1]s, but the member still has that setting; remove one of them", flag)
		}
	}
	return nil
}
