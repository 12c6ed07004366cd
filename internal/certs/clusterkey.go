package certs

import (
	"bytes"
	"cmp"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/pem"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/dolmen-io/dolmen/internal/certs/pemfile"
)

const (
	// clientsUnit and peersUnit are the organizational units that tell the two authorities of a
	// cluster key apart. They are a part of the file's format.
	clientsUnit, peersUnit = "Dolmen clients", "Dolmen peers"

	authorityYears = 30
	// backdating lets a machine with a slow clock accept new certificates.
	backdating = year

	clusterKeyHeading = "The key of a Dolmen cluster. Keep it secret: it gives full access to the cluster.\n"
)

var (
	// ErrNoClusterKey means that a file has other content than a cluster key.
	ErrNoClusterKey = errors.New("it is no cluster key; give the file that `dolmen certs create` has written")

	// ErrKeyAsName is for a setting that has the content of a cluster key. It must not be quoted.
	ErrKeyAsName = errors.New("--cluster-key takes the name of the key's file, and not its content")
)

// ClusterKey is the file from which members and tools issue all certificates of a cluster. It has
// pairs of authorities in PEM, with their private keys: one for the client port, and one for the
// peer port. The first pair signs, and all are trusted, so files can be concatenated.
type ClusterKey struct{ clients, peers []*issuer }

// issuer is an authority with its private key.
type issuer struct {
	cert *x509.Certificate
	key  crypto.Signer
}

// NewClusterKey returns the content of a new file.
func NewClusterKey(now time.Time) ([]byte, error) {
	// Random names keep the authorities of several keys apart, in messages and in a bundle.
	id := rand.Text()[:8]

	content := []byte(clusterKeyHeading)
	for _, unit := range []string{clientsUnit, peersUnit} {
		pair, err := sign(&x509.Certificate{
			Subject:               pkix.Name{OrganizationalUnit: []string{unit}, CommonName: unit + " CA " + id},
			NotBefore:             now.Add(-backdating),
			NotAfter:              now.AddDate(authorityYears, 0, 0),
			KeyUsage:              x509.KeyUsageCertSign,
			BasicConstraintsValid: true, IsCA: true, MaxPathLenZero: true,
		}, nil)
		if err != nil {
			return nil, err
		}
		key, err := encodeKey(pair)
		if err != nil {
			return nil, err
		}
		content = slices.Concat(content, encodeCertificate(pair.Leaf), key)
	}
	return content, nil
}

// sign creates a key and its certificate. If parent is nil, the certificate signs itself.
func sign(template *x509.Certificate, parent *issuer) (*tls.Certificate, error) {
	// etcd uses P-521, which Chromium does not support, so it could not open the console.
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	if parent == nil {
		parent = &issuer{template, key}
	}

	der, err := x509.CreateCertificate(rand.Reader, template, parent.cert, key.Public(), parent.key)
	if err != nil {
		return nil, fmt.Errorf("issue a certificate: %w", err)
	}
	leaf, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, fmt.Errorf("issue a certificate: %w", err)
	}
	return &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key, Leaf: leaf}, nil
}

func encodeCertificate(cert *x509.Certificate) []byte {
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert.Raw})
}

// encodeKey uses PKCS#8, which is the only form that Java's clients read.
func encodeKey(pair *tls.Certificate) ([]byte, error) {
	der, err := x509.MarshalPKCS8PrivateKey(pair.PrivateKey)
	return pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}), err
}

// IsKeyContent reports whether a text is rather the content of a key file than its name.
func IsKeyContent(text string) bool {
	const longestName = 1024 // a cluster key is longer, also in base64
	return len(text) > longestName || strings.Contains(text, "-----BEGIN")
}

// ReadClusterKey reads the file of a cluster key.
func ReadClusterKey(path string) (*ClusterKey, error) {
	if IsKeyContent(path) {
		return nil, ErrKeyAsName
	}
	content, _, err := readFile(path, time.Now)
	if err != nil {
		return nil, fmt.Errorf("--cluster-key: %w", err)
	}
	key, err := parseClusterKey(content)
	if err != nil {
		return nil, fmt.Errorf("--cluster-key=%s: %w", path, err)
	}
	return key, nil
}

// parseClusterKey parses the content of a file. The order of certificates and keys does not matter,
// except that the first authority of each kind signs.
func parseClusterKey(content []byte) (*ClusterKey, error) {
	blocks, err := pemfile.Decode(content)
	if errors.Is(err, pemfile.ErrNoBlock) {
		return nil, ErrNoClusterKey
	}
	if err != nil {
		return nil, err
	}

	var all []*x509.Certificate
	var keys []crypto.Signer
	for _, block := range blocks {
		if block.Type == "CERTIFICATE" {
			cert, err := x509.ParseCertificate(block.Bytes)
			if err != nil {
				return nil, err
			}
			all = append(all, cert)
			continue
		}
		key, err := pemfile.ParsePrivateKey(pem.EncodeToMemory(block))
		if err != nil {
			return nil, err
		}
		keys = append(keys, key)
	}

	k := &ClusterKey{}
	for _, cert := range all {
		own := slices.IndexFunc(keys, func(key crypto.Signer) bool { return hasPublicKey(cert, key.Public()) })
		switch {
		case own < 0 || !cert.IsCA:
			return nil, ErrNoClusterKey
		case hasUnit(cert.Subject, clientsUnit):
			k.clients = append(k.clients, &issuer{cert, keys[own]})
		case hasUnit(cert.Subject, peersUnit):
			k.peers = append(k.peers, &issuer{cert, keys[own]})
		default:
			return nil, ErrNoClusterKey
		}
	}
	if len(k.clients) == 0 || len(k.clients) != len(k.peers) {
		return nil, ErrNoClusterKey
	}
	return k, nil
}

func hasUnit(name pkix.Name, unit string) bool { return slices.Contains(name.OrganizationalUnit, unit) }

// IsOtherClusterKey reports whether a handshake has failed because the other side has a certificate
// from a cluster key that this side lacks.
func IsOtherClusterKey(err error) bool {
	unknown, ok := errors.AsType[x509.UnknownAuthorityError](err)
	return ok && unknown.Cert != nil &&
		(hasUnit(unknown.Cert.Issuer, clientsUnit) || hasUnit(unknown.Cert.Issuer, peersUnit))
}

// newestOf returns the issuer that was created last. The order of a file does not tell that.
func newestOf(issuers []*issuer) *issuer {
	return slices.MaxFunc(issuers, func(a, b *issuer) int {
		return cmp.Or(a.cert.NotBefore.Compare(b.cert.NotBefore), cmp.Compare(a.id(), b.id()))
	})
}

// id returns the random end of the authority's name, which both authorities of a key have.
func (i *issuer) id() string { return idOf(i.cert.Subject) }

func idOf(authority pkix.Name) string {
	return authority.CommonName[strings.LastIndexByte(authority.CommonName, ' ')+1:]
}

// FindKeyIDs returns the IDs of the cluster keys among the encoded names of authorities.
func FindKeyIDs(authorities [][]byte) (ids []string) {
	for _, encoded := range authorities {
		var parts pkix.RDNSequence
		var name pkix.Name
		_, _ = asn1.Unmarshal(encoded, &parts) // a damaged name has no unit
		if name.FillFromRDNSequence(&parts); hasUnit(name, clientsUnit) {
			ids = append(ids, idOf(name))
		}
	}
	return ids
}

// bundleOf returns the certificates of some issuers.
func bundleOf(issuers []*issuer) *authorities {
	var certs []*x509.Certificate
	for _, i := range issuers {
		certs = append(certs, i.cert)
	}
	return newAuthorities(certs)
}

// issueClient returns a certificate that no server can use. It ends with the authority if expiry is
// zero or later. issue is the URI for IssueOf.
func (i *issuer) issueClient(user string, issue *url.URL, expiry time.Time) (*tls.Certificate, error) {
	if expiry.IsZero() || expiry.After(i.cert.NotAfter) {
		expiry = i.cert.NotAfter
	}
	return sign(&x509.Certificate{
		Subject:               pkix.Name{Organization: []string{clientOrganization}, CommonName: user},
		URIs:                  []*url.URL{issue},
		NotBefore:             i.cert.NotBefore,
		NotAfter:              expiry,
		KeyUsage:              x509.KeyUsageDigitalSignature,
		ExtKeyUsage:           []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
		BasicConstraintsValid: true,
	}, i)
}

// ClientFiles are the contents of the files that a client needs, in PEM.
type ClientFiles struct {
	CA, Cert, Key []byte
	Expiry        time.Time
}

// IssueClient returns the files for a client. A later revocation of name covers them. user is name,
// or empty for a certificate that names no user. The certificate ends with the cluster key if
// expiry is zero or later.
func (k *ClusterKey) IssueClient(name, user string, now, expiry time.Time) (ClientFiles, error) {
	return k.issueFiles(user, issuedURI(name, now), expiry)
}

// IssueOwn is ClientConfig for code that needs files. They cannot be revoked, so they must not
// outlast this process.
func (k *ClusterKey) IssueOwn(user string) (ClientFiles, error) {
	return k.issueFiles(user, keyHolderURI(), time.Time{})
}

func (k *ClusterKey) issueFiles(user string, issue *url.URL, expiry time.Time) (ClientFiles, error) {
	pair, err := k.clients[0].issueClient(user, issue, expiry)
	if err != nil {
		return ClientFiles{}, err
	}

	files := ClientFiles{Cert: encodeCertificate(pair.Leaf), Expiry: pair.Leaf.NotAfter}
	for _, i := range k.clients {
		files.CA = append(files.CA, encodeCertificate(i.cert)...)
	}
	files.Key, err = encodeKey(pair)
	return files, err
}

// ClientConfig returns the TLS configuration for a tool that connects to members as the user, or as
// no user if that is empty.
func (k *ClusterKey) ClientConfig(user string) *tls.Config {
	return &tls.Config{
		MinVersion: tls.VersionTLS12,
		RootCAs:    bundleOf(k.clients).pool,
		GetClientCertificate: func(request *tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return k.issueFor(request, user)
		},
	}
}

// issueFor returns a client's certificate from the newest key that the server trusts. So a tool,
// proxy or standby with the files of a replacement never counts as a client of the old key.
func (k *ClusterKey) issueFor(request *tls.CertificateRequestInfo, user string) (*tls.Certificate, error) {
	trusted := slices.DeleteFunc(slices.Clone(k.clients), func(i *issuer) bool {
		isNamed := func(name []byte) bool { return bytes.Equal(name, i.cert.RawSubject) }
		return !slices.ContainsFunc(request.AcceptableCAs, isNamed)
	})
	if len(trusted) == 0 { // the server's error will say more than a missing certificate would
		trusted = k.clients[:1]
	}
	return newestOf(trusted).issueClient(user, keyHolderURI(), time.Time{})
}

// FollowClusterKey is ClusterKey.ClientConfig for a proxy, which outlives a replacement of the key.
// Each handshake uses the newest valid content of the file. It verifies the name of a member, but
// not an IP address, which crypto/tls does not tell. Only holders of the key can be servers anyway.
func FollowClusterKey(path, user string) (*tls.Config, error) {
	var newest atomic.Pointer[ClusterKey]
	reload := func() (*ClusterKey, error) {
		key, err := ReadClusterKey(path)
		if err == nil {
			newest.Store(key)
		}
		return newest.Load(), err
	}
	if _, err := reload(); err != nil {
		return nil, err
	}

	return &tls.Config{
		MinVersion:         tls.VersionTLS12,
		InsecureSkipVerify: true, //nolint:gosec // RootCAs cannot change, so VerifyConnection verifies
		VerifyConnection: func(cs tls.ConnectionState) error {
			key, _ := reload() // the proxy's listener logs a damaged file
			options := x509.VerifyOptions{Roots: bundleOf(key.clients).pool, DNSName: cs.ServerName}
			_, err := cs.PeerCertificates[0].Verify(options)
			return err
		},
		GetClientCertificate: func(request *tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return newest.Load().issueFor(request, user) // VerifyConnection has run
		},
	}, nil
}
