package certs

import (
	"bytes"
	"cmp"
	"crypto/x509"
	"crypto/x509/pkix"
	"net"
	"os"
	"slices"
	"strings"
	"unicode"
)

// This file has the part of a Store that issues its own certificate, from Config.ClusterKeyFile.

// serverOrganization is in the certificates that members and proxies issue for themselves.
const serverOrganization = "Dolmen server"

// readIssuers returns the authorities for the store's role in the content of a cluster key.
func (s *Store) readIssuers(content []byte) ([]*issuer, error) {
	key, err := parseClusterKey(content)
	if err != nil {
		return nil, err
	}
	if s.cfg.Role == "peer" {
		return key.peers, nil
	}
	return key.clients, nil
}

// parseIssued is the parser of a unit that holds a *keyPair.
func (s *Store) parseIssued(_ []string, contents [][]byte) (any, error) {
	issuers, err := s.readIssuers(contents[0])
	if err != nil {
		return nil, err
	}
	return issuers[0].issueServer(s.hosts)
}

// parseIssuers is the parser of a unit that holds *authorities.
func (s *Store) parseIssuers(_ []string, contents [][]byte) (any, error) {
	issuers, err := s.readIssuers(contents[0])
	if err != nil {
		return nil, err
	}
	bundle := bundleOf(issuers)
	bundle.issuers = issuers
	return bundle, nil
}

// issueServer returns a certificate that lasts as long as the authority. A member also connects
// with it, so it has no common name, which would be a user.
func (i *issuer) issueServer(hosts []string) (*keyPair, error) {
	template := &x509.Certificate{
		Subject:               pkix.Name{Organization: []string{serverOrganization}},
		NotBefore:             i.cert.NotBefore,
		NotAfter:              i.cert.NotAfter,
		KeyUsage:              x509.KeyUsageDigitalSignature,
		ExtKeyUsage:           []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
		BasicConstraintsValid: true,
	}
	addHosts(template, slices.DeleteFunc(slices.Compact(slices.Sorted(slices.Values(hosts))), isUnfitHost))

	pair, err := sign(template, i)
	if err != nil {
		return nil, err
	}
	return &keyPair{tls: pair, chain: []*x509.Certificate{pair.Leaf}, issuer: i}, nil
}

// isUnfitHost reports whether a certificate cannot have a host.
func isUnfitHost(host string) bool {
	return host == "" || strings.ContainsFunc(host, func(r rune) bool { return r <= ' ' || r > unicode.MaxASCII })
}

// AddHosts makes a certificate from a cluster key valid for further names and addresses. It does
// nothing for other certificates, and for a nil Store.
func (s *Store) AddHosts(hosts []string) error {
	if s == nil || s.cfg.ClusterKeyFile == "" {
		return nil
	}
	s.checkLock <- struct{}{}
	defer func() { <-s.checkLock }()

	if !slices.ContainsFunc(hosts, func(host string) bool { return !slices.Contains(s.hosts, host) }) {
		return nil
	}
	s.hosts = slices.Concat(s.hosts, hosts)

	current := s.latest.Load()
	state := *current.states[s.slots.server]
	pair, err := state.value.(*keyPair).issuer.issueServer(s.hosts)
	if err != nil {
		return err
	}
	state.value = pair

	next := &fileSet{generation: current.generation + 1, states: slices.Clone(current.states)}
	next.states[s.slots.server] = &state
	s.latest.Store(next)
	s.trackExpiry(s.slots.server, &state)
	return nil
}

// KeyUse says how far a member has come in the replacement of its cluster key.
type KeyUse struct {
	// Keys are the IDs of the keys in the file. The first one signs. Newest was created last.
	Keys   []string
	Newest string
	// OldClients are connected with a certificate of another key than the newest. They are ordered,
	// and at most maxOldClients.
	OldClients []ClientCertificate
}

// maxOldClients keeps the status page small.
const maxOldClients = 100

// DescribeKeys returns the use of the cluster key. It returns nil for a store without one, and for
// a nil Store.
func (s *Store) DescribeKeys() *KeyUse {
	if s == nil || s.cfg.ClusterKeyFile == "" {
		return nil
	}
	issuers := s.checkFiles().authoritiesAt(s.slots.trusted).issuers
	newest := newestOf(issuers)
	use := &KeyUse{Newest: newest.id()}
	for _, i := range issuers {
		use.Keys = append(use.Keys, i.id())
	}

	// Other members connect with their server's certificate, and reload the file by themselves.
	var old []*trackedConn
	s.open.Lock()
	for conn := range s.open.all {
		leaf := conn.shown[0]
		if !bytes.Equal(leaf.RawIssuer, newest.cert.RawSubject) &&
			!slices.Contains(leaf.Subject.Organization, serverOrganization) {
			old = append(old, conn)
		}
	}
	s.open.Unlock()

	for _, conn := range old {
		use.OldClients = append(use.OldClients, describeClient(conn.shown[0], conn.RemoteAddr()))
	}
	compare := func(a, b ClientCertificate) int {
		return cmp.Or(cmp.Compare(a.Subject, b.Subject), cmp.Compare(a.Host, b.Host))
	}
	slices.SortFunc(use.OldClients, compare)
	use.OldClients = slices.CompactFunc(use.OldClients, func(a, b ClientCertificate) bool { return compare(a, b) == 0 })
	use.OldClients = use.OldClients[:min(len(use.OldClients), maxOldClients)]
	return use
}

// maxMachineAddresses keeps a certificate small on a machine that has an address for each service
// of Kubernetes.
const maxMachineAddresses = 64

// MachineHosts returns the names and addresses of this machine, as far as the system tells them.
func MachineHosts() []string {
	hosts := []string{"localhost", "127.0.0.1", "::1"}
	if name, err := os.Hostname(); err == nil {
		hosts = append(hosts, name)
	}

	addresses, _ := net.InterfaceAddrs() // without them, the hosts of the URLs still work
	var global []string
	for _, address := range addresses {
		if network, ok := address.(*net.IPNet); ok && network.IP.IsGlobalUnicast() {
			global = append(global, network.IP.String())
		}
	}
	return append(hosts, global[:min(len(global), maxMachineAddresses)]...)
}
