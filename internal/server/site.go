package server

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"

	"github.com/dolmen-io/dolmen/internal/audit"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/standby"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// newSite returns the part that follows another site, or answers a standby of this one.
func newSite(
	r *replica, q *requests, p *peering, s *serving, shared *sharedSettings, disks *member.DiskMonitor, log *audit.Log,
) *standby.Site {
	checkMembers := func(context.Context) error { return errors.New("this member has no network") }
	if p.network != nil {
		checkMembers = p.network.siteGate.checkMembers
	}
	return standby.New(standby.Config{
		Config: q.config, Role: q.role, Proposer: q.proposer, Reader: q.reader,
		Flags: r.cfg, Backup: s.backups, Audit: log, CheckMembers: checkMembers,
		CheckRoomOfOthers: disks.CheckRoomOfOthers,
		Limits:            func() diagnosis.SiteLimits { return siteLimits(r, shared.own()) },
	})
}

func siteLimits(r *replica, own diagnosis.Settings) diagnosis.SiteLimits {
	live := r.settings.live.Load()
	limits := diagnosis.SiteLimits{
		QuotaBytes: live.QuotaBytes, MaxRequestBytes: live.MaxRequestBytes, MaxTxnOps: live.MaxTxnOps,
		TokenKey: own[diagnosis.TokenKey],
	}
	if rules := own["prefix-limits"]; rules != "" {
		limits.PrefixLimits = fmt.Sprintf("%x", sha256.Sum256([]byte(rules)))
	}
	return limits
}

// checkPrimary is the health check by which a load balancer finds the site for clients.
func checkPrimary(r *site.Record) error {
	if r.Exists() && r.Role != site.Primary {
		return fmt.Errorf("the role of this site is %s", r.Role)
	}
	return nil
}
