package start

import (
	"cmp"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// ErrWouldOpen means that a member has lost the settings for its TLS.
var ErrWouldOpen = errors.New("this member has had TLS, but has neither a cluster key nor certificates for it now")

// CheckStaysLocked returns ErrWouldOpen if a missing setting would make a member that has had TLS
// serve other machines without it. URLs on loopback pass, and so do those that the operator has
// written with "http".
//
// The evidence is the member's stored peer URLs. CheckPast has already looked at the record of
// RecordTLS. The advertised client URLs are no evidence, because a member behind a TLS proxy
// advertises "https".
func (s Starter) CheckStaysLocked(eng engine.Engine, from Result) error {
	if !from.Reopened || s.findOpenURL() == "" {
		return nil
	}
	committed, err := s.CommittedMembers(eng, from)
	if err != nil {
		return err
	}
	// A member that was stopped in its first run may not find itself in its log yet.
	self, _ := membership.Find(slices.Concat(committed, from.InitialMembers), from.Member)
	return s.checkStaysLocked(self)
}

// findOpenURL returns one of the URLs in Config.OpenByDefault, or "" if there is none.
func (s Starter) findOpenURL() string {
	return cmp.Or(s.Config.OpenByDefault.Clients, s.Config.OpenByDefault.Peers)
}

// checkStaysLocked is CheckStaysLocked for this member as its cluster has stored it.
func (s Starter) checkStaysLocked(self membership.Member) error {
	stored, peer := self.OriginalPeerURLs(), &s.Config.PeerTLS
	if peer.HasCertificate() || peer.AutoTLS || !membership.DropsTLS(stored, s.findOpenURL()) {
		return nil
	}
	return fmt.Errorf("%w: its cluster knows it as %s, and it would serve its data at %s; %s",
		ErrWouldOpen, strings.Join(stored, ","), s.findOpenURL(), membership.RestoreTLSAdvice)
}

// RecordTLS records how the member protects its ports. The caller must have passed CheckPast and
// CheckStaysLocked. A failure is only logged, because a member on a full disk must start.
func (s Starter) RecordTLS(from Result) {
	cfg, fsys, dir := s.Config, s.Disk.FileSystem(), s.memberDir()
	had, readErr := datadir.ReadTLSRecord(fsys, dir)

	clients, peers := clientListenURLs(cfg), cfg.ListenPeerURLs
	isLocal := !slices.ContainsFunc(slices.Concat(clients, peers), config.IsOpenURL)
	has := datadir.TLSRecord{
		Clients:            stays(had.Clients, true, clients),
		Peers:              stays(had.Peers, true, peers),
		ClientCertificates: stays(had.ClientCertificates, cfg.ClientTLS.VerifiesClients(), clients),
		PeerCertificates:   stays(had.PeerCertificates, cfg.PeerTLS.VerifiesClients(), peers),
		Recorders:          had.Recorders,
		RootPassword:       cfg.RootPassword.Initial != "",
		NeverOpen:          isLocal && (had.NeverOpen || !from.Reopened && !cfg.IsEmbedded),
	}
	has.Checks = listKeptChecks(cfg, had)
	if has == had { // a damaged record that this start cannot replace goes on refusing open defaults
		return
	}
	if err := has.Write(fsys, dir); err != nil {
		s.Logger.Warn("a later start will not know whether this member has had TLS", zap.Error(errors.Join(readErr, err)))
	}
}

// listKeptChecks returns TLSRecord.Checks for a member that has had one record, and runs with cfg.
func listKeptChecks(cfg *config.Config, had datadir.TLSRecord) string {
	var flags []string
	for _, check := range cfg.CertificateChecks() {
		if stays(hasHad(had, check), check.IsSet, check.Listen) && !cfg.IsRemoved(check.Flag) {
			flags = append(flags, check.Flag)
		}
	}
	return strings.Join(flags, ",")
}

func hasHad(had datadir.TLSRecord, check config.CertificateCheck) bool {
	return slices.Contains(strings.Split(had.Checks, ","), check.Flag)
}

func clientListenURLs(cfg *config.Config) []url.URL {
	return slices.Concat(cfg.ListenClientURLs, cfg.ListenClientHTTPURLs)
}

// stays reports whether a port with these listen URLs counts as having a protection from now on.
// withTLS is true if its URLs with TLS have the protection. Without such URLs, only plain HTTP
// beyond loopback ends it, so a rescue on localhost does not.
func stays(had, withTLS bool, listen []url.URL) bool {
	if slices.ContainsFunc(listen, config.UsesTLS) {
		return withTLS
	}
	return had && !slices.ContainsFunc(listen, config.IsOpenURL)
}
