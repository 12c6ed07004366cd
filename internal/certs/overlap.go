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
	if s.slots.trusted < 0 {
		return false // s has no authorities
	}

	// ours has the authorities of s, and the intermediate authorities that descend from them. These
	// count because a client can send any of them with its certificate. They are looked for in all
	// chains that are known here: that of the client, and the server chains of both stores.
	ourFiles, theirFiles := s.checkFiles(), other.checkFiles()
	ours := ourFiles.states[s.slots.trusted].value.(*authorities).withIntermediates(slices.Concat(
		shown,
		ourFiles.states[s.slots.server].value.(*keyPair).chain,
		theirFiles.states[other.slots.server].value.(*keyPair).chain,
	))
	if len(shown) > 0 && ours.vouchFor(shown[0]) {
		return true // s would accept the certificate that the client has sent
	}
	if other.slots.trusted < 0 {
		return false // other has no authorities to compare with
	}

	// s accepts clients of other in two cases: an authority in theirs is in ours or was signed by
	// one in ours (vouchFor), or ours and theirs have an authority with the same key (haveKeyOf).
	theirs := theirFiles.states[other.slots.trusted].value.(*authorities)
	return slices.ContainsFunc(theirs.certs, ours.vouchFor) || slices.ContainsFunc(ours.certs, theirs.haveKeyOf)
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
