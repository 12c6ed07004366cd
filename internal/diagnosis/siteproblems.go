package diagnosis

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/state/site"
)

// The limits of "dolmen status" for two sites, in seconds.
const (
	// maxSiteSilence covers an election at the other site, which each member asks twice a second.
	maxSiteSilence = 5
	// maxStandbySilence is longer, because a standby that has stopped asks only every 5 seconds.
	maxStandbySilence = 15
	maxStandbyLag     = 10
)

const (
	standbyPage = "standby.md"
	followThere = "dolmen cluster follow {site}"
	forgetSite  = "dolmen cluster forget {site-id} {access}"
	showSite    = "dolmen status {site}"
)

// CloseStandbyAdvice is for a standby that is more open than its source.
const CloseStandbyAdvice = "Give it only https listen URLs, with --cert-file, --key-file and --trusted-ca-file for " +
	"clients, and with --peer-cert-file, --peer-key-file and --peer-trusted-ca-file for peers. " +
	"To accept the risk, set --standby-accept-open"

// siteRule is a problem of a cluster with a second site.
type siteRule struct {
	Problem
	// detect reports whether the sites have the problem, and adapts p to them.
	detect func(s *SitePage, p *Problem) bool
}

// siteProblems returns the problems of two sites. They are not reported without a quorum, because
// members then lose contact with the other site, and refuse the commands.
func siteProblems() (all []Problem) {
	for _, rule := range slices.Concat(roleRules(), sourceRules(), standbyRules(), oldSiteRules()) {
		p := rule.Problem
		p.OfCluster, p.Page = true, standbyPage
		p.found = func(c *Cluster, _ *Member) bool {
			return c.Site != nil && c.HasQuorum() && rule.detect(c.Site, &Problem{})
		}
		p.refine = func(c *Cluster, _ *Member, p *Problem) {
			rule.detect(c.Site, p)
			if c.Site.IsRedacted { // the right command depends on what is hidden
				p.Advice, p.Command = "Name an administrator with --user to see what to do", showAsUser
				p.adviceAtMember = "Sign in as an administrator"
			}
		}
		all = append(all, p)
	}

	return append(all, Problem{
		Key: "standby-open", Severity: Critical, Page: standbyPage + "#a-locked-primary",
		Sentence: "{member} has a copy of its source's data, but is more open than the source",
		Advice:   CloseStandbyAdvice + ". Then restart it",
		found:    func(_ *Cluster, m *Member) bool { return m.Site() != nil && m.Site().Opening != "" },
		refine:   func(_ *Cluster, m *Member, p *Problem) { p.reason = m.Site().Opening },
	}, Problem{
		Key: "member-without-source", Severity: Warning, Page: standbyPage,
		Sentence: "{member} has no contact with the source, although other members have",
		Advice: "It serves no linearizable reads, and cannot replicate the source if it becomes the leader. " +
			"Check its firewall and its --standby-* flags",
		found: func(c *Cluster, m *Member) bool {
			return m.Serves && m.Site().lacksSource() && c.Site.Standby != nil && !c.Site.lacksSource()
		},
		refine: func(_ *Cluster, m *Member, p *Problem) { p.reason = m.Site().Other.Error },
	})
}

// IsSiteProblem reports whether a key is that of a problem of two sites.
func IsSiteProblem(key string) bool {
	return slices.ContainsFunc(siteProblems(), func(p Problem) bool { return p.Key == key })
}

// lacksSource reports whether the site is a standby that waits for a silent source. p may be nil.
func (p *SitePage) lacksSource() bool {
	return p != nil && p.Standby != nil && p.Standby.Stopped == "" &&
		p.Other != nil && p.Other.SilentSeconds > maxSiteSilence
}

// concern makes the problem one of another site. detail may be empty.
func (p *Problem) concern(other *OtherSite, detail string) {
	p.site, p.reason = *other, strings.TrimSuffix(other.name()+": "+detail, ": ")
}

// roleRules returns the problems with the right to write.
func roleRules() []siteRule {
	return []siteRule{{Problem{
		Key: "two-primaries", Severity: Critical, Alert: "DolmenTwoWritableSites",
		Sentence: "two sites accept writes, so their data drifts apart",
		Advice:   "Keep clients away from the old site, and fence it",
		Command:  "dolmen cluster fence {access}",
	}, func(s *SitePage, p *Problem) bool {
		if s.HasTwoPrimaries() {
			p.concern(s.Other, s.Other.Error)
		}
		return s.HasTwoPrimaries()
	}}, {Problem{
		Key: "third-site", Severity: Critical,
		Sentence: "the old site has handed over to a third one, which may accept writes too",
		Advice: "Choose this site or the third one as the primary. At the other of the two, " +
			"run dolmen cluster follow with the primary's addresses",
		Command: showSite,
	}, func(s *SitePage, p *Problem) bool {
		// An old site that answers and is read-only has an error only in this case.
		found := s.hasOldSite() && (s.Other.Role == site.Standby || s.Other.Role == site.Fenced) && s.Other.Error != ""
		if found {
			p.concern(s.Other, s.Other.Error)
		}
		return found
	}}, {Problem{
		Key: "switch-unfinished", Severity: Critical, Alert: "DolmenSwitchUnfinished",
		Sentence: "a switch between the sites is not finished, so neither accepts writes",
		Advice:   "Finish it at the site that is to take over. If that fails, add --cancel to hand the role back",
		Command:  "dolmen cluster take-over {site}",
	}, func(s *SitePage, p *Problem) bool {
		if s.Standby == nil || !s.Standby.IsSwitching {
			return false
		}
		p.reason = s.Standby.Error
		if s.Standby.HasYielded && s.Other != nil {
			p.concern(s.Other, "it has not taken over yet")
		}
		if s.Standby.IsCanceled {
			p.Advice = "This site has given it up. Hand the role back to the source"
			p.Command = "dolmen cluster take-over --cancel {access}"
		}
		return true
	}}, {Problem{
		Key: "site-fenced", Severity: Warning, Alert: "DolmenSiteFenced",
		Sentence: "this site is fenced, because the other one has taken over",
		Advice:   rejoinAdvice,
	}, func(s *SitePage, p *Problem) bool {
		adviseRejoin(s, p)
		return s.Role == site.Fenced
	}}, {Problem{
		Key: "site-drill", Severity: Warning, Alert: "DolmenLongDrill",
		Sentence: "this standby is in a drill, so it accepts test writes and does not replicate its source",
		Advice: "End the drill when you are done. A copy of the source then replaces the data. If the source is " +
			"lost, run dolmen cluster take-over --accept-data-loss instead",
		Command: followThere,
	}, func(s *SitePage, _ *Problem) bool { return s.Role == site.Drill }}}
}

const rejoinAdvice = "Save the writes that only the fenced site has. Then make it the standby"

// adviseRejoin gives p the commands that make a fenced site of Dolmen the standby.
func adviseRejoin(s *SitePage, p *Problem) {
	p.Command = "dolmen cluster lost-writes --export lost-" + timestamp + ".json {site} && " + followThere
	if s.Fork == 0 {
		p.Advice, p.Command = "Make the fenced site the standby. It first saves its data as a snapshot", followThere
	}
}

// TooOpen begins the error of a standby that fetches no copy without --standby-accept-open. The
// error ends with its own advice.
const TooOpen = "this standby would be more open than its source"

// AwaitsConfirmation is the error of a standby that has asked whether it may copy its source.
const AwaitsConfirmation = "the leader is more open than its source, and waits for an answer on its terminal"

// sourceRules returns the problems of a standby that waits for its source.
func sourceRules() []siteRule {
	return []siteRule{{Problem{
		Key: FirstCopy, Severity: Warning, Check: "first_copy",
		Sentence: "this new standby serves no clients until it has a copy of its source",
		Advice: "Check that the source runs, and that the members reach its client port. If --standby-of, " +
			"--standby-user or the TLS files are wrong, correct them on all members and restart these",
	}, func(s *SitePage, p *Problem) bool {
		if !s.AwaitsFirstCopy() || s.Other == nil {
			return false
		}
		p.reason = cmp.Or(s.Standby.Stopped, s.Other.Error, s.Standby.Error)
		if p.reason == "" && s.Other.Role != "" {
			p.Advice = "Wait for the copy"
		}
		if strings.HasPrefix(p.reason, TooOpen) {
			p.reason, p.Advice = strings.TrimSuffix(p.reason, ". "+CloseStandbyAdvice), CloseStandbyAdvice
		}
		if p.reason == AwaitsConfirmation {
			p.Advice = "Answer it there. " + CloseStandbyAdvice
		}
		return true
	}}, {Problem{
		Key: "source-replaced", Severity: Critical,
		Sentence: "another site has taken over from the source of this standby",
		Advice:   "Do not take over here too. Follow the new primary",
		Command:  "dolmen cluster follow {site-endpoints} {access}",
	}, func(s *SitePage, p *Problem) bool {
		switch {
		case s.Successor == nil:
		case s.Successor.Cluster == "":
			p.reason, p.Command = "etcd has its fence", ""
			p.Advice = "Do not take over here too. Run dolmen cluster follow with the addresses of the new primary. " +
				"If no site has taken over, run dolmen cluster take-over --cancel at the one that has tried"
		default:
			p.concern(s.Successor, "")
		}
		return s.Successor != nil
	}}, {Problem{
		Key: "source-refuses-login", Severity: Critical,
		Sentence: "the source refuses the login of this standby, which has stopped following",
		Advice: "If the password of that user has changed, put the new one into DOLMEN_STANDBY_USER on all members, " +
			"and restart them one at a time. The user needs the role root. Until then, the standby " +
			"serves only root, with its old password",
	}, func(s *SitePage, p *Problem) bool {
		if !s.lacksSource() || s.AwaitsFirstCopy() || !s.Other.RefusesLogin {
			return false
		}
		p.reason = s.Other.Error
		return true
	}}, {Problem{
		Key: "source-silent", Severity: Critical, Alert: "DolmenSourceSilent",
		Sentence: "this standby has no contact with its source",
		Advice: "Check the source, the network and the --standby-* flags. The standby then catches up by itself. " +
			"Only if the source is lost for good, make sure that it stays stopped and that no other standby has " +
			"taken over, and then take over",
		Command: "dolmen cluster take-over --accept-data-loss {access}",
	}, func(s *SitePage, p *Problem) bool {
		if !s.lacksSource() || s.AwaitsFirstCopy() || s.Other.RefusesLogin || s.Successor != nil {
			return false
		}
		p.reason = s.Other.Error
		return true
	}}}
}

// standbyRules returns the problems of a standby that both sites report.
func standbyRules() []siteRule {
	return []siteRule{{Problem{
		Key: "standby-stopped", Severity: Critical, Alert: "DolmenStandbyStopped",
		Sentence: "the standby has stopped following its source, and keeps its data",
		Advice: "If the source has the data that you want, follow it again. The standby first saves its own data " +
			"as a snapshot. If the source lacks that data or accepts no writes, stop it, and run dolmen cluster " +
			"take-over --accept-data-loss at the standby instead",
		Command: followThere,
	}, anyStandby(func(s *StandbyState) (string, bool) { return s.Stopped, s.Stopped != "" })}, {Problem{
		Key: "standby-fails", Severity: Warning, Alert: "DolmenStandbyFails",
		Sentence: "the standby cannot follow its source",
		Advice:   "It keeps trying. Remove the cause; the log of its leader says more",
		Command:  showSite,
	}, anyStandby(func(s *StandbyState) (string, bool) {
		return s.Error, s.Error != "" && s.Stopped == "" && !s.IsSwitching
	})}, {Problem{
		Key: "standby-copies", Severity: Warning,
		Sentence: "the standby serves no keys until it has a copy of its source",
		Advice:   "Wait for the copy",
		Command:  showSite,
	}, anyStandby(func(s *StandbyState) (string, bool) {
		return s.Copying, s.NeedsCopy && s.Error == "" && s.Stopped == ""
	})}, {Problem{
		Key: "standby-behind", Severity: Warning, Alert: "DolmenStandbyBehind",
		Sentence: "the standby is far behind its source",
		Advice:   "If it does not catch up, look for a slow link between the sites, or a slow disk at the standby",
		Command:  showSite,
	}, anyStandby(func(s *StandbyState) (string, bool) {
		return s.lag(), s.LagSeconds > maxStandbyLag && !s.NeedsCopy && s.Error == "" && s.Stopped == ""
	})}, {Problem{
		Key: "standby-root-only", Severity: Warning, Alert: "DolmenStandbyRootOnly",
		Sentence: "the standby's copy of the user accounts may be outdated, so it serves only administrators",
		Advice: "It needs a snapshot of the source, because only etcd's snapshots contain the password hashes. " +
			"Wait for that, unless the standby reports a failure",
		Command: showSite,
	}, anyStandby(func(s *StandbyState) (string, bool) { return "", s.IsRootOnly && s.Stopped == "" })}, {Problem{
		Key: "standby-settings", Severity: Warning, Alert: "DolmenStandbySettings",
		Sentence: "if the standby took over now, its settings would make clients fail",
		Advice: "On each member of the standby, set these flags to the values of the source (in " + EnvironmentFile +
			", --max-txn-ops is DOLMEN_MAX_TXN_OPS), and restart the members one at a time. " +
			"With a configuration file, the limits need no restart",
		Command: showSite,
	}, anyStandby(func(s *StandbyState) (string, bool) {
		return strings.Join(s.Risks, "; "), len(s.Risks) > 0
	})}, {Problem{
		Key: "standby-certificates", Severity: Warning,
		Sentence: "the certificates of the standby would lock out the source's clients after a take-over",
		Advice: "Give its members the source's --cluster-key. If it has none, give them --cert-file and " +
			"--key-file from the source's CA, with that CA as --trusted-ca-file if the source has one. These take " +
			"the place of a cluster key, so add --peer-cert-file, --peer-key-file and --peer-trusted-ca-file too. " +
			"Otherwise, each client needs new files and a restart at a take-over",
		Command: showSite,
	}, anyStandby(func(s *StandbyState) (string, bool) {
		return strings.Join(s.LockOuts, "; "), len(s.LockOuts) > 0
	})}, {Problem{
		Key: "standby-without-deadline", Severity: Note,
		Sentence: "etcd ignores the deadline of the standby's snapshots, because its JSON gateway is unusable",
		Advice: "If the standby vanishes during a download, do not defragment etcd for 16 minutes. To avoid that, " +
			"leave --enable-grpc-gateway on, and give the standby --standby-user and a certificate without a " +
			"common name",
		Command: showSite,
	}, anyStandby(func(s *StandbyState) (string, bool) { return s.GatewayError, s.GatewayError != "" })}}
}

// anyStandby returns a siteRule.detect that finds the first standby with a fault: this site, or one
// that follows it. It skips those that sourceRules or "standby-lost" explain.
func anyStandby(check func(*StandbyState) (detail string, found bool)) func(*SitePage, *Problem) bool {
	return func(s *SitePage, p *Problem) bool {
		if s.Standby != nil && !s.lacksSource() && !s.AwaitsFirstCopy() && s.Successor == nil {
			if detail, found := check(s.Standby); found {
				p.reason = detail
				return true
			}
		}
		for _, known := range s.Standbys {
			if detail, found := check(&known.StandbyState); found && !known.IsLost() {
				p.concern(&OtherSite{Cluster: known.Cluster, Endpoints: known.Endpoints}, detail)
				return true
			}
		}
		return false
	}
}

// IsLost reports whether the standby no longer asks its source, so that its report is outdated.
func (s KnownStandby) IsLost() bool { return s.SilentSeconds > maxStandbySilence }

// oldSiteRules returns the problems of a site whose counterpart does not follow it.
func oldSiteRules() []siteRule {
	return []siteRule{{Problem{
		Key: "deletions-missed", Severity: Critical, Alert: "DolmenDeletionsMissed",
		Sentence: "clients have deleted keys at the old site, but this site still holds those keys. " +
			"The old site runs etcd, and fencing cannot stop deletions in etcd",
		Advice: "Move all clients to this site. List the keys, and delete them here too. Then stop etcd, and run " +
			"dolmen cluster forget with its ID here",
	}, func(s *SitePage, p *Problem) bool {
		if s.Missed == nil || s.Other == nil {
			return false
		}
		p.concern(s.Other, s.Missed.String())
		p.Command = fmt.Sprintf("dolmen cluster lost-writes --after=%d {site}", s.Fork)
		return true
	}}, {Problem{
		Key: "watches-missed", Severity: Warning,
		Sentence: "keys have changed in etcd after the switchover, so a watch that moved here later may miss events",
		Advice: "Remove etcd from the load balancer, and stop it. Restart all clients that watch, such as " +
			"kube-apiserver. Then run dolmen cluster forget with etcd's ID here",
	}, func(s *SitePage, _ *Problem) bool { return s.EtcdPassedFork }}, {Problem{
		Key: "old-site-fenced", Severity: Warning,
		Sentence: "the old site is fenced, and does not follow this one",
		Advice:   rejoinAdvice,
	}, detectFencedOldSite}, {Problem{
		Key: "old-site-silent", Severity: Warning, Alert: "DolmenOldSiteSilent",
		Sentence: "the old site does not answer, and may still accept writes",
		Advice:   "Keep clients away from it until it is fenced. Only if it is gone for good, forget it",
		Command:  forgetSite,
	}, func(s *SitePage, p *Problem) bool {
		old := s.OldSite()
		if old == nil || old.SilentSeconds <= maxSiteSilence {
			return false
		}
		p.concern(old, old.Error)
		return true
	}}, {Problem{
		Key: "standby-lost", Severity: Warning, Alert: "DolmenStandbyLost",
		Sentence: "this site has lost contact with a standby, so that standby receives no changes",
		Advice: "Run dolmen status there: it may be down, cut off, unable to log in or in a drill, or may have taken over. " +
			"Only if it is gone for good, forget it",
		Command: forgetSite,
	}, func(s *SitePage, p *Problem) bool {
		i := slices.IndexFunc(s.Standbys, KnownStandby.IsLost)
		if i >= 0 {
			p.concern(&OtherSite{Cluster: s.Standbys[i].Cluster}, strings.Join(s.Standbys[i].Endpoints, ","))
		}
		return i >= 0
	}}}
}

func detectFencedOldSite(s *SitePage, p *Problem) bool {
	if !s.hasOldSite() || s.Other.Role != site.Fenced || s.Missed != nil {
		return false
	}

	p.concern(s.Other, "")
	switch {
	case !s.Other.IsEtcd:
		adviseRejoin(s, p)
	case s.Fork == 0:
		p.Advice, p.Command = "etcd cannot be a standby. Stop its members, and then forget it", forgetSite
	default: // etcd has no record of the fork
		p.Advice = "Move its clients, and list the changes that only it has; --export saves them. Then remove " +
			"it from the load balancer, stop its members, and run dolmen cluster forget {site-id} here"
		p.Command = fmt.Sprintf("dolmen cluster lost-writes --after=%d {site}", s.Fork)
	}
	return true
}
