package certs

import (
	"bytes"
	"crypto/x509"
	"slices"
)

// AcceptsClientsOf reports whether a listener that uses s accepts certificates that were issued for
// the clients of the store other. It is false if s has no authorities.
//
// A member calls it to learn whether its peer port (s) accepts certificates that are meant for its
// client port (other). shown is the chain that one such client has sent, the leaf first, and may be
// empty. isClient reports whether a common name is that of a client.
func (s *Store) AcceptsClientsOf(other *Store, shown []*x509.Certificate, isClient func(name string) bool) bool {
	if len(s.cfg.AllowedHostnames) > 0 {
		return false // s allows only certain host names, which are assumed to belong to no client
	}
	if len(s.cfg.AllowedCNs) > 0 && !slices.ContainsFunc(s.cfg.AllowedCNs, isClient) {
		return false // s allows only certain common names, and none is that of a client
	}
	if s.slots.trusted == noSlot {
		return false // s has no authorities
	}

	// ours has the authorities whose signatures s accepts. Besides those that s trusts directly,
	// these are the intermediate authorities below them, which a client can send with its
	// certificate. The only intermediates known here are those in shown and in the server
	// certificates of the two stores.
	ourFiles, theirFiles := s.checkFiles(), other.checkFiles()
	knownChains := slices.Concat(shown, ourFiles.chainAt(s.slots.server), theirFiles.chainAt(other.slots.server))
	ours := ourFiles.authoritiesAt(s.slots.trusted).withIntermediates(knownChains)
	if len(shown) > 0 && ours.vouchFor(shown[0]) {
		return true // s would accept the certificate that the client has sent
	}
	if other.slots.trusted == noSlot {
		return false // other has no authorities to compare with
	}

	theirs := theirFiles.authoritiesAt(other.slots.trusted)
	if slices.ContainsFunc(theirs.certs, ours.vouchFor) {
		return true // an authority of other is one of ours, or was signed by one of ours
	}
	// Authorities with the same key make the same signatures, even if their certificates differ.
	return slices.ContainsFunc(ours.certs, theirs.haveKeyOf)
}

// withIntermediates returns the authorities and those among known that descend from them. The
// result has no pool.
func (a *authorities) withIntermediates(known []*x509.Certificate) *authorities {
	all := &authorities{certs: slices.Clone(a.certs)}
	isNew := func(cert *x509.Certificate) bool {
		return cert.IsCA && !slices.ContainsFunc(all.certs, cert.Equal) && all.vouchFor(cert)
	}
	for i := slices.IndexFunc(known, isNew); i >= 0; i = slices.IndexFunc(known, isNew) {
		all.certs = append(all.certs, known[i])
	}
	return all
}

// haveKeyOf reports whether one of the authorities has the key of a certificate. Two certificates
// with one key are one authority, even if their issuers differ.
func (a *authorities) haveKeyOf(cert *x509.Certificate) bool {
	return slices.ContainsFunc(a.certs, func(authority *x509.Certificate) bool {
		return bytes.Equal(authority.RawSubjectPublicKeyInfo, cert.RawSubjectPublicKeyInfo)
	})
}
