package certs

import (
	"bytes"
	"crypto/x509"
	"fmt"

	"github.com/dolmen-io/dolmen/internal/certs/pemfile"
)

// revocations has the lists that contain a serial number, by the number's big-endian bytes.
type revocations map[string][]*x509.RevocationList

// parseRevocations parses a file of certificate revocation lists. The file has either one list in
// DER, the only form that etcd accepts, or any number of lists in PEM.
//
// All parsers of the Store share this signature. Here, contents[0] has the bytes of the only file,
// and the result has the type revocations.
func parseRevocations(_ []string, contents [][]byte) (any, error) {
	lists, err := splitRevocationLists(contents[0])
	if err != nil {
		return nil, err
	}

	out := revocations{}
	for _, der := range lists {
		list, err := x509.ParseRevocationList(der)
		if err != nil {
			return nil, err
		}
		for _, entry := range list.RevokedCertificateEntries {
			serial := string(entry.SerialNumber.Bytes())
			out[serial] = append(out[serial], list)
		}

		// out now has the serial numbers, and keeps the list only for its issuer and signature.
		list.RevokedCertificateEntries, list.RevokedCertificates = nil, nil //nolint:staticcheck // frees their memory
	}
	return out, nil
}

// splitRevocationLists returns the DER encoding of each revocation list in a file.
func splitRevocationLists(content []byte) ([][]byte, error) {
	if !pemfile.HasBlock(content) {
		return [][]byte{content}, nil // the whole file is one list in DER
	}

	blocks, err := pemfile.Decode(content)
	if err != nil {
		return nil, err
	}
	var lists [][]byte
	for _, block := range blocks {
		lists = append(lists, block.Bytes)
	}
	return lists, nil
}

// checkSerials refuses certificates if one has a revoked serial number. As in etcd, a number
// applies to the certificates of all issuers. This may refuse too many certificates, but never too
// few.
func (r revocations) checkSerials(shown []*x509.Certificate) error {
	for _, cert := range shown {
		if len(r[string(cert.SerialNumber.Bytes())]) > 0 {
			return revokedError(cert)
		}
	}
	return nil
}

// checkIssued returns an error if a certificate of the verified chains is in a list that the
// certificate's issuer has signed. It checks the signature of the list, because two authorities may
// use the same serial numbers, and even the same name.
func (r revocations) checkIssued(verified [][]*x509.Certificate) error {
	for _, chain := range verified {
		for i, cert := range chain {
			// The issuer is the next certificate of the chain. The chain ends with a trusted
			// authority, which is treated as self-signed.
			issuer := chain[min(i+1, len(chain)-1)]
			listsWithSerial := r[string(cert.SerialNumber.Bytes())]
			for _, list := range listsWithSerial {
				if bytes.Equal(list.RawIssuer, cert.RawIssuer) && isSignedBy(list, issuer) {
					return revokedError(cert)
				}
			}
		}
	}
	return nil
}

// isSignedBy reports whether a list has a valid signature by the key of issuer.
func isSignedBy(list *x509.RevocationList, issuer *x509.Certificate) bool {
	return issuer.CheckSignature(list.SignatureAlgorithm, list.RawTBSRevocationList, list.Signature) == nil
}

// revokedError returns the error for a revoked certificate, with etcd's text.
func revokedError(cert *x509.Certificate) error {
	return fmt.Errorf("transport: certificate serial %x revoked", cert.SerialNumber.Bytes())
}

// checkRevoked returns an error if the other side has shown a revoked certificate. verified are the
// chains from that certificate to an authority.
func (s *Store) checkRevoked(have *fileSet, shown []*x509.Certificate, verified [][]*x509.Certificate) error {
	if s.slots.revoked != noSlot {
		if err := have.states[s.slots.revoked].value.(revocations).checkSerials(shown); err != nil {
			return err
		}
	}
	if s.slots.otherRevoked == noSlot {
		return nil
	}
	return have.states[s.slots.otherRevoked].value.(revocations).checkIssued(verified)
}
