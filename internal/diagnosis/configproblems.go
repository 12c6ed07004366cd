package diagnosis

// settingsProblems returns the problems with settings that are invalid, or differ between members.
func settingsProblems() []Problem {
	const page = "troubleshooting.md#settings-differ"
	return []Problem{{
		Key: "config-file", Severity: Warning, Page: "operations.md#changing-settings-while-running",
		Sentence: "{member} cannot load its configuration file, and uses the old settings",
		Advice: "Its log says why. Fix the file before you restart the member. " +
			"If the cause was outside the file, send the member SIGHUP afterwards",
		found:  func(_ *Cluster, m *Member) bool { return m.hasInvalidConfig() },
		refine: func(_ *Cluster, m *Member, p *Problem) { p.reason = m.Page.ConfigError },
	}, {
		Key: SettingsDiffer, Severity: Warning, Page: page,
		Sentence: "{member} has other settings than the rest of the cluster",
		Advice:   "Unless you are changing all members one at a time, {settings}, and restart it when it is safe to stop",
		found:    func(c *Cluster, m *Member) bool { return len(c.Corrections(m)) > 0 },
		refine:   (*Cluster).refineDifferentRules,
	}, {
		Key: "settings-hidden", Severity: Warning, Page: page, OfCluster: true,
		Sentence:       "the settings of the members differ, and only administrators may see how",
		Advice:         "Name an administrator with --user",
		adviceAtMember: "Sign in as an administrator",
		Command:        showAsUser,
		found:          func(c *Cluster, _ *Member) bool { return c.hidesDifferences() },
	}}
}

func (m *Member) hasInvalidConfig() bool { return m.Page != nil && m.Page.ConfigInvalid }

// certificateProblems returns the problems with TLS certificates and with clocks.
func certificateProblems() []Problem {
	const replace = "Replace {file} and its key. No restart is needed"
	return []Problem{{
		Key: "certificate-expired", Severity: Critical, Page: "security.md#new-certificates",
		Sentence: "a certificate of {member} has expired", Advice: replace,
		found: func(_ *Cluster, m *Member) bool { return m.CertificateDays < 0 },
	}, {
		Key:      "certificate-expires",
		Severity: Warning,
		Alert:    "DolmenCertificateExpires",
		Page:     "security.md#new-certificates",
		Sentence: "a certificate of {member} expires in {left}", Advice: replace,
		found: func(_ *Cluster, m *Member) bool { return m.CertificateDays >= 0 && m.CertificateDays < 30 },
	}, {
		Key: "certificate-file", Severity: Warning, Alert: "DolmenCertificateFileBad",
		Sentence: "{member} cannot load a new TLS file, and uses the old one",
		Advice:   "Its log says why. Fix the file before you restart the member, or it will not start",
		found:    isAbove("dolmen_tls_file_outdated", 0),
	}, {
		Key: "clock", Severity: Warning, Alert: "DolmenClocksDiffer",
		Sentence: "the clock of {member} differs from that of others",
		Advice:   "Synchronize it, for example with chronyd, and check it with timedatectl",
		found:    func(_ *Cluster, m *Member) bool { return m.Clock > 1 || m.Clock < -1 },
	}}
}
