package diagnosis

import (
	"cmp"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/protocol"
)

func openIf(isOpen bool) protocol.Exposure {
	if isOpen {
		return protocol.Open
	}
	return protocol.Closed
}

// seenOpenIf returns Open if something was seen to be open. Not seeing it proves nothing.
func seenOpenIf(isOpen bool) protocol.Exposure {
	if isOpen {
		return protocol.Open
	}
	return protocol.Unknown
}

// SecurityCheck is a way in which a member can be open.
type SecurityCheck struct {
	Key string `json:"check"`
	// Sentence says what is open.
	Sentence string `json:"sentence"`
	// Advice has the settings that close it.
	Advice string `json:"advice"`
	// Page is the section below docs that says more.
	Page string `json:"page"`

	// told returns the result for a member that has told its facts and settings. In the settings,
	// "" stands for the default of a flag.
	told judge
	// seen returns the result for any other member, from what can be seen from outside. If seen is
	// nil, the result is Unknown.
	seen func(*Member) protocol.Exposure
}

// judge returns the result of a check from what a member has told.
type judge func(*Cluster, *Member, protocol.Settings, *protocol.SecurityFacts) protocol.Exposure

// SecurityChecks returns all checks of "dolmen status --security".
func SecurityChecks() []SecurityCheck {
	return slices.Concat(portChecks(), accessChecks(), recordChecks())
}

// bySettings returns a function for SecurityCheck.told that needs only the member's settings.
func bySettings(isOpen func(protocol.Settings) bool) judge {
	return func(_ *Cluster, _ *Member, s protocol.Settings, _ *protocol.SecurityFacts) protocol.Exposure {
		return openIf(isOpen(s))
	}
}

// hasPlainURL reports whether one of some lists of URLs has a TCP port without TLS. A socket file
// does not count, because its mode protects it.
func hasPlainURL(lists ...string) bool {
	urls := strings.Split(strings.Join(lists, ","), ",")
	return slices.ContainsFunc(urls, func(u string) bool { return strings.HasPrefix(u, "http:") })
}

// portChecks returns the checks of TLS and certificates on the ports for clients, peers and
// metrics.
func portChecks() []SecurityCheck {
	return []SecurityCheck{{
		Key: "client-tls", Page: "security.md#the-cluster-key",
		Sentence: "clients can connect without TLS, or cannot verify the member's certificate",
		Advice:   "Set --cluster-key, or --cert-file and --key-file, and only https URLs in --listen-client-urls and --listen-client-http-urls",
		told: func(_ *Cluster, _ *Member, s protocol.Settings, f *protocol.SecurityFacts) protocol.Exposure {
			// With --auto-tls and no --cert-file, the member generates a self-signed certificate,
			// which clients cannot verify.
			isGenerated := s["auto-tls"] != "" && s["cert-file"] == ""
			return openIf(hasPlainURL(s["listen-client-urls"]) || hasPlainURL(f.HTTPURLs...) || isGenerated)
		},
		seen: func(m *Member) protocol.Exposure {
			answersWithoutTLS := m.Error == "" && hasPlainURL(m.Address)
			return seenOpenIf(hasPlainURL(m.Listed.GetClientURLs()...) || answersWithoutTLS)
		},
	}, {
		Key: "peer-tls", Page: "security.md#the-cluster-key",
		Sentence: "members can connect without TLS",
		Advice:   "Set --cluster-key, or --peer-cert-file and --peer-key-file, and only https URLs in --listen-peer-urls",
		told:     bySettings(func(s protocol.Settings) bool { return hasPlainURL(s["listen-peer-urls"]) }),
		seen:     func(m *Member) protocol.Exposure { return seenOpenIf(hasPlainURL(m.Listed.GetPeerURLs()...)) },
	}, {
		Key: "metrics-tls", Page: "monitor.md#set-up-alerts",
		Sentence: "--listen-metrics-urls serves metrics and health checks without TLS",
		Advice:   "Remove --listen-metrics-urls, or give it only https URLs",
		told: func(_ *Cluster, _ *Member, _ protocol.Settings, f *protocol.SecurityFacts) protocol.Exposure {
			return openIf(hasPlainURL(f.MetricsURLs...))
		},
	}, {
		Key: "peer-certificates", Page: "certificates.md#the-peer-port",
		Sentence: "the peer port gives access to all data, but does not require a certificate from your CA",
		Advice:   "Set --peer-trusted-ca-file, --peer-cert-file and --peer-key-file, and only https URLs in --listen-peer-urls",
		told: bySettings(func(s protocol.Settings) bool {
			// The authority counts only together with --peer-cert-file. Without that file, the
			// member generates a certificate (--peer-auto-tls) and ignores the authority.
			verifies := s["peer-trusted-ca-file"] != "" && s["peer-cert-file"] != "" || s["cluster-key"] != ""
			hasUnverifiedTLS := !verifies && strings.Contains(s["listen-peer-urls"], "https:")
			return hasPlainURL(s["listen-peer-urls"]) || hasUnverifiedTLS
		}),
		seen: func(m *Member) protocol.Exposure {
			return seenOpenIf(hasPlainURL(m.Listed.GetPeerURLs()...) || m.Probes.PeersNeedNoCertificate)
		},
	}, {
		Key: "shared-authority", Page: "certificates.md#the-peer-port",
		Sentence: "a client's certificate can be used at the peer port, which gives access to all data",
		Advice: "Set --peer-trusted-ca-file to a CA that signs only the certificates of members, " +
			"or --peer-cert-allowed-cn to common names that members have and no user has",
		told: func(_ *Cluster, _ *Member, _ protocol.Settings, f *protocol.SecurityFacts) protocol.Exposure {
			return openIf(f.SharedAuthority)
		},
		seen: func(m *Member) protocol.Exposure { return seenOpenIf(m.Probes.PeersAcceptClient) },
	}, {
		Key: "key-file", Page: "security.md#the-cluster-key",
		Sentence: "the cluster key file is world-readable or world-writable, " +
			"so any user of the machine can gain full access to the cluster",
		Advice: "Give the file to the member's user with mode 600. If others may have read it, replace the key",
		told: func(_ *Cluster, m *Member, _ protocol.Settings, _ *protocol.SecurityFacts) protocol.Exposure {
			return m.keyFileExposure()
		},
		seen: func(m *Member) protocol.Exposure {
			if m.isEtcd() { // it has no cluster key
				return protocol.Closed
			}
			return protocol.Unknown
		},
	}}
}

// keyFileExposure returns the result of the check "key-file" for a member that TellsSecurity.
func (m *Member) keyFileExposure() protocol.Exposure {
	if m.Page.Settings[m.ID]["cluster-key"] == "" {
		return protocol.Closed
	}
	return cmp.Or(m.Page.Security.KeyFile, protocol.Unknown)
}

// accessChecks returns the checks of authentication and of what --strict-security forbids.
func accessChecks() []SecurityCheck {
	const setStrict = "Set --strict-security (Dolmen only)"

	// strict returns a check that is open unless the member has --strict-security.
	strict := func(key, sentence string) SecurityCheck {
		return SecurityCheck{
			Key: key, Sentence: sentence, Page: "security.md#stricter-than-etcd",
			Advice: setStrict,
			told:   bySettings(func(s protocol.Settings) bool { return s["strict-security"] == "" }),
			seen:   func(m *Member) protocol.Exposure { return seenOpenIf(m.isOlder()) },
		}
	}

	// --strict-security limits the debug paths to administrators. But while authentication is off,
	// each client counts as an administrator. So this check is closed only with both the flag and
	// authentication.
	debugPaths := strict("debug-paths", "all clients can read /debug/vars, and /debug/pprof if it is on")
	debugPaths.Advice = setStrict + ", and turn authentication on"
	debugPaths.told = func(_ *Cluster, _ *Member, s protocol.Settings, f *protocol.SecurityFacts) protocol.Exposure {
		return openIf(s["strict-security"] == "" || !f.Authentication)
	}

	emptyLogin := strict("empty-passwords", "a login with an empty password can succeed")
	emptyLogin.Page, emptyLogin.Advice = "users.md#certificates-as-users", "Run the present Dolmen"
	emptyLogin.told = func(_ *Cluster, _ *Member, s protocol.Settings, f *protocol.SecurityFacts) protocol.Exposure {
		return openIf(s["strict-security"] == "" && !f.RefusesEmptyPasswords)
	}

	return []SecurityCheck{
		{
			Key: "authentication", Page: "security.md#authentication",
			Sentence: "requests need no user, so each client can read and change everything",
			Advice:   "Add the user root with the role root, and run dolmen ctl auth enable",
			told: func(_ *Cluster, m *Member, _ protocol.Settings, f *protocol.SecurityFacts) protocol.Exposure {
				// A member that serves no reads may be cut off from its cluster. It may have missed
				// that authentication was turned off, or that members were added, which then go
				// unchecked. So its answer cannot close the check. A learner never serves reads, so
				// for a learner this is no sign of being cut off.
				if f.Authentication && !m.Serves && m.Role != LearnerRole {
					return protocol.Unknown
				}
				return openIf(!f.Authentication)
			},
			seen: func(m *Member) protocol.Exposure { return m.Probes.Authentication },
		},
		debugPaths,
		emptyLogin,
		strict("lasting-access", "a connection stays open after its certificate expires"),
	}
}

// recordChecks returns the checks of the audit log and of the backup, and the check that the
// members' settings are equal.
func recordChecks() []SecurityCheck {
	recordsWrites := func(level string) bool {
		return slices.Contains([]string{"write", "all"}, strings.ToLower(strings.TrimSpace(level)))
	}
	return []SecurityCheck{{
		Key: "audit-off", Page: "audit.md#which-requests",
		Sentence: "changes are not recorded in an audit log",
		Advice:   "Set --audit-level=write or --audit-level=all (Dolmen only)",
		told:     bySettings(func(s protocol.Settings) bool { return !recordsWrites(s["audit-level"]) }),
		seen:     func(m *Member) protocol.Exposure { return seenOpenIf(m.isEtcd()) },
	}, {
		Key: "audit-exceptions", Page: "audit.md#which-requests",
		Sentence: "changes of some keys are exempt from the audit log",
		Advice:   "Remove the rules with the levels none and auth from --audit-rules",
		told: bySettings(func(s protocol.Settings) bool {
			return slices.ContainsFunc(strings.Split(s["audit-rules"], ","), func(rule string) bool {
				level := rule[strings.LastIndex(rule, "=")+1:] // a rule ends in =LEVEL
				return strings.Contains(rule, "=") && !recordsWrites(level)
			})
		}),
	}, {
		Key: "audit-drops", Page: "audit.md#when-lines-cannot-be-written",
		Sentence: "requests succeed although their audit lines are lost",
		Advice:   "Set --audit-policy=block",
		told:     bySettings(func(s protocol.Settings) bool { return s["audit-policy"] != "block" }),
	}, {
		Key: "backup-encryption", Page: "backup.md#encryption",
		Sentence: "the continuous backup can be read without a private key",
		Advice:   "Set --backup-recipients to a public key for the encryption tool age",
		told:     bySettings(func(s protocol.Settings) bool { return s["backup-to"] != "" && !encryptsBackup(s) }),
		seen:     closedWithoutBackup,
	}, {
		Key: "backup-clear-text", Page: "backup.md#encryption",
		Sentence: "the continuous backup is encrypted now, but still holds unencrypted states",
		Advice: "Wait until they expire by --backup-keep. Or set --backup-to to a new target, " +
			"and delete the old archive when you no longer need it",
		told: func(c *Cluster, m *Member, _ protocol.Settings, _ *protocol.SecurityFacts) protocol.Exposure {
			return c.clearTextExposure(m)
		},
		seen: closedWithoutBackup,
	}, {
		Key: SettingsDiffer, Page: "settings.md#settings-differ",
		Sentence: "the members have different settings",
		Advice:   "Run dolmen status, which prints the settings to change on each member",
		told: func(c *Cluster, m *Member, _ protocol.Settings, _ *protocol.SecurityFacts) protocol.Exposure {
			return openIf(len(c.Corrections(m)) > 0)
		},
	}}
}

func encryptsBackup(s protocol.Settings) bool {
	return s["backup-to"] != "" && s["backup-recipients"] != "" && s["backup-recipients"] != "none"
}

func closedWithoutBackup(m *Member) protocol.Exposure {
	if m.isEtcd() || m.Metrics.Value("dolmen_backup_enabled") == 0 {
		return protocol.Closed
	}
	return protocol.Unknown
}

// clearTextExposure returns the result of the check "backup-clear-text" for a member that
// TellsSecurity. If the member has not looked at its archive, another one may have.
func (c *Cluster) clearTextExposure(m *Member) protocol.Exposure {
	own := m.Page.Settings[m.ID]
	if !encryptsBackup(own) {
		return protocol.Closed // "backup-encryption" reports such a backup
	}
	for _, other := range append([]*Member{m}, c.own()...) {
		if other.TellsSecurity() && other.Page.Settings[other.ID]["backup-to"] == own["backup-to"] {
			if told := other.Page.Security.ClearBackup; told == protocol.Open || told == protocol.Closed {
				return told
			}
		}
	}
	return protocol.Unknown
}

// isOlder reports whether the member has answered, and runs a program without SecurityFacts.
func (m *Member) isOlder() bool {
	if m.Page != nil {
		return m.Page.Settings != nil && m.Page.Security == nil
	}
	return m.Build != "" && m.Unread == ""
}

// TellsSecurity reports whether the member has told its SecurityFacts and its settings.
func (m *Member) TellsSecurity() bool {
	return m.Page != nil && m.Page.Security != nil && m.Page.Settings[m.ID] != nil
}

// WithholdsSecurity reports whether the members have answered that the operator is no
// administrator.
func (c *Cluster) WithholdsSecurity() bool {
	withholds := false
	for _, m := range c.own() {
		if m.Page != nil && m.Page.Settings != nil {
			return false
		}
		withholds = withholds || m.Page != nil
	}
	return withholds
}

// SecurityResult is the result of a check for all members, which it lists by their labels.
type SecurityResult struct {
	SecurityCheck
	// State is Open if a member is open, and Closed only if all are closed.
	State   protocol.Exposure `json:"state"`
	Open    []string          `json:"open"`
	Unknown []string          `json:"unknown"`
	Closed  []string          `json:"closed"`
}

// CheckSecurity runs each check on each member, and returns one result for each check. A check is
// Open if it is open on any member. It is Closed if it is closed on all members and the list of
// members is known. Otherwise it is Unknown.
func (c *Cluster) CheckSecurity() (results []SecurityResult) {
	for _, check := range SecurityChecks() {
		r := SecurityResult{
			SecurityCheck: check,
			State:         protocol.Unknown,
			Open:          []string{},
			Unknown:       []string{},
			Closed:        []string{},
		}
		for _, m := range c.Members {
			switch c.exposureOf(m, &check) {
			case protocol.Open:
				r.Open = append(r.Open, m.Label())
			case protocol.Closed:
				r.Closed = append(r.Closed, m.Label())
			default:
				r.Unknown = append(r.Unknown, m.Label())
			}
		}

		switch {
		case len(r.Open) > 0:
			r.State = protocol.Open
		// Without the list of members, there may be members that were not checked.
		case len(r.Unknown) == 0 && c.isListed():
			r.State = protocol.Closed
		}
		results = append(results, r)
	}
	return results
}

func (c *Cluster) exposureOf(m *Member, check *SecurityCheck) protocol.Exposure {
	switch {
	case m.IsForeign || c.WithholdsSecurity():
		return protocol.Unknown
	case m.TellsSecurity():
		return check.told(c, m, m.Page.Settings[m.ID], m.Page.Security)
	case check.seen != nil:
		return check.seen(m)
	}
	return protocol.Unknown
}

// ExplainUnknown returns a text for the operator that says why security checks of m are Unknown,
// and what to do. At least one check must be Unknown for m.
func (c *Cluster) ExplainUnknown(m *Member) string {
	// If only the metrics have named the members, the operator lacks the permission to list them.
	isListFromMetrics := c.isListHidden && c.isListed()
	switch {
	case m.IsForeign:
		return "it belongs to another cluster. Correct --endpoints"
	case c.WithholdsSecurity() || isListFromMetrics:
		return "only administrators may see what is open. Name one with --user, or with --cert and --key"
	case m.Error != "":
		return "it does not answer (" + m.Error + "). Start it, or correct --endpoints"
	case m.TellsSecurity() && m.keyFileExposure() == protocol.Unknown:
		return "it does not tell the mode of its cluster key. Check that file yourself, or upgrade the member"
	case m.TellsSecurity() && c.clearTextExposure(m) == protocol.Unknown:
		return "it has not looked for unencrypted states in its backup. See dolmen backup status, or upgrade the member"
	case m.TellsSecurity():
		// The member has sent all its facts and settings. Only the check "authentication" can still
		// be Unknown, because it does not trust a member that may be cut off from its cluster.
		return "it serves no linearizable reads, so its users may be outdated. dolmen status says more"
	case m.isOlder():
		return "it runs " + m.Build + ", which does not tell its settings. Check its flags yourself, or upgrade it"
	case m.Unread != "":
		return "its pages cannot be read (" + m.Unread + "). Add a URL of its --listen-client-http-urls to --endpoints"
	}

	// The member has answered, but without the parts for administrators, although other members
	// have sent theirs.
	return "it did not accept the administrator. It may lag, or lack TLS: a password never goes from https to http"
}
