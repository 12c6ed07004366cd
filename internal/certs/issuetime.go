package certs

import (
	"crypto/x509"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"time"
)

// A cluster revokes the certificates of its cluster key by name and time. Their notBefore is that
// of the authority, so that they work on machines with slow clocks. So a client's certificate has
// one of these URIs as its subject alternative name:
//
//	urn:dolmen:issued:20270105T193337.123456789Z:NAME   its time of issue, and the escaped name
//	urn:dolmen:key-holder                               a program has issued it for itself
const (
	issuedURN    = "dolmen:issued:"
	keyHolderURN = "dolmen:key-holder"
	issueLayout  = "20060102T150405.000000000Z"

	// clientOrganization is in all certificates that a cluster key issues for clients.
	clientOrganization = "Dolmen client"
)

// IssueTime is the time at which a cluster key has issued a certificate, in nanoseconds since 1970.
// It is 0 for a certificate from before version 1.5, which thus precedes every revocation.
type IssueTime int64

// Irrevocable is the IssueTime of certificates that no revocation by name covers: those of other
// authorities, of members, and of programs that hold the key and could issue another one anyway.
const Irrevocable IssueTime = -1

// ClockTolerance is how far the clock of an issuing machine may be ahead of a member's.
const ClockTolerance = time.Minute

func issuedURI(name string, at time.Time) *url.URL {
	return &url.URL{Scheme: "urn", Opaque: issuedURN + at.UTC().Format(issueLayout) + ":" + url.QueryEscape(name)}
}

func keyHolderURI() *url.URL { return &url.URL{Scheme: "urn", Opaque: keyHolderURN} }

// IssueOf returns the name for which a verified certificate was issued, and when. The name is the
// certificate's user, if it has one.
func IssueOf(leaf *x509.Certificate) (name string, at IssueTime) {
	name = leaf.Subject.CommonName
	if !hasUnit(leaf.Issuer, clientsUnit) || !slices.Contains(leaf.Subject.Organization, clientOrganization) {
		return name, Irrevocable
	}

	for _, uri := range leaf.URIs {
		if uri.Opaque == keyHolderURN {
			return name, Irrevocable
		}
		rest, isIssue := strings.CutPrefix(uri.Opaque, issuedURN)
		stamp, escaped, _ := strings.Cut(rest, ":")
		issued, timeErr := time.Parse(issueLayout, stamp)
		holder, nameErr := url.QueryUnescape(escaped)
		if isIssue && timeErr == nil && nameErr == nil {
			return holder, IssueTime(max(issued.UnixNano(), 0))
		}
	}
	return name, 0
}

// IsRevoked reports whether a revocation of the certificate's name covers the certificate. A time
// of issue in the future comes from a wrong clock, and does not prove that the certificate is newer
// than the revocation.
func (t IssueTime) IsRevoked(revoked, now time.Time) bool {
	issued := time.Unix(0, int64(t))
	return t != Irrevocable && (!issued.After(revoked) || issued.After(now.Add(ClockTolerance)))
}

// RevokedAt returns the time of the last revocation of a name, and whether there is one.
type RevokedAt func(name string) (time.Time, bool)

// FollowRevocations makes the store refuse the certificates that the cluster has revoked by name.
// The store is opened before the cluster's state, so a member calls this later, but before it
// serves clients. A nil Store does nothing.
func (s *Store) FollowRevocations(revokedAt RevokedAt) {
	if s != nil {
		s.revokedAt.Store(&revokedAt)
	}
}

// TrustsClusterKey reports whether the store accepts client certificates from a cluster key, also
// through a copy of its authority in Config.TrustedCAFile. It is false for a nil Store.
func (s *Store) TrustsClusterKey() bool {
	if s == nil || s.slots.trusted == noSlot {
		return false
	}
	isOfKey := func(authority *x509.Certificate) bool { return hasUnit(authority.Subject, clientsUnit) }
	return slices.ContainsFunc(s.latest.Load().authoritiesAt(s.slots.trusted).certs, isOfKey)
}

// checkIssue returns an error if the cluster has revoked a certificate with this result of IssueOf.
func (s *Store) checkIssue(name string, issued IssueTime) error {
	revokedAt := s.revokedAt.Load()
	if revokedAt == nil {
		return nil
	}
	revoked, found := (*revokedAt)(name)
	if !found || !issued.IsRevoked(revoked, s.cfg.Now()) {
		return nil
	}

	text := "has no time of issue"
	if issued != 0 {
		text = "is dated " + time.Unix(0, int64(issued)).UTC().Format(time.RFC3339Nano)
	}
	return fmt.Errorf("the certificates for %q were revoked at %s, and this one %s; "+
		"issue a new one on a machine with a correct clock", name, revoked.UTC().Format(time.RFC3339Nano), text)
}
