// Package certs manages the certificates of a member. It loads certificates with their keys,
// trusted authorities and revocation lists, notices when a file changes, and decides at each
// handshake whether to accept the other side.
//
// A [Store] has no goroutine. It checks its files whenever it is used: at each handshake, when its
// metrics are read, and when it is asked for its generation. So a new certificate, authority or
// revocation applies to the next connection. If a file cannot be read or parsed, for example
// because it is half written, the previous contents stay in use. One log line reports the error,
// and a metric shows it until the file is valid again. [Store.CloseDistrusted] applies a revocation
// to open connections.
//
// With a [ClusterKey], a Store issues its certificate in memory, anew whenever that file changes.
// The cluster revokes the key's client certificates by name and [IssueTime], without a file.
//
// Once a member serves, [Store.Handshake] makes each TLS connection on its client and peer ports.
// The member checks them again once a second, so requests pay nothing for revocation lists.
package certs

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"
)

// Config has the files for one kind of connection and says which certificates are accepted.
type Config struct {
	// Role names the other side, "client" or "peer", in log lines and as a label of metrics.
	Role string
	Files
	// Hosts are the names and addresses in a certificate from ClusterKeyFile.
	Hosts []string
	// ClientCertAuth requires client certificates. Without TrustedCAFile, they must be signed by an
	// authority that the system trusts.
	ClientCertAuth bool
	// AllowedCNs and AllowedHostnames restrict the names in the other side's certificate: it must
	// have one of these names. Only one of the two lists may be set.
	AllowedCNs, AllowedHostnames []string
	// ServerName, if not empty, is the name that certificates of servers must have when this member
	// connects to them, instead of the host in the URL.
	ServerName string
	// TrustAnyServer disables the verification of servers to which this member connects. It is for
	// generated certificates, which no authority has signed.
	TrustAnyServer bool
	// EndsAtExpiry makes CloseDistrusted close a connection when its certificate expires.
	EndsAtExpiry bool

	// CipherSuites, MinVersion and MaxVersion are passed to crypto/tls. If MinVersion is 0, it is
	// TLS 1.2. If MaxVersion is 0, it is the newest version that Go supports.
	CipherSuites           []uint16
	MinVersion, MaxVersion uint16

	Logger *zap.Logger
	// Now is the clock. The store compares it with the times of files, to find recent changes, and
	// with the expiry of certificates.
	Now func() time.Time
	// Resolver looks up names and addresses, to compare a client's certificate with the client's
	// address. *net.Resolver implements it.
	Resolver Resolver
}

// Files names the files of a Config. Only the certificate of the server and its key are required,
// or else a cluster key.
type Files struct {
	// ClusterKeyFile holds a ClusterKey. It takes the place of CertFile, KeyFile and TrustedCAFile.
	ClusterKeyFile string
	// CertFile and KeyFile hold the server's certificate. ClientCertFile and ClientKeyFile hold the
	// certificate for outgoing connections; if they are empty, the server's is used.
	CertFile, KeyFile             string
	ClientCertFile, ClientKeyFile string
	// TrustedCAFile is a bundle of authorities in PEM. If it is set, clients must have a
	// certificate signed by one of them.
	TrustedCAFile string
	// CRLFile holds revocation lists: one in DER, or several in PEM.
	CRLFile string
	// OtherCRLFile is the CRLFile of the other role. Its lists apply only to the certificates of
	// the authorities that have signed them.
	OtherCRLFile string
}

// Store holds the current contents of the files of a Config. Its methods may be called from many
// goroutines at any time. It is a prometheus.Collector for the expiry of its certificates.
type Store struct {
	cfg   Config
	units []unit
	slots slots
	desc  descriptions
	open  openConns

	revokedAt atomic.Pointer[RevokedAt] // nil until FollowRevocations

	// checkLock is a semaphore of size 1 for checking the files. After a change, a thousand
	// concurrent handshakes read and parse the files once or twice, instead of a thousand times:
	// see checkFiles.
	checkLock chan struct{}
	// checksBegun counts the checks of the files. checksBegun and latest are changed only by the
	// holder of checkLock.
	checksBegun atomic.Uint64
	latest      atomic.Pointer[fileSet]
	// expiries has the certificates of each unit, ordered by their expiry. Only the holder of
	// checkLock uses it.
	expiries [][]expiry
	// hosts has Config.Hosts and those of AddHosts. Only the holder of checkLock uses it.
	hosts []string
}

// expiry is a certificate, and records which log lines about its expiry were written.
type expiry struct {
	*x509.Certificate
	// isOwn says that this is the member's own certificate, which all connections need. The others
	// are certificates of authorities, of which connections need only some.
	isOwn bool
	// announced says that the coming expiry was logged, expired that the expiry itself was logged.
	announced, expired bool
}

// expiryNotice is the remaining validity at which the coming expiry of a certificate is logged.
// Most certificates are renewed earlier: by ACME clients after 60 of 90 days, by kubeadm at each
// upgrade.
const expiryNotice = 30 * 24 * time.Hour

// slots holds the indexes of the units in Store.units, noSlot for files that are not configured.
type slots struct{ server, client, trusted, revoked, otherRevoked int }

const noSlot = -1

// fileSet is the contents of all files at one check. It is immutable.
type fileSet struct {
	generation uint64
	states     []*unitState
}

var _ prometheus.Collector = (*Store)(nil)

// Open loads the files. It fails if any of them is invalid.
func Open(cfg Config) (*Store, error) {
	if cfg.Logger == nil || cfg.Now == nil || cfg.Resolver == nil {
		return nil, errors.New("certs: a store needs a logger, a clock and a resolver")
	}
	if err := cfg.validate(); err != nil {
		return nil, fmt.Errorf("TLS for %ss: %w", cfg.Role, err)
	}

	s := &Store{
		cfg: cfg, checkLock: make(chan struct{}, 1), desc: newDescriptions(cfg.Role), hosts: cfg.Hosts,
		slots: slots{client: noSlot, trusted: noSlot, revoked: noSlot, otherRevoked: noSlot},
		open:  openConns{all: map[*trackedConn]struct{}{}},
	}

	// A unit is a group of files that are loaded together. add returns the index of the new unit.
	add := func(u unit) int {
		s.units = append(s.units, u)
		return len(s.units) - 1
	}
	if cfg.ClusterKeyFile != "" {
		s.slots.server = add(unit{"cluster key", []string{cfg.ClusterKeyFile}, s.parseIssued})
		s.slots.trusted = add(unit{"trusted authorities", []string{cfg.ClusterKeyFile}, s.parseIssuers})
	} else {
		s.slots.server = add(unit{"certificate", []string{cfg.CertFile, cfg.KeyFile}, parseKeyPair})
	}
	if cfg.ClientCertFile != "" {
		s.slots.client = add(unit{"client certificate", []string{cfg.ClientCertFile, cfg.ClientKeyFile}, parseKeyPair})
	}
	if cfg.TrustedCAFile != "" {
		s.slots.trusted = add(unit{"trusted authorities", []string{cfg.TrustedCAFile}, parseAuthorities})
	}
	if cfg.CRLFile != "" {
		s.slots.revoked = add(unit{"revocation list", []string{cfg.CRLFile}, parseRevocations})
	}
	// If both roles name the same file, the unit above has its lists already.
	if cfg.OtherCRLFile != "" && cfg.OtherCRLFile != cfg.CRLFile {
		s.slots.otherRevoked = add(unit{"revocation list", []string{cfg.OtherCRLFile}, parseRevocations})
	}

	// The first load must succeed, because there are no previous contents to keep.
	first := &fileSet{states: make([]*unitState, len(s.units))}
	s.expiries = make([][]expiry, len(s.units))
	for i, u := range s.units {
		first.states[i] = u.loadState(nil, cfg.Now)
		if failure := first.states[i].failure; failure != "" {
			cause := cmp.Or(first.states[i].cause, errors.New(failure))
			return nil, fmt.Errorf("TLS for %ss: cannot load the %s: %w", cfg.Role, u, cause)
		}
		s.trackExpiry(i, first.states[i])
	}
	s.warnExpired()
	s.latest.Store(first)
	return s, nil
}

// validate returns an error for contradicting fields, with etcd's texts.
func (c *Config) validate() error {
	if IsKeyContent(c.ClusterKeyFile) {
		return ErrKeyAsName
	}
	if c.ClusterKeyFile == "" && (c.CertFile == "" || c.KeyFile == "") {
		return fmt.Errorf("KeyFile and CertFile must both be present[key: %v, cert: %v]", c.KeyFile, c.CertFile)
	}
	if (c.ClientCertFile == "") != (c.ClientKeyFile == "") {
		return fmt.Errorf("ClientKeyFile and ClientCertFile must both be present or both absent: key: %v, cert: %v]",
			c.ClientKeyFile, c.ClientCertFile)
	}
	if len(c.AllowedCNs) > 0 && len(c.AllowedHostnames) > 0 {
		return fmt.Errorf("AllowedCNs and AllowedHostnames are mutually exclusive (cns=%q, hostnames=%q)",
			c.AllowedCNs, c.AllowedHostnames)
	}
	return nil
}

// Generation returns a number that changes whenever the contents in use change. A caller that keeps
// a connection, or a configuration from ClientConfig, compares the number with an earlier one to
// know when to make a new one.
func (s *Store) Generation() uint64 { return s.checkFiles().generation }

// checkFiles checks the files for changes and returns the contents in use. Goroutines that call it
// at the same time share one check. A caller uses only a check that began after its call, so that
// it sees every earlier change. The check also logs changes and expiring certificates.
func (s *Store) checkFiles() *fileSet {
	checksBefore := s.checksBegun.Load()
	s.checkLock <- struct{}{}
	defer func() { <-s.checkLock }()

	current := s.latest.Load()
	if s.checksBegun.Load() > checksBefore {
		return current // another goroutine has made a complete check while this one waited for the lock
	}

	// Load each unit (a file, or a certificate with its key). Its state is replaced even if only an
	// error or a modification time is new. The generation rises only if its valid contents change.
	s.checksBegun.Add(1)
	next := &fileSet{generation: current.generation, states: make([]*unitState, len(s.units))}
	hasNewState := false
	for i, u := range s.units {
		next.states[i] = u.loadState(current.states[i], s.cfg.Now)
		hasNewState = hasNewState || next.states[i] != current.states[i]
		if hasChanged(current.states[i], next.states[i]) {
			next.generation++
		}
	}

	if hasNewState {
		s.latest.Store(next)
		s.logChanges(current, next)
		current = next
	}
	s.warnExpired()
	return current
}

// trackExpiry records the certificates of a unit for warnExpired. The caller calls it whenever the
// unit has new contents.
func (s *Store) trackExpiry(unit int, is *unitState) {
	s.expiries[unit] = nil
	pair, _ := is.value.(*keyPair)
	for _, cert := range sortByExpiry(is.value) {
		s.expiries[unit] = append(s.expiries[unit],
			expiry{Certificate: cert, isOwn: pair != nil && cert == pair.chain[0]})
	}
}

// Epoch returns a text that changes whenever the contents in use change, or the validity of one of
// their certificates begins or ends. It reads no file.
func (s *Store) Epoch() string {
	current, now, passed := s.latest.Load(), s.cfg.Now(), 0
	for _, is := range current.states {
		for _, cert := range sortByExpiry(is.value) {
			if !now.Before(cert.NotBefore) {
				passed++
			}
			if now.After(cert.NotAfter) {
				passed++
			}
		}
	}
	return fmt.Sprintf("%d.%d", current.generation, passed)
}

// HasExpired reports whether a certificate in the metrics has expired, also that of an authority.
// It reads no file. It is false for a nil Store.
func (s *Store) HasExpired() bool {
	return s != nil && slices.ContainsFunc(s.latest.Load().states, func(is *unitState) bool {
		all := sortByExpiry(is.value)
		return len(all) > 0 && s.cfg.Now().After(all[0].NotAfter)
	})
}

// warnExpired logs once if a certificate expires soon, and once if it has expired. An expired
// certificate stays in use, because this machine's clock may be wrong. If the clock is right, the
// other side refuses the certificate.
func (s *Store) warnExpired() {
	now := s.cfg.Now()
	for i, u := range s.units {
		for j := range s.expiries[i] {
			e := &s.expiries[i][j]
			if e.NotAfter.Sub(now) >= expiryNotice {
				break // the others expire later
			}
			if now.After(e.NotAfter) {
				s.logExpired(u, e)
			} else if !e.announced {
				e.announced = true
				s.cfg.Logger.Warn("a certificate expires within 30 days; replace its file, which needs no restart",
					zap.String("role", s.cfg.Role), zap.String("kind", u.name), zap.Strings("files", u.paths),
					zap.Stringer("subject", e.Subject), zap.Time("expires", e.NotAfter))
			}
		}
	}
}

// logExpired logs once that a certificate in the files of a unit has expired. The log line says
// which connections fail.
func (s *Store) logExpired(u unit, e *expiry) {
	if e.expired {
		return
	}
	e.expired = true
	fields := []zap.Field{zap.String("role", s.cfg.Role), zap.String("kind", u.name), zap.Strings("files", u.paths),
		zap.Stringer("subject", e.Subject), zap.Time("expired", e.NotAfter)}
	if e.isOwn {
		s.cfg.Logger.Warn(
			"a certificate has expired, and connections will fail; replace its file, which needs no restart", fields...)
		return
	}
	s.cfg.Logger.Warn(
		"a CA certificate has expired, and connections that depend on it will fail; renew or remove it, "+
			"which needs no restart", fields...)
}

// logChanges logs the changes that a check has found: new contents, new errors, and errors that
// have ended. It also passes new contents to trackExpiry.
func (s *Store) logChanges(before, after *fileSet) {
	for i, u := range s.units {
		was, is := before.states[i], after.states[i]
		fields := []zap.Field{zap.String("role", s.cfg.Role), zap.String("kind", u.name), zap.Strings("files", u.paths)}
		switch {
		case is.failure != "" && is.failure != was.failure:
			s.cfg.Logger.Warn("cannot reload a TLS file; its previous content stays in use",
				append(fields, zap.String("error", is.failure))...)
		case hasChanged(was, is):
			s.cfg.Logger.Info("reloaded a TLS file", fields...)
			s.trackExpiry(i, is)
		case is.failure == "" && was.failure != "":
			s.cfg.Logger.Info("a TLS file is valid again and equal to the one in use", fields...)
		}
	}
}

// hasChanged reports whether the value of a unit has changed between two states.
func hasChanged(was, is *unitState) bool { return is.good != was.good }

// certificateAt returns the certificate of a unit that holds a key pair.
func (s *fileSet) certificateAt(slot int) *tls.Certificate {
	return s.states[slot].value.(*keyPair).tls
}

// chainAt returns the chain of a unit that holds a key pair.
func (s *fileSet) chainAt(slot int) []*x509.Certificate {
	return s.states[slot].value.(*keyPair).chain
}

// authoritiesAt returns the contents of the unit that holds the trusted authorities.
func (s *fileSet) authoritiesAt(slot int) *authorities {
	return s.states[slot].value.(*authorities)
}

// maxSeries is the maximum number of certificates of one file in the metrics. The metrics include
// those that expire first.
const maxSeries = 100

type descriptions struct{ expiry, outdated *prometheus.Desc }

// newDescriptions returns the descriptions of the store's metrics.
func newDescriptions(role string) descriptions {
	labels := prometheus.Labels{"role": role}
	return descriptions{
		expiry: prometheus.NewDesc("dolmen_tls_certificate_expiry_seconds",
			"Unix time at which a certificate in use expires. If a file holds more than 100 certificates, only "+
				"the 100 that expire first are reported.",
			[]string{"file", "subject", "serial"}, labels),
		outdated: prometheus.NewDesc("dolmen_tls_file_outdated",
			"1 if reloading the file failed. The member keeps using the file's previous content.",
			[]string{"file"}, labels),
	}
}

// Describe implements prometheus.Collector.
func (s *Store) Describe(out chan<- *prometheus.Desc) {
	out <- s.desc.expiry
	out <- s.desc.outdated
}

// Collect implements prometheus.Collector. It first reloads files that have changed. For each file,
// it then sends whether reloading has failed, and when its certificates expire. Of a file with more
// than maxSeries certificates, it sends only those that expire first.
func (s *Store) Collect(out chan<- prometheus.Metric) {
	current := s.checkFiles()

	// Prometheus refuses two series with the same labels, and labels that are not valid UTF-8.
	seen := map[[3]string]bool{}
	for i, u := range s.units {
		file := strings.ToValidUTF8(u.paths[0], "?")
		for _, cert := range firstToExpire(current.states[i].value) {
			labels := [3]string{file, strings.ToValidUTF8(cert.Subject.String(), "?"), cert.SerialNumber.Text(16)}
			if seen[labels] {
				continue // the file is used for two purposes, or has the certificate twice
			}
			seen[labels] = true
			out <- prometheus.MustNewConstMetric(s.desc.expiry, prometheus.GaugeValue,
				float64(cert.NotAfter.Unix()), labels[:]...)
		}
	}
	s.collectOutdated(current, out)
}

// collectOutdated sends one metric for each file. It is 1 if older contents are in use, because the
// file cannot be loaded, or the other file of its key pair cannot. Otherwise it is 0.
func (s *Store) collectOutdated(current *fileSet, out chan<- prometheus.Metric) {
	// A file can belong to several units. One failed unit is enough.
	isOutdated := map[string]bool{}
	for i, u := range s.units {
		hasFailed := current.states[i].failure != ""
		for _, path := range u.paths {
			file := strings.ToValidUTF8(path, "?") // Prometheus refuses invalid UTF-8
			isOutdated[file] = isOutdated[file] || hasFailed
		}
	}

	for file, outdated := range isOutdated {
		value := 0.0
		if outdated {
			value = 1
		}
		out <- prometheus.MustNewConstMetric(s.desc.outdated, prometheus.GaugeValue, value, file)
	}
}

// firstToExpire returns the first maxSeries certificates of sortByExpiry.
func firstToExpire(value any) []*x509.Certificate {
	all := sortByExpiry(value)
	return all[:min(len(all), maxSeries)]
}

// sortByExpiry returns the certificates in the value of a unit, ordered by their expiry. A
// revocation list has none.
func sortByExpiry(value any) []*x509.Certificate {
	var all []*x509.Certificate
	switch v := value.(type) {
	case *keyPair:
		all = slices.Clone(v.chain)
	case *authorities:
		all = slices.Clone(v.certs)
	}
	slices.SortStableFunc(all, compareExpiry)
	return all
}
