package config

import (
	"cmp"
	"fmt"
	"net/url"
	"slices"
)

// CheckProtections returns ErrUnprotected if the settings ask for a protection that would have no
// effect, and ErrDuplicateKey if the file discards one of its own values. It reads no files. The
// caller must have called Complete.
//
// It is separate from Validate, because tools read the settings of members that older releases
// still run.
func (c *Config) CheckProtections() error {
	for _, check := range []func() error{
		c.checkDuplicateKeys, c.checkIgnoredGuards, c.checkAuditRules, c.checkImageTLS,
		c.checkClientChecks, c.checkPeerChecks,
	} {
		if err := check(); err != nil {
			return err
		}
	}
	return nil
}

// completeProtections sets what depends on whether the operator has given a flag at all.
func (c *Config) completeProtections(given map[string]bool) {
	c.completeAuditLevel(given)
	if given["initial-advertise-peer-urls"] {
		c.GivenPeerURLs = slices.Clone(c.AdvertisePeerURLs)
	}
	c.ClientTLS.WaivesClientCert = given["client-cert-auth"] && !c.ClientTLS.ClientCertAuth
	c.PeerTLS.WaivesClientCert = given["peer-client-cert-auth"] && !c.PeerTLS.ClientCertAuth
}

// IsOpenURL reports whether a listen URL serves other machines without TLS.
func IsOpenURL(u url.URL) bool { return u.Scheme == "http" && !IsLoopback(u.Hostname()) }

// checkImageTLS refuses settings that leave it open whether the image's client URL should use TLS.
func (c *Config) checkImageTLS() error {
	if !c.Image.AddsTLS || slices.ContainsFunc(c.AdvertiseClientURLs, UsesTLS) {
		return nil
	}
	return fmt.Errorf("%w: the member has a certificate, but --advertise-client-urls has no https URL; "+
		"write https there, or set --listen-client-urls=http://0.0.0.0:2379 to serve without TLS", ErrUnprotected)
}

// checkClientChecks is checkPort for the client port.
func (c *Config) checkClientChecks() error {
	listen := slices.Concat(c.ListenClientURLs, c.ListenClientHTTPURLs)
	if !c.ClientTLS.ClientCertAuth { // a CA may be meant only for the metrics
		listen = append(listen, slices.DeleteFunc(slices.Clone(c.ListenMetricsURLs), IsOpenURL)...)
	}
	return cmp.Or(c.checkPort(&c.ClientTLS, listen, c.OpenByDefault.Clients == "", "--", "--listen-client-urls"),
		c.ClientTLS.checkHasAuthority(c.ServesTLS(), "--"))
}

// checkPeerChecks is checkPort for the peer port.
func (c *Config) checkPeerChecks() error {
	listen := c.ListenPeerURLs
	return cmp.Or(c.checkPort(&c.PeerTLS, listen, c.OpenByDefault.Peers == "", "--peer-", "--listen-peer-urls"),
		c.PeerTLS.checkHasAuthority(slices.ContainsFunc(listen, UsesTLS), "--peer-"))
}

// checkHasAuthority returns ErrUnprotected if a port with TLS demands certificates, but names no
// CA. Anybody can buy a certificate from a CA that the system trusts.
func (t *TLS) checkHasAuthority(hasTLS bool, prefix string) error {
	if !hasTLS || !t.ClientCertAuth || t.HasAuthority() {
		return nil
	}
	return fmt.Errorf("%[1]w: without a CA, %[2]sclient-cert-auth admits every certificate that this system trusts; "+
		"set %[2]strusted-ca-file. If you want the system's CAs, name their bundle there", ErrUnprotected, prefix)
}

// checkPort returns ErrUnprotected if t restricts the clients of a port, but none of its URLs would
// check their certificates. One such URL is enough, because a running cluster moves to TLS by way
// of a second URL. isHTTPWritten is false if a URL has no TLS only by default. prefix begins the
// flags of t, and listenFlag is the flag of listen.
func (c *Config) checkPort(t *TLS, listen []url.URL, isHTTPWritten bool, prefix, listenFlag string) error {
	asked := t.nameRestriction(prefix)
	hasTLS := slices.ContainsFunc(listen, UsesTLS)
	switch {
	case asked == "":
		return nil
	case !hasTLS && isHTTPWritten && t.WaivesClientCert && len(c.Join) == 0:
		return nil // installers leave a CA beside the operator's word that no certificate is needed
	case !t.HasCertificate() && (hasTLS || len(c.Join) > 0):
		return fmt.Errorf("%[1]w: %[2]s needs a certificate file, which %[3]sauto-tls does not replace; "+
			"set %[3]scert-file and %[3]skey-file, or remove %[2]s", ErrUnprotected, asked, prefix)
	case !hasTLS && slices.ContainsFunc(listen, IsOpenURL):
		return fmt.Errorf("%[1]w: %[2]s applies only to TLS, but the member would serve %[3]s; set %[4]scert-file, "+
			"%[4]skey-file and an https URL in %[5]s, or remove %[2]s",
			ErrUnprotected, asked, joinURLs(listen), prefix, listenFlag)
	}
	return nil
}

// nameRestriction names a setting of t that restricts clients by their certificates. It returns ""
// if there is none. prefix begins the flags of t.
func (t *TLS) nameRestriction(prefix string) string {
	switch {
	case t.ClientCertAuth:
		return prefix + "client-cert-auth"
	case t.TrustedCAFile != "":
		return prefix + "trusted-ca-file"
	case t.CRLFile != "":
		return "the revocation list (crl-file)"
	case len(t.AllowedCNs) > 0 || len(t.AllowedHostnames) > 0:
		return "the list of names (allowed-cn or allowed-hostname)"
	}
	return ""
}
