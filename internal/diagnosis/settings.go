package diagnosis

import (
	"cmp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/internal/telemetry"
)

// settingRule says how members compare a setting.
type settingRule struct {
	flag string
	// essence returns the part of a value that must be equal on all members. It is nil if the
	// values may differ: then the setting is only passed on to a new member.
	essence func(value string) string
	// protects says that the setting protects data. A member that lacks it is the one to correct,
	// even if most members lack it.
	protects bool
	// isAddress says that each member has its own URLs, of which only the scheme is shared.
	isAddress bool
	// manual says how to correct a setting that has no flag, or whose value is secret.
	manual string
	// isDoubtful reports whether the value of m, one of members, may not be what the operator has
	// meant. Such a value is never advised. It is nil for most settings.
	isDoubtful func(m *Member, members []*Member) bool
	// If all values are doubtful, a new member gets safeValue, and ifDoubtful is the advice.
	safeValue, ifDoubtful string
}

// backupKeepRule keeps a number without a unit from spreading. 0s removes nothing.
var backupKeepRule = settingRule{
	flag: keepFlag, essence: func(value string) string { return value }, isDoubtful: hasDoubtfulKeep, safeValue: "0s",
	ifDoubtful: "set --backup-keep with a unit, as in 30d (earlier versions take a bare number for seconds, " +
		"and remove older backups)",
}

const keepFlag = "backup-keep"

// hasDoubtfulKeep reports whether --backup-keep of m has no unit, or may have none. Earlier
// versions report a bare number as seconds, so their short values are suspect. Whole hours are
// suspect only if another member shows that the operator has left out the unit.
func hasDoubtfulKeep(m *Member, members []*Member) bool {
	lacksUnit := func(m *Member) bool {
		_, err := strconv.ParseFloat(m.settings[keepFlag], 64)
		return err == nil
	}
	if lacksUnit(m) {
		return true
	}

	keep, err := time.ParseDuration(m.settings[keepFlag])
	checksUnit := m.Metrics.Value("dolmen_backup_keep_without_unit").IsKnown()
	if err != nil || checksUnit || keep <= 0 || keep >= 24*time.Hour {
		return false
	}
	return keep%time.Hour != 0 || slices.ContainsFunc(members, lacksUnit)
}

// standbyUserRule is for a flag with a password. Members tell only whether it is set.
var standbyUserRule = settingRule{
	flag: "standby-user", essence: presenceOf, manual: "set --standby-user on all members or on none",
}

// settingRules returns the rules of all shared settings. A rule's essence is the part of a value
// on which the members must agree: they compare only settings that have one. "cluster replace"
// passes each setting on, unless its rule has isAddress.
func settingRules() (rules []settingRule) {
	// add appends a copy of rule for each flag.
	add := func(rule settingRule, flags ...string) {
		for _, flag := range flags {
			rule.flag = flag
			rules = append(rules, rule)
		}
	}
	whole := func(value string) string { return value }

	// Each member has its own URLs. Members must agree only on whether they use TLS.
	add(settingRule{essence: encryptionOf, protects: true, isAddress: true},
		"listen-client-urls", "advertise-client-urls", "listen-peer-urls")
	// Members must agree only on whether these are set. Their file names, for example, may differ.
	add(settingRule{essence: presenceOf, protects: true}, "cluster-key",
		"cert-file", "key-file", "trusted-ca-file", "client-crl-file", "client-cert-allowed-hostname",
		"peer-cert-file", "peer-key-file", "peer-trusted-ca-file", "peer-crl-file", "peer-cert-allowed-cn",
		"peer-cert-allowed-hostname")
	// The values of the next two groups must be equal on all members.
	add(settingRule{essence: whole, protects: true},
		"client-cert-auth", "peer-client-cert-auth", "tls-min-version", "audit-level", "audit-rules",
		"backup-to", "backup-recipients", "backup-s3-encryption", "strict-security")
	add(settingRule{essence: whole},
		"auto-tls", "peer-auto-tls", "peer-skip-client-san-verification", "quota-backend-bytes", "max-request-bytes",
		"max-txn-ops", "auto-compaction-mode", "auto-compaction-retention", "replace-after",
		"backup-s3-endpoint", "prefix-limits")
	add(backupKeepRule, backupKeepRule.flag)
	// These affect the state (see state.Config): the election timeout sets the shortest lease.
	add(settingRule{essence: whole}, "max-learners", "election-timeout")
	// Members must agree on the kind of tokens and their signing method, and on the signing key.
	add(settingRule{essence: tokenKindOf}, "auth-token")
	add(settingRule{essence: whole, manual: "give it the key files of --auth-token that the others have"}, TokenKey)
	// Only a configuration file can set this. Members must agree only on whether it is set.
	add(settingRule{
		essence: presenceOf, protects: true,
		manual: "give it the client-transport-security.allowed-cn of the others' configuration files",
	}, "client-cert-allowed-cn")
	add(standbyUserRule, standbyUserRule.flag)
	// These settings have no essence, so members may differ in them.
	add(settingRule{}, "cluster-key-hosts",
		"client-cert-file", "client-key-file", "peer-client-cert-file", "peer-client-key-file", "cipher-suites",
		"tls-max-version", "cors", "host-whitelist", "auth-token-ttl", "bcrypt-cost", "audit-log", "audit-policy",
		"heartbeat-interval", "max-response-bytes", "backup-full-every", "backup-verify-every",
		"backup-backlog", "backup-s3-region", "backup-s3-path-style", "backup-s3-credentials", "backup-s3-ca-file",
		"standby-of", "standby-cacert", "standby-cert", "standby-key", "standby-accept-open")
	return rules
}

// SharedSettings returns the names of the entries of Settings that members share.
func SharedSettings() (names []string) {
	for _, rule := range settingRules() {
		names = append(names, rule.flag)
	}
	return names
}

// Differing returns the names of the settings that must be equal, but differ from those in other.
func (s Settings) Differing(other Settings) (names []string) {
	for _, rule := range settingRules() {
		ours, weKnow := s[rule.flag]
		theirs, theyKnow := other[rule.flag]
		if rule.essence != nil && weKnow && theyKnow && rule.essence(ours) != rule.essence(theirs) {
			names = append(names, rule.flag)
		}
	}
	return names
}

// Setting is a value that a member should have.
type Setting struct {
	Flag string `json:"flag"`
	// Variable is the flag's variable in the environment. It is empty if the setting has no flag.
	Variable string `json:"variable"`
	// Value is empty for the default.
	Value string `json:"value"`
	// Manual says what to do if the setting has no flag, or if the operator must choose the value.
	Manual string `json:"manual,omitempty"`
}

// NewSetting returns the setting that gives a flag a value.
func NewSetting(flag, value string) Setting {
	variable := "DOLMEN_" + strings.ToUpper(strings.ReplaceAll(flag, "-", "_"))
	return Setting{Flag: flag, Variable: variable, Value: value}
}

// Line returns the setting as a line of an environment file of systemd.
func (s Setting) Line() string {
	value := telemetry.ReplaceUnprintable(s.Value)
	if strings.ContainsAny(value, " \"'\\$`#;&|<>()*") {
		value = `"` + strings.NewReplacer(`\`, `\\`, `"`, `\"`, `$`, `\$`, "`", "\\`").Replace(value) + `"`
	}
	return s.Variable + "=" + value
}

// prevailing returns the value of the setting that the members should have: normally the most
// frequent one among those that run. Values with the same essence count as equal. In a tie, the
// last known values of stopped members count too. An empty essence means that the setting is off or
// at its default. It loses a further tie, and with rule.protects it loses against any other
// essence. Remaining ties go to the first member. Doubtful values and read replicas get no vote.
// known is false if no running member has told its value.
func (rule settingRule) prevailing(c *Cluster) (value string, known bool) {
	// Each member votes for the essence of its value: the part on which members must agree.
	essence := rule.essence
	if essence == nil { // members need not agree on this setting, so whole values get the votes
		essence = func(value string) string { return value }
	}

	var values []string
	running, votes, stoppedVotes := c.running(), map[string]int{}, map[string]int{}
	for _, m := range c.withoutReplicas() {
		v, told := m.settings[rule.flag]
		runs := slices.Contains(running, m)
		known = known || told && runs
		switch {
		case !told || rule.isDoubtful != nil && rule.isDoubtful(m, running):
		case runs:
			values = append(values, v)
			votes[essence(v)]++
		default:
			stoppedVotes[essence(v)]++
		}
	}
	if len(values) == 0 {
		if known {
			return rule.safeValue, true
		}
		return "", false
	}

	// Discard the votes of members that lack the protection, so that one member with it suffices.
	if rule.protects {
		votes[""] = 0
	}
	byVotes := func(a, b string) int {
		a, b = essence(a), essence(b)
		return cmp.Or(cmp.Compare(votes[a], votes[b]), cmp.Compare(stoppedVotes[a], stoppedVotes[b]),
			compareBool(a != "", b != ""))
	}
	return slices.MaxFunc(values, byVotes), true
}

// areAllDoubtful reports whether no member has told a value that may be advised, and whether the
// values differ in that case.
func (rule settingRule) areAllDoubtful(members []*Member) (doubtful, differ bool) {
	if rule.isDoubtful == nil {
		return false, false
	}
	values := map[string]bool{}
	for _, m := range members {
		if v, told := m.settings[rule.flag]; told {
			if !rule.isDoubtful(m, members) {
				return false, false
			}
			values[v] = true
		}
	}
	return true, len(values) > 1
}

// valueFor adapts value, which one of members has for this setting, to the member called name. Only
// paths of files change, and only if name is not empty. An operator usually names a member's files
// after the member. So if node1 has the value /etc/tls/node1.crt, the result for the name node2 is
// /etc/tls/node2.crt.
func (rule settingRule) valueFor(name, value string, members []*Member) string {
	if !strings.HasSuffix(rule.flag, "-file") || name == "" {
		return value
	}

	// Collect the different paths in use, and find the member that uses value.
	var owner string
	values := map[string]bool{}
	for _, m := range members {
		v := m.settings[rule.flag]
		if v == "" {
			continue
		}
		values[v] = true
		if v == value {
			owner = m.Name
		}
	}

	// If only one path is in use, the members are assumed to share it, so it stays unchanged.
	// Without an owner, there is no name to replace.
	if len(values) == 1 || owner == "" {
		return value
	}

	// Replace the owner's name where it is a whole word at the start of a path element: "node1"
	// matches "node1.crt", but not "node10.crt".
	parts := strings.Split(value, "/")
	for i, part := range parts {
		rest, found := strings.CutPrefix(part, owner)
		if found && (rest == "" || strings.ContainsAny(rest[:1], ".-_")) {
			parts[i] = name + rest
		}
	}
	return strings.Join(parts, "/")
}

// findWantedSettings returns the prevailing value of each setting on which the members must agree.
func (c *Cluster) findWantedSettings() Settings {
	wanted := Settings{}
	for _, rule := range settingRules() {
		if rule.essence == nil {
			continue
		}
		if value, known := rule.prevailing(c); known {
			wanted[rule.flag] = value
		}
	}
	return wanted
}

// Corrections returns the settings that m must change to agree with the other running members, with
// their new values. For a setting without a flag, it returns instructions instead of a value. The
// result is nil if m is not running.
func (c *Cluster) Corrections(m *Member) (all []Setting) {
	if !m.isListedAndUp() {
		return nil
	}
	running := c.running()

	for _, rule := range settingRules() {
		own, told := m.settings[rule.flag]
		wanted, known := c.wanted[rule.flag] // unknown if only read replicas have told theirs
		mayDiffer := rule.essence == nil
		if mayDiffer || !told || !known || rule.essence(own) == rule.essence(wanted) {
			continue
		}
		switch doubtful, differ := rule.areAllDoubtful(running); {
		case doubtful && !differ: // the members agree
		case doubtful:
			all = append(all, Setting{Flag: rule.flag, Manual: rule.ifDoubtful})
		case rule.manual != "":
			all = append(all, Setting{Flag: rule.flag, Manual: rule.manual})
		case rule.isAddress:
			// The addresses differ in whether they use TLS. TLS always prevails (rule.protects), so
			// m is the member that lacks it. It keeps its own addresses, but switches to TLS.
			all = append(all, NewSetting(rule.flag, withTLS(own)))
		default:
			all = append(all, NewSetting(rule.flag, rule.valueFor(m.Name, wanted, running)))
		}
	}
	return all
}

// withTLS returns URLs with https instead of http.
func withTLS(urls string) string {
	all := strings.Split(strings.ReplaceAll(urls, "http://", "https://"), ",")
	slices.Sort(all)
	return strings.Join(slices.Compact(all), ",")
}

// SettingsFor returns the flags that a new member needs to agree with the running ones. It leaves
// out addresses, settings at their default, and settings that have no flag. name is the name of the
// new member, and lost is the member that it replaces, or nil. known is false if no running member
// has told its settings.
func (c *Cluster) SettingsFor(name string, lost *Member) (all []Setting, known bool) {
	running := c.running()
	for _, rule := range settingRules() {
		// A new member has its own addresses. They must not set known either: a member's client
		// URLs can come from the member list, even if that member has told no settings.
		if rule.isAddress {
			continue
		}
		prevailing, told := rule.prevailing(c)
		known = known || told
		isDefault, hasFlag := prevailing == "", rule.manual == ""
		if isDefault || !hasFlag {
			continue
		}

		// For a file, valueFor can only guess the new member's path. If a running member has a path
		// other than the guess, the members do not share one path. The lost member's path is then
		// the better choice, if it is known.
		value := rule.valueFor(name, prevailing, running)
		hasOtherPath := func(m *Member) bool { return m.settings[rule.flag] != "" && m.settings[rule.flag] != value }
		isFile := strings.HasSuffix(rule.flag, "-file")
		if isFile && lost != nil && slices.ContainsFunc(running, hasOtherPath) {
			value = cmp.Or(lost.settings[rule.flag], value)
		}
		all = append(all, NewSetting(rule.flag, value))
	}
	return all, known
}

// SettingsWithoutFlag returns what a new member needs in addition to SettingsFor: the settings of
// the running members that protect the cluster and have no flag. Each text says what to do.
func (c *Cluster) SettingsWithoutFlag() (texts []string) {
	for _, rule := range settingRules() {
		if !rule.protects || rule.manual == "" {
			continue
		}
		if prevailing, _ := rule.prevailing(c); prevailing != "" {
			texts = append(texts, rule.manual)
		}
	}
	return texts
}

// HasStandbyUser reports whether a new member needs --standby-user, which SettingsFor leaves out.
func (c *Cluster) HasStandbyUser() bool {
	value, _ := standbyUserRule.prevailing(c)
	return value != ""
}

// ServesClientsWithTLS reports whether a running member accepts clients only with TLS.
func (c *Cluster) ServesClientsWithTLS() bool {
	return slices.ContainsFunc(c.running(), func(m *Member) bool {
		return encryptionOf(m.settings["advertise-client-urls"]) != ""
	})
}

// EnvironmentFile has the settings of a member that systemd runs.
const EnvironmentFile = "/etc/dolmen/dolmen.env"
