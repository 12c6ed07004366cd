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
// The evidence is the member's stored peer URLs, and the record of RecordTLS. The advertised client
// URLs are none, because a member behind a TLS proxy advertises "https".
func (s Starter) CheckStaysLocked(eng engine.Engine, from Result) error {
	if !from.Reopened || s.findOpenURL() == "" {
		return nil
	}
	committed, err := s.CommittedMembers(eng, from)
	if err != nil {
		return err
	}
	// A member that was stopped in its first run may not find itself in its log yet.
	self, _ := runningCluster{members: slices.Concat(committed, from.InitialMembers)}.member(from.Member)
	if err := s.checkStaysLocked(self); err != nil {
		return err
	}
	return s.checkTLSRecord()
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

// checkTLSRecord is CheckStaysLocked for the ports that the member has served with TLS.
func (s Starter) checkTLSRecord() error {
	had, err := datadir.ReadTLSRecord(s.Disk.FileSystem(), s.memberDir())
	if err != nil {
		return fmt.Errorf("%w; give the member its cluster key or certificates, or remove the file "+
			"if it may serve %s without TLS", err, s.findOpenURL())
	}

	const text = "%w: it would serve its data at %s; %s. To serve without TLS, write http:// in each URL of %s"
	switch open := s.Config.OpenByDefault; {
	case had.Clients && open.Clients != "":
		flags := "--listen-client-urls"
		if len(s.Config.ListenClientHTTPURLs) > 0 {
			flags += " and --listen-client-http-urls"
		}
		return fmt.Errorf(text, ErrWouldOpen, open.Clients,
			"give it its --cluster-key again, or --cert-file, --key-file and any --trusted-ca-file", flags)
	case had.Peers && open.Peers != "":
		return fmt.Errorf(text, ErrWouldOpen, open.Peers, membership.RestoreTLSAdvice, "--listen-peer-urls")
	}
	return nil
}

// RecordTLS records which ports the member serves with TLS. The caller must have passed
// CheckStaysLocked. A failure is only logged, because a member on a full disk must start.
func (s Starter) RecordTLS() {
	fsys, dir := s.Disk.FileSystem(), s.memberDir()
	had, readErr := datadir.ReadTLSRecord(fsys, dir)
	has := datadir.TLSRecord{
		Clients: staysLocked(had.Clients, slices.Concat(s.Config.ListenClientURLs, s.Config.ListenClientHTTPURLs)),
		Peers:   staysLocked(had.Peers, s.Config.ListenPeerURLs),
	}
	if has == had { // a damaged record that this start cannot replace goes on refusing open defaults
		return
	}
	if err := has.Write(fsys, dir); err != nil {
		s.Logger.Warn("a later start will not know whether this member has had TLS", zap.Error(errors.Join(readErr, err)))
	}
}

// staysLocked reports whether a port with these listen URLs counts as one with TLS from now on.
// Only plain HTTP beyond loopback ends that, so a rescue on localhost does not.
func staysLocked(hadTLS bool, listen []url.URL) bool {
	isOpen := func(u url.URL) bool { return u.Scheme == "http" && !config.IsLoopback(u.Hostname()) }
	return slices.ContainsFunc(listen, config.UsesTLS) || hadTLS && !slices.ContainsFunc(listen, isOpen)
}
