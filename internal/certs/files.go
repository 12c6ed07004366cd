package certs

import (
	"bytes"
	"crypto"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/dolmen-io/dolmen/internal/base/input"
	"github.com/dolmen-io/dolmen/internal/certs/pemfile"
)

const (
	// maxFileSize is the maximum size of a file. Bundles of authorities are far smaller, and the
	// revocation lists of public authorities are smaller too.
	maxFileSize = 16 << 20
	// minMtimeAge is the minimum age of a file's last change at which its modification time is
	// reliable. After a newer change, the file can change again without another modification time,
	// because the clocks of file systems are coarse. That of FAT counts in steps of two seconds.
	minMtimeAge = 2 * time.Second
)

// ErrEmptyFile means that a file has no content, as when its issuer has yet to write it.
var ErrEmptyFile = errors.New("a file is empty")

// unit is a file, or two files that are valid only together and therefore loaded together.
type unit struct {
	name  string // for log lines and errors
	paths []string
	parse func(paths []string, contents [][]byte) (any, error)
}

func (u unit) String() string { return u.name + " " + strings.Join(u.paths, " and ") }

// unitState is the result of checking a unit. It is immutable.
type unitState struct {
	// value was parsed from the newest valid contents of the files, and good is the digest of these
	// contents. value is nil if the files have never been valid.
	value any
	good  [sha256.Size]byte

	// seen is the digest of the contents that this check has read, valid or not. It is zero if a
	// file could not be read.
	seen [sha256.Size]byte

	// failure is the error if the files could not be read or parsed, otherwise "".
	failure string

	// cause is the error behind failure if a file could not be read or is empty.
	cause error

	// stamps has a stamp for each path, in order. It ends before a file that could not be read.
	stamps []fileStamp
}

// fileStamp detects a change of a file without reading it.
type fileStamp struct {
	info          os.FileInfo // of the file just before it was read
	mtimeReliable bool        // see minMtimeAge
}

// matches reports whether a file is certainly unchanged. now is its present information.
func (s fileStamp) matches(now os.FileInfo) bool {
	return s.info != nil && s.mtimeReliable && os.SameFile(s.info, now) &&
		s.info.Size() == now.Size() && s.info.ModTime().Equal(now.ModTime())
}

// loadState checks the files of the unit and returns its new state. It reads and parses the files
// only if necessary. last is the state after the previous check, nil at the first check. If the
// stamps show that the files are unchanged, loadState returns last itself. If the files are
// unreadable or invalid, the new state records the failure and keeps the value of last.
func (u unit) loadState(last *unitState, now func() time.Time) *unitState {
	if last != nil && u.unchanged(last) {
		return last
	}

	next := &unitState{}
	if last != nil {
		next.value, next.good = last.value, last.good
	}

	contents := make([][]byte, 0, len(u.paths))
	for _, path := range u.paths {
		content, s, err := readFile(path, now)
		if err != nil {
			// The new state has no stamp for this file, so the following check reads it again.
			next.failure, next.cause = err.Error(), err
			return next
		}
		contents, next.stamps = append(contents, content), append(next.stamps, s)
	}

	// Parse the contents only if they differ from those at the last check (seen) and from the
	// newest valid ones (good).
	next.seen = digest(contents)
	if last != nil && next.seen == last.seen {
		next.failure = last.failure // the same contents would give the same error, or again none
		return next
	}
	if next.value != nil && next.seen == next.good {
		return next // the files are again as they were before the invalid version
	}

	value, err := u.parse(u.paths, contents)
	if err != nil {
		next.failure = err.Error()
		if slices.ContainsFunc(contents, func(content []byte) bool { return len(content) == 0 }) {
			next.cause = fmt.Errorf("%w (%w)", err, ErrEmptyFile)
		}
		return next
	}
	next.value, next.good = value, next.seen
	return next
}

// unchanged reports whether the files are certainly unchanged since the state last, so that they
// need not be read.
func (u unit) unchanged(last *unitState) bool {
	if len(last.stamps) != len(u.paths) {
		return false
	}
	for i, path := range u.paths {
		info, err := os.Stat(path)
		if err != nil || !last.stamps[i].matches(info) {
			return false
		}

		// A stamp does not show a new owner, mode or ACL, which would fail the member's next start.
		if unix.Faccessat(unix.AT_FDCWD, path, unix.R_OK, unix.AT_EACCESS) != nil {
			return false
		}
	}
	return true
}

// readFile returns the content of a file, and a stamp to detect later changes.
func readFile(path string, now func() time.Time) ([]byte, fileStamp, error) {
	if input.IsPipe(path) {
		content, err := input.ReadFile(path)
		info, statErr := os.Stat(path)
		return content, fileStamp{info: info}, errors.Join(err, statErr)
	}

	f, err := os.Open(path)
	if err != nil {
		return nil, fileStamp{}, err
	}
	defer func() { _ = f.Close() }() // the file was only read, so an error has no effect
	info, err := f.Stat()
	if err != nil {
		return nil, fileStamp{}, err
	}

	// The file's age is measured before the read. If it exceeds minMtimeAge, any change during or
	// after the read gives the file another modification time.
	begin := now()

	// One byte more than the limit is read, to tell a file at the limit from a larger one.
	content, err := io.ReadAll(io.LimitReader(f, maxFileSize+1))
	if err != nil {
		return nil, fileStamp{}, err
	}
	if len(content) > maxFileSize {
		return nil, fileStamp{}, fmt.Errorf("%s is larger than %d bytes", path, maxFileSize)
	}
	return content, fileStamp{info: info, mtimeReliable: begin.Sub(info.ModTime()) > minMtimeAge}, nil
}

// digest returns a checksum of the contents. It is never the zero value, which stands for files
// that could not be read.
func digest(contents [][]byte) (sum [sha256.Size]byte) {
	h := sha256.New()
	for _, content := range contents {
		h.Write(binary.BigEndian.AppendUint64(nil, uint64(len(content))))
		h.Write(content)
	}
	h.Sum(sum[:0])
	return sum
}

// keyPair is a certificate with its key. chain has all certificates of the file, for the metrics.
type keyPair struct {
	tls   *tls.Certificate
	chain []*x509.Certificate
	// issuer has signed a certificate from a cluster key. It is nil for one from a file.
	issuer *issuer
}

// authorities is a bundle of certificates to trust.
type authorities struct {
	pool  *x509.CertPool
	certs []*x509.Certificate
	// issuers has the authorities with their keys, if they are from a cluster key.
	issuers []*issuer
}

// vouchFor reports whether a certificate is one of the authorities, or was signed by one. So an
// authority may be replaced by a new certificate with the same name and key.
func (a *authorities) vouchFor(cert *x509.Certificate) bool {
	return slices.ContainsFunc(a.certs, func(authority *x509.Certificate) bool {
		return authority.Equal(cert) ||
			bytes.Equal(authority.RawSubject, cert.RawIssuer) && cert.CheckSignatureFrom(authority) == nil
	})
}

// IsFromOtherAuthority reports whether no authority in caFile vouches for a certificate in
// certFile. It is false if a file cannot be read.
func IsFromOtherAuthority(certFile, caFile string) bool {
	read := func(path string) []*x509.Certificate {
		content, _, err := readFile(path, time.Now)
		if err != nil {
			return nil
		}
		parsed, _ := pemfile.ParseCertificates(content) // nil after an error
		return parsed
	}
	chain, trusted := read(certFile), authorities{certs: read(caFile)}
	return len(chain) > 0 && len(trusted.certs) > 0 && !slices.ContainsFunc(chain, trusted.vouchFor)
}

// parseKeyPair parses a certificate file and a key file, which paths and contents have in this
// order. It returns a *keyPair.
func parseKeyPair(paths []string, contents [][]byte) (any, error) {
	chain, err := pemfile.ParseCertificates(contents[0])
	if err != nil {
		return nil, fmt.Errorf("%s: %w", paths[0], err)
	}
	key, err := pemfile.ParsePrivateKey(contents[1])
	if err != nil {
		return nil, fmt.Errorf("%s: %w", paths[1], err)
	}
	if chain, err = orderChain(chain, key.Public()); err != nil {
		return nil, err
	}

	out := &keyPair{tls: &tls.Certificate{PrivateKey: key, Leaf: chain[0]}, chain: chain}
	for _, cert := range chain {
		out.tls.Certificate = append(out.tls.Certificate, cert.Raw)
	}
	return out, nil
}

// orderChain returns the certificates in the order that TLS requires: first the certificate that
// belongs to the key, then its issuer, the issuer of that one, and so on. Some files have another
// order. A chain that already begins with the key's certificate is not changed.
func orderChain(chain []*x509.Certificate, key crypto.PublicKey) ([]*x509.Certificate, error) {
	own := slices.IndexFunc(chain, func(c *x509.Certificate) bool { return hasPublicKey(c, key) })
	if own < 0 {
		return nil, errors.New("private key does not match public key: the certificate belongs to another key")
	}
	if own == 0 {
		return chain, nil
	}

	// Move the key's certificate from rest to ordered, then its issuer, and so on, until rest has
	// no issuer. The certificates that remain in rest come last.
	var ordered []*x509.Certificate
	rest := slices.Clone(chain)
	for i := own; i >= 0; {
		cert := rest[i]
		ordered = append(ordered, cert)
		rest = slices.Delete(rest, i, i+1)

		isIssuer := func(c *x509.Certificate) bool { return bytes.Equal(c.RawSubject, cert.RawIssuer) }
		i = slices.IndexFunc(rest, isIssuer)
	}
	return append(ordered, rest...), nil
}

func hasPublicKey(cert *x509.Certificate, key crypto.PublicKey) bool {
	public, ok := cert.PublicKey.(interface{ Equal(crypto.PublicKey) bool })
	return ok && public.Equal(key)
}

// parseAuthorities parses a file with trusted certificates. It returns an *authorities.
func parseAuthorities(_ []string, contents [][]byte) (any, error) {
	certs, err := pemfile.ParseCertificates(contents[0])
	if err != nil {
		return nil, err
	}
	return newAuthorities(certs), nil
}

func newAuthorities(certs []*x509.Certificate) *authorities {
	out := &authorities{pool: x509.NewCertPool(), certs: certs}
	for _, cert := range certs {
		out.pool.AddCert(cert)
	}
	return out
}
