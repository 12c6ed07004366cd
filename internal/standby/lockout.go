package standby

import (
	"crypto/tls"
	"slices"
	"time"

	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// describeLockOuts says why the clients of a source with TLS could not connect to a standby's
// client port, which has the certificates own. The standby is the only such client that it knows,
// so reader, its configuration for the source, stands for all of them.
func describeLockOuts(own *certs.Store, reader *tls.Config, source site.Locks) (risks []string) {
	if source.Certificates {
		if err := own.CheckClient(reader); err != nil {
			risks = append(risks, "the standby would refuse the certificate with which it reads its source, "+
				"and so probably those of the source's clients: "+err.Error())
		}
	} else if own.CheckClient(new(tls.Config)) != nil {
		risks = append(risks, "the standby demands certificates of clients, and its source does not")
	}

	if err := own.CheckTrustOf(reader); err != nil {
		risks = append(risks, "the source's clients would probably refuse the standby's certificate, which the "+
			"standby would not trust at its source: "+err.Error())
	}
	return risks
}

// lockOutCheck is a result of Site.checkLockOuts.
type lockOutCheck struct {
	at     time.Time
	source site.Locks
	risks  []string
}

// checkLockOuts is describeLockOuts for this member, if both it and its source have TLS. It reads
// files, so it reuses a result that is younger than maxAge. The caller must not change the result.
func (s *Site) checkLockOuts(r *site.Record, maxAge time.Duration) []string {
	if r.SourceLocks == nil || !r.SourceLocks.TLS || !slices.ContainsFunc(s.Flags.ListenClientURLs, config.UsesTLS) {
		return nil
	}
	if last := s.lockOuts.Load(); last != nil && last.source == *r.SourceLocks && time.Since(last.at) < maxAge {
		return last.risks
	}

	check := &lockOutCheck{at: time.Now(), source: *r.SourceLocks}
	if reader, err := s.access(nil).TLSConfig(); err == nil { // the monitor reports files that cannot be loaded
		check.risks = describeLockOuts(s.Certificates, reader, check.source)
	}
	s.lockOuts.Store(check)
	return check.risks
}
