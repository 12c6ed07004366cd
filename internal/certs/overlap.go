package certs

import (
	"bytes"
	"crypto/x509"
	"slices"
)

// AcceptsCertificatesOf reports whether listeners with this store accept the certificates that an
// authority of other signs, whatever their names are. It is false if either has no authorities.
func (s *Store) AcceptsCertificatesOf(other *Store) bool {
	if s.slots.trusted < 0 || other.slots.trusted < 0 || len(s.cfg.AllowedCNs)+len(s.cfg.AllowedHostnames) > 0 {
		return false
	}
	ours := s.checkFiles().states[s.slots.trusted].value.(*authorities)
	theirs := other.checkFiles().states[other.slots.trusted].value.(*authorities)

	return slices.ContainsFunc(theirs.certs, ours.vouchFor) || slices.ContainsFunc(ours.certs, theirs.haveKeyOf)
}

// haveKeyOf reports whether one of the authorities has the key of a certificate. Two certificates
// with one key are one authority, even if their issuers differ.
func (a *authorities) haveKeyOf(cert *x509.Certificate) bool {
	return slices.ContainsFunc(a.certs, func(authority *x509.Certificate) bool {
		return bytes.Equal(authority.RawSubjectPublicKeyInfo, cert.RawSubjectPublicKeyInfo)
	})
}
