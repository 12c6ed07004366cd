package config

import (
	"encoding/json"
	"flag"
	"fmt"
	"maps"
	"slices"
	"strings"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// As in etcd, a configuration file replaces all flags and variables. An operator who does not know
// that believes in settings that the member lacks. So the member names each of them, and does not
// start if one of them would have protected it.

// ignoredSetting is a flag, a variable or a misplaced key that has no effect.
type ignoredSetting struct {
	// source is how the operator has given it, such as "--cors" or "ETCD_CORS".
	source string
	// name is that of the option.
	name string
	// value is the value in the option's own spelling. It is meaningless if isOpaque is set.
	value string
	// isOpaque says that the value is invalid, or belongs to a flag of an older etcd. It then counts
	// as different from any other.
	isOpaque bool
}

// newIgnored describes an option that source has tried to set. setErr is the error of that attempt.
func newIgnored(source string, o *option, setErr error) ignoredSetting {
	ignored := ignoredSetting{source: source, name: o.Name, value: o.Value.String(), isOpaque: setErr != nil}
	if former, ok := o.Value.(formerValue); ok {
		ignored.isOpaque = true
		if former.flag != "" {
			ignored.name = former.flag
		}
	}
	return ignored
}

// differsIn returns the setting's option among options, and whether that has another value.
func (s ignoredSetting) differsIn(options []*option) (o *option, differs bool) {
	o = options[slices.IndexFunc(options, func(o *option) bool { return o.Name == s.name })]
	return o, s.isOpaque || s.value != o.Value.String()
}

// listGiven returns the settings of the parsed command line, and those of env.
func (t *optionTable) listGiven(env *environment, engines engine.Descriptions) (given []ignoredSetting) {
	t.flags.Visit(func(f *flag.Flag) {
		if o := t.find(f.Name); o.key != "" {
			given = append(given, newIgnored("--"+f.Name, o, nil))
		}
	})

	for _, variable := range env.names {
		_, suffix, _ := strings.Cut(variable, "_")
		o := newOptionTable(defaultWith(engines)).find(strings.ToLower(strings.ReplaceAll(suffix, "_", "-")))
		if value := env.values[variable]; o != nil && o.key != "" && value != "" {
			given = append(given, newIgnored(variable, o, o.Value.Set(value)))
		}
	}
	return given
}

// noteIgnoredFlags adds a notice for each flag and variable whose value the configuration file does
// not repeat. It leaves out the values, which may be secrets.
func (c *Config) noteIgnoredFlags(notices *Notices) {
	options := allOptions(c)
	for _, s := range c.ignoredFlags {
		if o, differs := s.differsIn(options); differs {
			notices.warn("a flag or variable is ignored, because the member has a configuration file; move it into the file",
				zap.String("ignored", s.source), zap.String("key", o.key))
		}
	}
}

// clusterKeyGuess is a natural name for --cluster-key, because the flags of other files end so.
const clusterKeyGuess = ClusterKeyFlag + "-file"

// findByFlagName returns the option that an unknown key of the file names by its flag, or nil. Such
// a key is often in the wrong section, as "trusted-ca-file" is outside of all.
func findByFlagName(options []*option, key string) *option {
	name := strings.ReplaceAll(lastSegment(key), "_", "-")
	if name == "ca-file" { // etcd 3.3 had this key, and many files still have both
		name = "trusted-ca-file"
	}
	names := []string{name}
	if strings.HasPrefix(key, "peer") && strings.Contains(key, ".") {
		names = []string{"peer-" + name, "peer-" + strings.TrimPrefix(name, "client-"), name}
	}
	if name == clusterKeyGuess {
		names = []string{ClusterKeyFlag}
	}

	for _, name := range names {
		if i := slices.IndexFunc(options, func(o *option) bool { return o.Name == name && o.key != "" }); i >= 0 {
			return options[i]
		}
	}
	return nil
}

// listKeys returns the keys that options have in the configuration file.
func listKeys(options []*option) (keys []string) {
	for _, o := range options {
		if o.key != "" {
			keys = append(keys, o.key)
		}
	}
	return keys
}

// recordMisplaced adds the setting that a key without effect probably means to c.misplacedKeys, and
// returns the right key. If there is none, it returns "", and treats the key as an unknown section.
// origin precedes the key in messages.
func (c *Config) recordMisplaced(origin, key string, raw json.RawMessage) (meant string) {
	if string(raw) == "null" {
		return ""
	}

	options := allOptions(defaultWith(c.engines))
	o := findByFlagName(options, key)
	if like := closestName(key, listKeys(options)); o == nil && like != "" {
		o = options[slices.IndexFunc(options, func(o *option) bool { return o.key == like })]
	}
	if o != nil {
		c.misplacedKeys = append(c.misplacedKeys, newIgnored(origin+key, o, o.setFromFile(raw)))
		return o.key
	}

	var section map[string]json.RawMessage
	_ = json.Unmarshal(raw, &section) // another value has no keys
	for _, inner := range slices.Sorted(maps.Keys(section)) {
		c.recordMisplaced(origin, key+"."+strings.ToLower(inner), section[inner])
	}
	return ""
}

// recordUnread adds the settings from the line first on to c.misplacedKeys. YAML does not read
// these lines, and may be unable to, so each is parsed by itself.
func (c *Config) recordUnread(first int) {
	lines := strings.Split(c.File.Text, "\n")[first-1:]
	for i, line := range lines {
		// The value of a key may be in the lines that are indented further.
		indent := func(line string) int { return len(line) - len(strings.TrimLeft(line, " \t")) }
		for _, next := range lines[i+1:] {
			if indent(next) <= indent(lines[i]) {
				break
			}
			line += "\n" + next
		}

		keys, _ := flattenSettings([]byte(line)) // a line such as "---" has none
		for _, key := range slices.Sorted(maps.Keys(keys)) {
			c.recordMisplaced(fmt.Sprintf("the unread line %d with ", first+i), key, keys[key])
		}
	}
}

// listMisspelled returns the variables that set no flag, but resemble one that does. It leaves out
// those with etcd's prefix, which scripts and other programs use too.
func (e *environment) listMisspelled(engines engine.Descriptions) (found []ignoredSetting) {
	for _, variable := range e.names {
		_, suffix, _ := strings.Cut(variable, "_")
		typed := strings.ToLower(strings.ReplaceAll(suffix, "_", "-"))
		isOurs := strings.HasPrefix(variable, prefixDolmen) || typed == clusterKeyGuess
		if !isOurs || e.values[variable] == "" {
			continue
		}

		t := newOptionTable(defaultWith(engines))
		var names []string
		for _, o := range t.options {
			names = append(names, o.Name)
		}
		meant := closestName(typed, names)
		if typed == clusterKeyGuess {
			meant = ClusterKeyFlag
		}
		if o := t.find(meant); o != nil && t.find(typed) == nil {
			found = append(found, newIgnored(variable, o, o.Value.Set(e.values[variable])))
		}
	}
	return found
}

// checkIgnoredGuards returns ErrUnprotected if an ignored setting would protect the member, and c
// lacks it. The error leaves out the values, which may be secrets.
func (c *Config) checkIgnoredGuards() error {
	current := *c // a table of options is bound to the fields of its Config
	options, defaults := allOptions(&current), allOptions(Default())

	var faults []string
	for _, s := range slices.Concat(c.ignoredFlags, c.misplacedKeys, c.misspelledVariables) {
		o, isMissing := s.differsIn(options)
		if _, isSet := s.differsIn(defaults); !isMissing || !isSet || !o.isGuard() || c.supersedes(o) {
			continue
		}
		if c.File.Path == "" {
			variable, _ := variableNames(o.Name)
			faults = append(faults, fmt.Sprintf("%s is unknown; rename it to %s, or unset it", s.source, variable))
			continue
		}
		faults = append(faults,
			fmt.Sprintf("%s is ignored; set it as %s in %s, or remove it", s.source, o.key, c.File.Path))
	}

	if len(faults) == 0 {
		return nil
	}
	return fmt.Errorf("%w: %s", ErrUnprotected, strings.Join(faults, ", and "))
}

// supersedes reports whether other settings of c protect the member as the option would.
func (c *Config) supersedes(o *option) bool {
	t := &c.ClientTLS
	name, isPeer := strings.CutPrefix(o.Name, "peer-")
	if isPeer {
		t = &c.PeerTLS
	}
	return name == "auto-tls" && t.HasCertificate() || name == "client-cert-auth" && t.HasAuthority()
}

// isGuard reports whether another value than the default can protect the member or its data. It
// goes by groups, so that new options count without a further step.
func (o *option) isGuard() bool {
	switch o.Name {
	case "prefix-limits", "client-cert-allowed-cn", "pod-root-password-file", "standby-of",
		"backup-to", "backup-keep", "backup-recipients", "backup-s3-encryption":
		return true
	case "peer-skip-client-san-verification", "self-signed-cert-validity", "tls-max-version",
		"auth-token-cleanup-interval", "cluster-key-hosts", "cors", "removed-settings":
		return false
	}
	return slices.Contains([]string{"Security", "Auth", "Audit log", "Clients"}, o.group)
}
