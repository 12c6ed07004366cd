package diagnosis

import (
	"fmt"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/base/display"
)

// settingsProblems returns the problems with settings that are invalid, wait for a restart, or
// differ between members.
func settingsProblems() []Problem {
	const page = "settings.md#settings-differ"
	return []Problem{{
		Key: "config-file", Severity: Warning, Page: "settings.md#changing-settings-while-running",
		Sentence: "{member} cannot load its configuration file, and uses the old settings",
		Advice: "Its log says why. Fix the file before you restart the member. " +
			"If the cause was outside the file, send the member SIGHUP afterwards",
		found:   ofMember((*Member).hasInvalidConfig),
		explain: func(_ *Cluster, m *Member) Text { return Text{reason: m.Page.ConfigError} },
	}, {
		Key: "restart-pending", Severity: Note, Page: "settings.md#changing-settings-while-running",
		Advice: "Restart the member when it is safe to stop, or take the change back",
		found:  func(_ *Cluster, m *Member) bool { return len(m.page().AwaitRestart) > 0 },
		explain: func(_ *Cluster, m *Member) Text {
			return Text{Sentence: "the configuration file of {member} has changes that wait for a restart: " +
				display.ReplaceUnprintable(strings.Join(m.Page.AwaitRestart, ", "))}
		},
	}, {
		// It is only a note, because etcd ignores such keys too, and installers write some.
		Key: "config-slips", Severity: Note, Page: "settings.md#check-the-settings",
		Advice: "These settings have no effect. Correct or remove them",
		found:  func(_ *Cluster, m *Member) bool { return len(m.page().ConfigSlips) > 0 },
		explain: func(_ *Cluster, m *Member) Text {
			return Text{Sentence: "in the settings of {member}, " +
				display.ReplaceUnprintable(strings.Join(m.Page.ConfigSlips, ", and "))}
		},
	}, {
		Key: "audit-ended", Severity: Warning, Alert: "DolmenAuditEnded", Page: "runbook.md#dolmenauditended",
		Sentence: "{member} has had an audit log, but has lost a setting for it",
		Advice: "Set --audit-log, --audit-level and --audit-rules as they were. " +
			"If the log is meant to end, set --audit-level=none, or the other setting that the member's log names",
		found: isAbove("dolmen_audit_ended", 0),
	}, {
		Key: "audit-keep-shortens", Severity: Note, Page: "audit.md#keep-lines-for-a-period",
		Sentence: "{member} keeps its audit log for less time now, and will delete older files a week after the change",
		Advice: "If that is a mistake, set --audit-keep, --audit-max-backups and --audit-max-age as they were. " +
			"To free the space now, delete the oldest files beside its --audit-log",
		found: isAbove("dolmen_audit_keep_shortening", 0),
	}, {
		Key: SettingsDiffer, Severity: Warning, Page: page,
		found:   func(c *Cluster, m *Member) bool { return len(c.Corrections(m)) > 0 },
		explain: explainDifferentSettings,
	}, {
		Key: "settings-hidden", Severity: Warning, Page: page, OfCluster: true,
		Sentence:       "the settings of the members differ, and only administrators may see how",
		Advice:         "Name an administrator with --user",
		adviceAtMember: "Sign in as an administrator",
		Command:        showAsUser,
		found:          ofCluster((*Cluster).hidesDifferences),
	}}
}

// explainDifferentSettings returns the text of SettingsDiffer. It shows the member's rules for
// prefixes if they differ from those of the others.
func explainDifferentSettings(c *Cluster, m *Member) Text {
	const (
		flag   = "prefix-limits"
		unless = "Unless you are changing all members one at a time, "
	)
	t := Text{settings: c.Corrections(m)}

	rules, reload := "", ""
	if slices.ContainsFunc(t.settings, func(s Setting) bool { return s.Flag == flag }) {
		rules = fmt.Sprintf(`: its --%s is "%s"`, flag, display.ReplaceUnprintable(m.settings[flag]))
		if len(t.settings) == 1 {
			reload = ". If it has a configuration file, change " + flag + " there instead, which needs no restart"
		}
	}

	t.Sentence = "{member} has other settings than the rest of the cluster" + rules
	if m.isEtcd() { // only its advertised URLs are known
		t.Advice = unless + "give it a certificate, and https URLs in " +
			"--listen-client-urls and --advertise-client-urls. Then restart it"
	} else {
		t.Advice = unless + "{settings}, and restart it when it is safe to stop" + reload
	}
	return t
}
