package diagnosis

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

const (
	followThere = "dolmen cluster follow {site}"
	forgetSite  = "dolmen cluster forget {site-id} {access}"
	showSite    = "dolmen status {site}"
)

// siteProblems returns the problems of two sites. They are not reported without a quorum, because
// members then lose contact with the other site, and refuse the commands.
func siteProblems() (all []Problem) {
	for _, p := range slices.Concat(roleProblems(), sourceProblems(), standbyProblems(), oldSiteProblems()) {
		p.OfCluster, p.follows = true, []condition{lacksQuorum}
		if p.Alert != "" {
			p.Page = "runbook.md#" + strings.ToLower(p.Alert)
		}
		p.Page = cmp.Or(p.Page, standbyPage)
		p.explain = unlessRedacted(p.explain)
		all = append(all, p)
	}

	return append(all, Problem{
		Key: "standby-open", Severity: Critical, Page: standbyPage + "#a-locked-primary",
		Sentence: "{member} has a copy of its source's data, but is more open than the source",
		Advice:   protocol.CloseStandbyAdvice + ". Then restart it",
		found:    func(_ *Cluster, m *Member) bool { return m.Site() != nil && m.Site().Opening != "" },
		explain:  func(_ *Cluster, m *Member) Text { return Text{reason: m.Site().Opening} },
	}, Problem{
		Key: "member-without-source", Severity: Warning, Page: standbyPage,
		Sentence: "{member} has no contact with the source, although other members have",
		Advice: "It serves no linearizable reads, and cannot replicate the source if it becomes the leader. " +
			"Check its firewall and its --standby-* flags",
		found: func(c *Cluster, m *Member) bool {
			return m.Serves && lacksSource(m.Site()) && c.Site.Standby != nil && !lacksSource(c.Site)
		},
		explain: func(_ *Cluster, m *Member) Text { return Text{reason: m.Site().Other.Error} },
	})
}

// IsSiteProblem reports whether a key is that of a problem of two sites.
func IsSiteProblem(key string) bool {
	return slices.ContainsFunc(siteProblems(), func(p Problem) bool { return p.Key == key })
}

// unlessRedacted returns a Problem.explain that gives no remedy if that depends on what the members
// have hidden. explain may be nil.
func unlessRedacted(explain func(*Cluster, *Member) Text) func(*Cluster, *Member) Text {
	return func(c *Cluster, m *Member) (t Text) {
		if explain != nil {
			t = explain(c, m)
		}
		if !c.Site.IsRedacted {
			return t
		}
		return Text{
			reason: t.reason, Command: showAsUser,
			Advice: "Name an administrator with --user to see what to do", adviceAtMember: "Sign in as an administrator",
		}
	}
}

// ofSite returns a condition for a cluster with a second site.
func ofSite(holds func(*protocol.SitePage) bool) condition {
	return func(c *Cluster, _ *Member) bool { return c.Site != nil && holds(c.Site) }
}

// concerning returns the text for a problem of another site. detail may be empty.
func concerning(other *protocol.OtherSite, detail string) Text {
	if detail == "" {
		return Text{site: *other, reason: nameSite(other)}
	}
	return Text{site: *other, reason: nameSite(other) + ": " + detail}
}

func blameOtherSite(c *Cluster, _ *Member) Text { return concerning(c.Site.Other, c.Site.Other.Error) }

func quoteSourceError(c *Cluster, _ *Member) Text { return Text{reason: c.Site.Other.Error} }

// roleProblems returns the problems with the right to write.
func roleProblems() []Problem {
	return []Problem{{
		Key: "two-primaries", Severity: Critical, Alert: "DolmenTwoWritableSites",
		Sentence: "two sites accept writes, so their data drifts apart",
		Advice:   "Keep clients away from the old site, and fence it",
		Command:  "dolmen cluster fence {access}",
		found:    ofSite((*protocol.SitePage).HasTwoPrimaries),
		explain:  blameOtherSite,
	}, {
		Key: "third-site", Severity: Critical,
		Sentence: "the old site has handed over to a third one, which may accept writes too",
		Advice: "Choose this site or the third one as the primary. At the other of the two, " +
			"run dolmen cluster follow with the primary's addresses",
		Command: showSite,
		// An old site that answers and is read-only has an error only in this case.
		found: ofSite(func(s *protocol.SitePage) bool {
			return s.HasOldSite() && (s.Other.Role == site.Standby || s.Other.Role == site.Fenced) &&
				s.Other.Error != ""
		}),
		explain: blameOtherSite,
	}, {
		Key: "switch-unfinished", Severity: Critical, Alert: "DolmenSwitchUnfinished",
		Sentence: "a switch between the sites is not finished, so neither accepts writes",
		Advice:   "Finish it at the site that is to take over. If that fails, add --cancel to hand the role back",
		Command:  "dolmen cluster take-over {site}",
		found:    ofSite(func(s *protocol.SitePage) bool { return s.Standby != nil && s.Standby.IsSwitching }),
		explain: func(c *Cluster, _ *Member) Text {
			s := c.Site
			t := Text{reason: s.Standby.Error}
			if s.Standby.HasYielded && s.Other != nil {
				t = concerning(s.Other, "it has not taken over yet")
			}
			if s.Standby.IsCanceled {
				t.Advice = "This site has given it up. Hand the role back to the source"
				t.Command = "dolmen cluster take-over --cancel {access}"
			}
			return t
		},
	}, {
		Key: "site-fenced", Severity: Warning, Alert: "DolmenSiteFenced",
		Sentence: "this site is fenced, because the other one has taken over",
		found:    ofSite(func(s *protocol.SitePage) bool { return s.Role == site.Fenced }),
		explain: func(c *Cluster, _ *Member) (t Text) {
			t.Advice, t.Command = adviseRejoin(c.Site)
			return t
		},
	}, {
		Key: "site-drill", Severity: Warning, Alert: "DolmenLongDrill",
		Sentence: "this standby is in a drill, so it accepts test writes and does not replicate its source",
		Advice: "End the drill when you are done. A copy of the source then replaces the data. If the source is " +
			"lost, run dolmen cluster take-over --accept-data-loss instead",
		Command: followThere,
		found:   ofSite(func(s *protocol.SitePage) bool { return s.Role == site.Drill }),
	}}
}

// adviseRejoin returns the advice and the commands that make a fenced site of Dolmen the standby.
func adviseRejoin(s *protocol.SitePage) (advice, command string) {
	if s.Fork == 0 {
		return "Make the fenced site the standby. It first saves its data as a snapshot", followThere
	}
	return "Save the writes that only the fenced site has. Then make it the standby",
		"dolmen cluster lost-writes --export lost-" + timestamp + ".json {site} && " + followThere
}

// sourceProblems returns the problems of a standby that waits for its source.
func sourceProblems() []Problem {
	return []Problem{{
		Key: FirstCopy, Severity: Warning, Check: "first_copy",
		Sentence: "this new standby serves no clients until it has a copy of its source",
		Advice: "Check that the source runs, and that the members reach its client port. If --standby-of, " +
			"--standby-user or the TLS files are wrong, correct them on all members and restart these",
		found: ofSite(func(s *protocol.SitePage) bool { return s.AwaitsFirstCopy() && s.Other != nil }),
		explain: func(c *Cluster, _ *Member) Text {
			reason := cmp.Or(c.Site.Standby.Stopped, c.Site.Other.Error, c.Site.Standby.Error)
			switch {
			case reason == "" && c.Site.Other.Role != "":
				return Text{Advice: "Wait for the copy"}
			case strings.HasPrefix(reason, protocol.TooOpen):
				return Text{reason: strings.TrimSuffix(reason, ". "+protocol.CloseStandbyAdvice), Advice: protocol.CloseStandbyAdvice}
			case reason == protocol.AwaitsConfirmation:
				return Text{reason: reason, Advice: "Answer it there. " + protocol.CloseStandbyAdvice}
			}
			return Text{reason: reason}
		},
	}, {
		Key: "source-replaced", Severity: Critical, Page: "standby.md#when-it-stops-following",
		Sentence: "another site has taken over from the source of this standby",
		Advice:   "Do not take over here too. Follow the new primary",
		Command:  "dolmen cluster follow {site-endpoints} {access}",
		found:    ofSite(func(s *protocol.SitePage) bool { return s.Successor != nil }),
		explain: func(c *Cluster, _ *Member) Text {
			if c.Site.Successor.Cluster != "" {
				return concerning(c.Site.Successor, "")
			}
			return Text{
				reason: "etcd has its fence",
				Advice: "Do not take over here too. Run dolmen cluster follow with the addresses of the new primary. " +
					"If no site has taken over, run dolmen cluster take-over --cancel at the one that has tried",
			}
		},
	}, {
		Key: "source-refuses-login", Severity: Critical, Page: "standby.md#when-it-stops-following",
		Sentence: "the source refuses the login of this standby, which has stopped following",
		Advice: "If the password of that user has changed, put the new one into DOLMEN_STANDBY_USER on all members, " +
			"and restart them one at a time. The user needs the role root. Until then, the standby " +
			"serves only root, with its old password",
		found: ofSite(func(s *protocol.SitePage) bool {
			return lacksSource(s) && !s.AwaitsFirstCopy() && s.Other.RefusesLogin
		}),
		explain: quoteSourceError,
	}, {
		Key: "source-silent", Severity: Critical, Alert: "DolmenSourceSilent",
		Sentence: "this standby has no contact with its source",
		Advice: "Check the source, the network and the --standby-* flags. The standby then catches up by itself. " +
			"Only if the source is lost for good, make sure that it stays stopped and that no other standby has " +
			"taken over, and then take over",
		Command: "dolmen cluster take-over --accept-data-loss {access}",
		found: ofSite(func(s *protocol.SitePage) bool {
			return lacksSource(s) && !s.AwaitsFirstCopy() && !s.Other.RefusesLogin && s.Successor == nil
		}),
		explain: quoteSourceError,
	}}
}

// standbyProblems returns the problems of a standby that both sites report.
func standbyProblems() []Problem {
	return []Problem{ofAnyStandby(Problem{
		Key: "standby-stopped", Severity: Critical, Alert: "DolmenStandbyStopped",
		Sentence: "the standby has stopped following its source, and keeps its data",
		Advice: "If the source has the data that you want, follow it again. The standby first saves its own data " +
			"as a snapshot. If the source lacks that data or accepts no writes, stop it, and run dolmen cluster " +
			"take-over --accept-data-loss at the standby instead",
		Command: followThere,
	}, func(s *protocol.StandbyState) (string, bool) { return s.Stopped, s.Stopped != "" }), ofAnyStandby(Problem{
		Key: "standby-fails", Severity: Warning, Alert: "DolmenStandbyFails",
		Sentence: "the standby cannot follow its source",
		Advice:   "It keeps trying. Remove the cause; the log of its leader says more",
		Command:  showSite,
	}, func(s *protocol.StandbyState) (string, bool) {
		return s.Error, s.Error != "" && s.Stopped == "" && !s.IsSwitching
	}), ofAnyStandby(Problem{
		Key: "standby-copies", Severity: Warning,
		Sentence: "the standby serves no keys until it has a copy of its source",
		Advice:   "Wait for the copy",
		Command:  showSite,
	}, func(s *protocol.StandbyState) (string, bool) {
		return s.Copying, s.NeedsCopy && s.Error == "" && s.Stopped == ""
	}), ofAnyStandby(Problem{
		Key: "standby-behind", Severity: Warning, Alert: "DolmenStandbyBehind",
		Sentence: "the standby is far behind its source",
		Advice:   "If it does not catch up, look for a slow link between the sites, or a slow disk at the standby",
		Command:  showSite,
	}, func(s *protocol.StandbyState) (string, bool) {
		return describeLag(s), s.LagSeconds > maxStandbyLag && !s.NeedsCopy && s.Error == "" && s.Stopped == ""
	}), ofAnyStandby(Problem{
		Key: "standby-root-only", Severity: Warning, Alert: "DolmenStandbyRootOnly",
		Sentence: "the standby's copy of the user accounts may be outdated, so it serves only administrators",
		Advice: "It needs a snapshot of the source, because only etcd's snapshots contain the password hashes. " +
			"Wait for that, unless the standby reports a failure",
		Command: showSite,
	}, func(s *protocol.StandbyState) (string, bool) {
		return "", s.IsRootOnly && s.Stopped == ""
	}), ofAnyStandby(Problem{
		Key: "standby-settings", Severity: Warning, Alert: "DolmenStandbySettings",
		Sentence: "if the standby took over now, its settings would make clients fail",
		Advice: "On each member of the standby, set these flags to the values of the source (in " + EnvironmentFile +
			", --max-txn-ops is DOLMEN_MAX_TXN_OPS), and restart the members one at a time. " +
			"With a configuration file, the limits need no restart",
		Command: showSite,
	}, func(s *protocol.StandbyState) (string, bool) {
		return strings.Join(s.Risks, "; "), len(s.Risks) > 0
	}), ofAnyStandby(Problem{
		Key: "standby-certificates", Severity: Warning, Page: "standby.md#a-locked-primary",
		Sentence: "the certificates of the standby would lock out the source's clients after a take-over",
		Advice: "Give its members the source's --cluster-key. If it has none, give them --cert-file and " +
			"--key-file from the source's CA, with that CA as --trusted-ca-file if the source has one. These take " +
			"the place of a cluster key, so add --peer-cert-file, --peer-key-file and --peer-trusted-ca-file too. " +
			"Otherwise, each client needs new files and a restart at a take-over",
		Command: showSite,
	}, func(s *protocol.StandbyState) (string, bool) {
		return strings.Join(s.LockOuts, "; "), len(s.LockOuts) > 0
	}), ofAnyStandby(Problem{
		Key: "standby-without-deadline", Severity: Note, Page: "standby.md#what-it-costs-etcd",
		Sentence: "etcd ignores the deadline of the standby's snapshots, because its JSON gateway is unusable",
		Advice: "If the standby vanishes during a download, do not defragment etcd for 16 minutes. To avoid that, " +
			"leave --enable-grpc-gateway on, and give the standby --standby-user and a certificate without a " +
			"common name",
		Command: showSite,
	}, func(s *protocol.StandbyState) (string, bool) { return s.GatewayError, s.GatewayError != "" })}
}

// ofAnyStandby makes p the problem of the first standby with a fault: this site, or one that
// follows it. It skips those that sourceProblems or "standby-lost" explain.
func ofAnyStandby(p Problem, check func(*protocol.StandbyState) (detail string, found bool)) Problem {
	find := func(s *protocol.SitePage) *Text {
		if s.Standby != nil && !lacksSource(s) && !s.AwaitsFirstCopy() && s.Successor == nil {
			if detail, found := check(s.Standby); found {
				return &Text{reason: detail}
			}
		}
		for _, known := range s.Standbys {
			if detail, found := check(&known.StandbyState); found && !known.IsLost() {
				return new(concerning(&protocol.OtherSite{Cluster: known.Cluster, Endpoints: known.Endpoints}, detail))
			}
		}
		return nil
	}
	p.found = ofSite(func(s *protocol.SitePage) bool { return find(s) != nil })
	p.explain = func(c *Cluster, _ *Member) Text { return *find(c.Site) }
	return p
}

// oldSiteProblems returns the problems of a site whose counterpart does not follow it.
func oldSiteProblems() []Problem {
	return []Problem{{
		Key: "deletions-missed", Severity: Critical, Alert: "DolmenDeletionsMissed",
		Sentence: "clients have deleted keys at the old site, but this site still holds those keys. " +
			"The old site runs etcd, and fencing cannot stop deletions in etcd",
		found: ofSite(func(s *protocol.SitePage) bool { return s.Missed != nil && s.Other != nil }),
		explain: func(c *Cluster, _ *Member) Text {
			t := concerning(c.Site.Other, c.Site.Missed.String())
			t.Advice = "Move all clients to this site. List the keys, and delete them here too. Then stop etcd, and run " +
				"dolmen cluster forget with its ID here"
			t.Command = fmt.Sprintf("dolmen cluster lost-writes --after=%d {site}", c.Site.Fork)
			return t
		},
	}, {
		Key: "watches-missed", Severity: Warning, Page: "switchover.md#from-etcd",
		Sentence: "keys have changed in etcd after the switchover, so a watch that moved here later may miss events",
		Advice: "Remove etcd from the load balancer, and stop it. Restart all clients that watch, such as " +
			"kube-apiserver. Then run dolmen cluster forget with etcd's ID here",
		found: ofSite(func(s *protocol.SitePage) bool { return s.EtcdPassedFork }),
	}, {
		Key: "old-site-fenced", Severity: Warning, Page: "failover.md#when-the-old-site-returns",
		Sentence: "the old site is fenced, and does not follow this one",
		found: ofSite(func(s *protocol.SitePage) bool {
			return s.HasOldSite() && s.Other.Role == site.Fenced && s.Missed == nil
		}),
		explain: explainFencedOldSite,
	}, {
		Key: "old-site-silent", Severity: Warning, Alert: "DolmenOldSiteSilent",
		Sentence: "the old site does not answer, and may still accept writes",
		Advice:   "Keep clients away from it until it is fenced. Only if it is gone for good, forget it",
		Command:  forgetSite,
		found: ofSite(func(s *protocol.SitePage) bool {
			return s.OldSite() != nil && s.Other.SilentSeconds > maxSiteSilence
		}),
		explain: blameOtherSite,
	}, {
		Key: "standby-lost", Severity: Warning, Alert: "DolmenStandbyLost",
		Sentence: "this site has lost contact with a standby, so that standby receives no changes",
		Advice: "Run dolmen status there: it may be down, cut off, unable to log in or in a drill, or may have taken over. " +
			"Only if it is gone for good, forget it",
		Command: forgetSite,
		found: ofSite(func(s *protocol.SitePage) bool {
			return slices.ContainsFunc(s.Standbys, protocol.KnownStandby.IsLost)
		}),
		explain: func(c *Cluster, _ *Member) Text {
			lost := c.Site.Standbys[slices.IndexFunc(c.Site.Standbys, protocol.KnownStandby.IsLost)]
			return concerning(&protocol.OtherSite{Cluster: lost.Cluster}, strings.Join(lost.Endpoints, ","))
		},
	}}
}

func explainFencedOldSite(c *Cluster, _ *Member) Text {
	s := c.Site
	t := concerning(s.Other, "")
	switch {
	case !s.Other.IsEtcd:
		t.Advice, t.Command = adviseRejoin(s)
	case s.Fork == 0:
		t.Advice, t.Command = "etcd cannot be a standby. Stop its members, and then forget it", forgetSite
	default: // etcd has no record of the fork
		t.Advice = "Move its clients, and list the changes that only it has; --export saves them. Then remove " +
			"it from the load balancer, stop its members, and run dolmen cluster forget {site-id} here"
		t.Command = fmt.Sprintf("dolmen cluster lost-writes --after=%d {site}", s.Fork)
	}
	return t
}
