package diagnosis

import (
	"cmp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// keepFlag is the only setting whose value can be doubtful: not what the operator has meant. Such a
// value is never advised. If all values are doubtful, a new member gets safeKeep, which removes
// nothing, and the advice is adviseKeep.
const (
	keepFlag   = "backup-keep"
	safeKeep   = "0s"
	adviseKeep = "set --backup-keep with a unit, as in 30d"
)

// hasDoubtfulKeep reports whether --backup-keep of m is below an hour or has no unit.
func hasDoubtfulKeep(m *Member) bool {
	if _, err := strconv.ParseFloat(m.settings[keepFlag], 64); err == nil {
		return true
	}
	keep, err := time.ParseDuration(m.settings[keepFlag])
	return err == nil && 0 < keep && keep < time.Hour // 1m may mean a month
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
	value := display.ReplaceUnprintable(s.Value)
	if strings.ContainsAny(value, " \"'\\$`#;&|<>()*") {
		value = `"` + strings.NewReplacer(`\`, `\\`, `"`, `\"`, `$`, `\$`, "`", "\\`").Replace(value) + `"`
	}
	return s.Variable + "=" + value
}

// prevailing returns the value of the setting that the members should have: normally the most
// frequent one among those that run. Values with the same essence count as equal. In a tie, the
// last known values of stopped members count too. An empty essence means that the setting is off or
// at its default. It loses a further tie, and with rule.Protects it loses against any other
// essence. Remaining ties go to the first member. Doubtful values and read replicas get no vote.
// known is false if no running member has told its value.
func (c *Cluster) prevailing(rule protocol.SettingRule) (value string, known bool) {
	// Each member votes for the essence of its value: the part on which members must agree.
	essence := rule.Essence
	if essence == nil { // members need not agree on this setting, so whole values get the votes
		essence = func(value string) string { return value }
	}

	var values []string
	running, votes, stoppedVotes := c.running(), map[string]int{}, map[string]int{}
	for _, m := range c.withoutReplicas() {
		v, told := m.settings[rule.Flag]
		runs := slices.Contains(running, m)
		known = known || told && runs
		switch {
		case !told || rule.Flag == keepFlag && hasDoubtfulKeep(m):
		case runs:
			values = append(values, v)
			votes[essence(v)]++
		default:
			stoppedVotes[essence(v)]++
		}
	}
	if len(values) == 0 {
		if known {
			return safeKeep, true
		}
		return "", false
	}

	// Discard the votes of members that lack the protection, so that one member with it suffices.
	if rule.Protects {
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
func areAllDoubtful(rule protocol.SettingRule, members []*Member) (doubtful, differ bool) {
	if rule.Flag != keepFlag {
		return false, false
	}
	values := map[string]bool{}
	for _, m := range members {
		if v, told := m.settings[rule.Flag]; told {
			if !hasDoubtfulKeep(m) {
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
func valueFor(rule protocol.SettingRule, name, value string, members []*Member) string {
	if !strings.HasSuffix(rule.Flag, "-file") || name == "" {
		return value
	}

	// Collect the different paths in use, and find the member that uses value.
	var owner string
	values := map[string]bool{}
	for _, m := range members {
		v := m.settings[rule.Flag]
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
func (c *Cluster) findWantedSettings() protocol.Settings {
	wanted := protocol.Settings{}
	for _, rule := range protocol.SettingRules() {
		if rule.Essence == nil {
			continue
		}
		if value, known := c.prevailing(rule); known {
			wanted[rule.Flag] = value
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

	for _, rule := range protocol.SettingRules() {
		own, told := m.settings[rule.Flag]
		wanted, known := c.wanted[rule.Flag] // unknown if only read replicas have told theirs
		mayDiffer := rule.Essence == nil
		if mayDiffer || !told || !known || rule.Essence(own) == rule.Essence(wanted) {
			continue
		}
		switch doubtful, differ := areAllDoubtful(rule, running); {
		case doubtful && !differ: // the members agree
		case doubtful:
			all = append(all, Setting{Flag: rule.Flag, Manual: adviseKeep})
		case rule.Manual != "":
			all = append(all, Setting{Flag: rule.Flag, Manual: rule.Manual})
		case rule.IsAddress:
			// The addresses differ in whether they use TLS. TLS always prevails (rule.Protects), so
			// m is the member that lacks it. It keeps its own addresses, but switches to TLS.
			all = append(all, NewSetting(rule.Flag, withTLS(own)))
		default:
			all = append(all, NewSetting(rule.Flag, valueFor(rule, m.Name, wanted, running)))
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
	for _, rule := range protocol.SettingRules() {
		// A new member has its own addresses. They must not set known either: a member's client
		// URLs can come from the member list, even if that member has told no settings.
		if rule.IsAddress {
			continue
		}
		prevailing, told := c.prevailing(rule)
		known = known || told
		isDefault, hasFlag := prevailing == "", rule.Manual == ""
		if isDefault || !hasFlag {
			continue
		}

		// For a file, valueFor can only guess the new member's path. If a running member has a path
		// other than the guess, the members do not share one path. The lost member's path is then
		// the better choice, if it is known.
		value := valueFor(rule, name, prevailing, running)
		hasOtherPath := func(m *Member) bool { return m.settings[rule.Flag] != "" && m.settings[rule.Flag] != value }
		isFile := strings.HasSuffix(rule.Flag, "-file")
		if isFile && lost != nil && slices.ContainsFunc(running, hasOtherPath) {
			value = cmp.Or(lost.settings[rule.Flag], value)
		}
		all = append(all, NewSetting(rule.Flag, value))
	}
	return all, known
}

// SettingsWithoutFlag returns what a new member needs in addition to SettingsFor: the settings of
// the running members that protect the cluster and have no flag. Each text says what to do.
func (c *Cluster) SettingsWithoutFlag() (texts []string) {
	for _, rule := range protocol.SettingRules() {
		if !rule.Protects || rule.Manual == "" {
			continue
		}
		if prevailing, _ := c.prevailing(rule); prevailing != "" {
			texts = append(texts, rule.Manual)
		}
	}
	return texts
}

// HasStandbyUser reports whether a new member needs --standby-user, which SettingsFor leaves out.
func (c *Cluster) HasStandbyUser() bool {
	rules := protocol.SettingRules()
	at := slices.IndexFunc(rules, func(rule protocol.SettingRule) bool { return rule.Flag == "standby-user" })
	value, _ := c.prevailing(rules[at])
	return value != ""
}

// ServesClientsWithTLS reports whether a running member accepts clients only with TLS.
func (c *Cluster) ServesClientsWithTLS() bool {
	return slices.ContainsFunc(c.running(), func(m *Member) bool {
		return protocol.EncryptionOf(m.settings["advertise-client-urls"]) != ""
	})
}

// EnvironmentFile has the settings of a member that systemd runs.
const EnvironmentFile = "/etc/dolmen/dolmen.env"
