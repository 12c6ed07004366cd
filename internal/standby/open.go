package standby

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// describeOpening says how a member is more open than a source. It returns "" if the member is not,
// or if its operator has accepted that. hasUsers is true if the source has authentication. A copy
// gets these users, but they protect only its client port.
func describeOpening(own *config.Config, source site.Locks, hasUsers bool) string {
	if own.Standby.AcceptOpen || !source.Certificates && !hasUsers {
		return ""
	}

	var found []string
	clientURLs := slices.Concat(own.ListenClientURLs, own.ListenClientHTTPURLs)
	const anyTLS = true
	switch {
	case source.Certificates && reachOf(clientURLs, verifiesClients(&own.ClientTLS)) > site.Nowhere:
		found = append(found, "its client port needs no certificate")
	case source.TLS && reachOf(clientURLs, anyTLS) == site.Network:
		found = append(found, "its client port has no TLS")
	}
	if reachOf(own.ListenPeerURLs, verifiesClients(&own.PeerTLS)) > source.Peers {
		found = append(found, "its peer port, which exposes all data, needs no certificate")
	}
	return strings.Join(found, "; ")
}

// verifiesClients reports whether a port with TLS demands a certificate of the operator's CA. A
// generated certificate makes a member ignore that CA.
func verifiesClients(t *config.TLS) bool { return t.HasAuthority() && t.HasCertificate() }

// reachOf returns the reach of the most open URL. If isTLSClosed, URLs with TLS do not count.
// Socket files never count, because their mode protects them.
func reachOf(urls []url.URL, isTLSClosed bool) (reach site.Reach) {
	for _, u := range urls {
		switch {
		case u.Scheme != "http" && (u.Scheme != "https" || isTLSClosed):
		case config.IsLoopback(u.Hostname()):
			reach = max(reach, site.ThisMachine)
		default:
			reach = site.Network
		}
	}
	return reach
}

// askForCopy extends ask for a site that is to be copied. It sets the position's locks and Auth,
// and refuses an etcd that is too old. ask must read the details.
func askForCopy(ask asker) asker {
	return func(ctx context.Context, l *link) (*position, error) {
		p, err := ask(ctx, l)
		if err != nil {
			return p, err
		}
		if isBeforeEtcd35(p.etcdVersion) {
			return nil, fmt.Errorf("the source is etcd %s, %w", p.etcdVersion, errEtcdTooOld)
		}
		return p, l.readLocks(ctx, p)
	}
}

// readLocks sets p.locks, and for etcd p.Auth. It does not try the peer ports, which are rarely
// reachable from another site. One with TLS is taken to demand certificates.
func (l *link) readLocks(ctx context.Context, p *position) error {
	ctx, cancel := context.WithTimeout(ctx, 2*requestTimeout)
	defer cancel()

	list, err := pb.NewClusterClient(l).MemberList(ctx, &pb.MemberListRequest{})
	if err != nil {
		return err
	}
	var peers []url.URL
	for _, m := range list.GetMembers() {
		if membership.RoleOf(m.GetID(), m.GetIsLearner()) == membership.Replica {
			continue // its open port must not permit an open standby
		}
		for _, text := range m.GetPeerURLs() {
			if u, err := url.Parse(text); err == nil {
				peers = append(peers, *u)
			}
		}
	}
	const isTLSClosed = true
	p.locks = site.Locks{TLS: l.TLS != nil, Certificates: l.DemandsCertificate(), Peers: reachOf(peers, isTLSClosed)}

	if p.isEtcd {
		p.Auth, err = l.readEtcdUsersVersion(ctx)
	}
	return err
}

// recordLocks stores the locks of the source, so that all members know them without reaching it.
func (l *leader) recordLocks(ctx context.Context, locks site.Locks) error {
	if known := l.State.Site().SourceLocks; known != nil && *known == locks {
		return nil
	}
	return l.change(ctx, func(r *site.Record) { r.SourceLocks = &locks })
}

// opening is describeOpening for this member, while its site has a copy of the source.
func (s *Site) opening(r *site.Record) string {
	if r.SourceLocks == nil || r.Role != site.Standby && r.Role != site.Drill {
		return ""
	}
	return describeOpening(s.Flags, *r.SourceLocks, s.State.Users().Enabled())
}

// warnOfOpening logs once that this member is more open than its source, as soon as that is known.
func (s *Site) warnOfOpening(ctx context.Context, _ tenure) {
	for ctx.Err() == nil {
		r, changed := s.watchRecord()
		if opening := s.opening(r); opening != "" {
			s.Logger.Warn("this standby is more open than its source", zap.String("reason", opening),
				zap.String("advice", protocol.CloseStandbyAdvice))
			return
		}
		select {
		case <-ctx.Done():
		case <-changed:
		}
	}
}

var errUnconfirmed = errors.New(protocol.AwaitsConfirmation)

// openError is the reason for which a member fetches no copy of a source that is better protected.
// opening is the result of describeOpening.
func openError(opening string) error {
	return fmt.Errorf("%s: %s. %s", protocol.TooOpen, opening, protocol.CloseStandbyAdvice)
}

// confirmFirstCopy returns an error if an open standby must not get the data of the source at p. It
// asks the person who has started this member, if there is one.
func (l *leader) confirmFirstCopy(ctx context.Context, p *position) error {
	confirm, opening := l.Flags.Standby.ConfirmOpen, describeOpening(l.Flags, p.locks, p.Auth.Enabled)
	switch {
	case opening == "":
		return nil
	case confirm == nil:
		return openError(opening)
	}

	l.reportWork(func(w *work) { w.err = errUnconfirmed })
	defer l.reportWork(func(w *work) { w.err = nil })
	return confirm(ctx, opening)
}
