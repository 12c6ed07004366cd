package config

import (
	"errors"
	"flag"
	"fmt"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// prefixDolmen and prefixEtcd are the prefixes of environment variables that set flags. Both have
// the same effect. That of etcd lets existing unit files work.
const (
	prefixDolmen = "DOLMEN_"
	prefixEtcd   = "ETCD_"
)

// environment has the environment variables with one of the two prefixes.
type environment struct {
	values  map[string]string // by name
	names   []string          // in the order of the environment
	notices Notices           // about comments in values
}

// load adds the variables of environ whose names begin with DOLMEN_ or ETCD_. environ consists of
// "NAME=value" texts. A value may lose a comment at its end, see cutComment.
func (e *environment) load(environ []string) {
	for _, pair := range environ {
		name, value, _ := strings.Cut(pair, "=")
		if !strings.HasPrefix(name, prefixDolmen) && !strings.HasPrefix(name, prefixEtcd) {
			continue
		}
		value = e.cutComment(name, value)

		// A value of only spaces or empty quotes becomes "", which lookup ignores. Such quotes come
		// from a line NAME="" in a file of variables. INITIAL_CLUSTER is an exception: if it were
		// ignored, the member would use the default and create a cluster of its own.
		if trimQuotes(value) == "" && !strings.HasSuffix(name, "_INITIAL_CLUSTER") {
			value = ""
		}
		e.values[name] = value
		e.names = append(e.names, name)
	}
}

// take removes a variable and returns its value, which is empty if it is not set.
func (e *environment) take(name string) string {
	value := e.values[name]
	delete(e.values, name)
	e.names = slices.DeleteFunc(e.names, func(other string) bool { return other == name })
	return value
}

// takeOption is lookup, and also removes both variables of the name.
func (e *environment) takeOption(name string) (variable, value string, err error) {
	variable, value, err = e.lookup(name)
	ours, theirs := variableNames(name)
	e.take(ours)
	e.take(theirs)
	return variable, value, err
}

// trailingComment matches a comment after the value of a variable. systemd and Docker keep it in
// the value. If the value is in quotes, systemd drops the spaces before the comment.
var trailingComment = regexp.MustCompile(`\s+#.*|#\s.*`)

// cutComment returns the value of a variable without a comment at its end. If the comment could be
// a valid part of the value, cutComment keeps it: etcd and older versions of Dolmen do not cut
// comments, so an existing member may depend on the whole value. In both cases it adds a warning to
// e.notices. A variable that is unknown or may hold a password stays whole, without a warning.
func (e *environment) cutComment(name, value string) string {
	trimmed := strings.TrimSpace(value)
	comment := trailingComment.FindStringIndex(trimmed)
	isQuoted := trimQuotes(value) != trimmed // a "#" inside the quotes begins no comment
	if comment == nil || isQuoted {
		return value
	}

	// Find the option of the variable: ETCD_DATA_DIR sets data-dir. The value stays whole if there
	// is no such option, or if it may be a password, which can contain "#".
	_, suffix, _ := strings.Cut(name, "_")
	flagName := strings.ToLower(strings.ReplaceAll(suffix, "_", "-"))
	o := newOptionTable(Default()).find(flagName)
	if o == nil || holdsPassword(o.Name) {
		return value
	}

	if mayBelongToValue := !o.excludesComment(trimmed); mayBelongToValue {
		e.notices.warn("an environment variable seems to end with a comment, which is used as a part of its value",
			zap.String("variable-name", name))
		return value
	}
	e.notices.warn("an environment variable ends with a comment, which is dropped; put it on a line of its own",
		zap.String("variable-name", name))
	return trimmed[:comment[0]]
}

// excludesComment reports whether the "# ..." at the end of value cannot be a part of the option's
// value, so that it is safe to cut it off. It is true for an option with a fixed syntax, and false
// for one that takes free text, such as a name. For a path, the existing files decide.
func (o *option) excludesComment(value string) bool {
	// A "#" belongs to a path if the whole path exists, or if an existing parent directory has the
	// "#" in its name.
	if strings.HasSuffix(o.Name, "-dir") || strings.HasSuffix(o.Name, "-file") || o.Name == ClusterKeyFlag {
		parent := filepath.Dir(value)
		belongsToPath := pathExists(value) || (strings.Contains(parent, "#") && pathExists(parent))
		return !belongsToPath
	}

	// An option has a fixed syntax if it is a choice, or if its form or its name is listed here.
	_, isChoice := o.Value.(choiceValue)
	fixedForms := []form{formNumber, formBool, formDuration, formURLs, formBytes}
	fixedNames := []string{
		"join", "discovery-endpoints", "feature-gates", "auto-compaction-mode", "auto-compaction-retention",
		"cluster-key-hosts",
		"cipher-suites", "tls-min-version", "tls-max-version", "metrics", "logger", "log-level", "log-format",
	}
	return isChoice || slices.Contains(fixedForms, o.form) || slices.Contains(fixedNames, o.Name)
}

// CutComment returns a text without the comment that a variable may have left at its end.
func CutComment(text string) string { return trailingComment.ReplaceAllLiteralString(text, "") }

// lookup returns the name and the value of the variable that sets a flag. Both are empty if there
// is none. It is an error if the two possible variables have different values.
func (e *environment) lookup(flagName string) (variable, value string, err error) {
	ours, theirs := variableNames(flagName)
	ourValue, theirValue := e.values[ours], e.values[theirs] // an empty value counts as unset
	if ourValue != "" && theirValue != "" && trimQuotes(ourValue) != trimQuotes(theirValue) {
		return "", "",
			fmt.Errorf("environment variables %s=%q and %s=%q set the same flag to different values; unset one",
				ours, hidePassword(flagName, ourValue), theirs, hidePassword(flagName, theirValue))
	}
	if ourValue != "" {
		return ours, ourValue, nil
	}
	if theirValue != "" {
		return theirs, theirValue, nil
	}
	return "", "", nil
}

// LookupVariable returns the environment variable that sets a flag of members, and its value. Both
// are empty if none does. It is an error if the two names of the flag have different values.
func LookupVariable(environ []string, flagName string) (variable, value string, err error) {
	env := environment{values: map[string]string{}}
	env.load(environ)
	variable, value, err = env.lookup(flagName)
	return variable, trimQuotes(value), err
}

// variableNames returns the names of the two environment variables that can set a flag.
func variableNames(flagName string) (ours, theirs string) {
	name := strings.ToUpper(strings.ReplaceAll(flagName, "-", "_"))
	return prefixDolmen + name, prefixEtcd + name
}

// readEnvironment sets the options that the environment sets and the command line does not. It
// returns the names of all flags that were set in either way. It returns them also with an error,
// because the caller completes the settings before it reports the error.
//
// If a flag is on the command line, a variable for it must have the same value, and even an empty
// variable is compared. If they differ, the error is a ShadowedError. repeats(name, value) reports
// whether a variable's value equals the value of the named flag on the command line.
func (t *optionTable) readEnvironment(
	env *environment, notices *Notices, repeats func(name, value string) bool,
) (map[string]bool, error) {
	// used has the names of the variables that agree with the command line, and setFromVariables
	// adds those that it handles. shadowed has the names of those that contradict the command line.
	used, shadowed := map[string]bool{}, map[string]bool{}
	given := map[string]bool{} // by the name of the flag

	// Compare the flags on the command line with their variables. Visit sees only these flags.
	t.flags.Visit(func(f *flag.Flag) {
		given[f.Name] = true
		ours, theirs := variableNames(f.Name)
		for _, variable := range []string{ours, theirs} {
			value, exists := env.values[variable]
			if !exists {
				continue
			}
			if repeats(f.Name, value) {
				used[variable] = true
			} else {
				shadowed[variable] = true
			}
		}
	})

	// Set the other flags from their variables. An error is held back, so that checkUnused still
	// adds its warnings, and so that a ShadowedError takes precedence.
	setErr := t.setFromVariables(env, given, used, notices)
	if err := env.checkUnused(used, shadowed, notices); err != nil {
		return given, err
	}
	if setErr != nil {
		return given, setErr
	}

	// If a flag of an older etcd is given, the flag that has replaced it counts as given too.
	// replaceFormer adds those names to given, and fails if both flags were set.
	return given, replaceFormer(given)
}

// setFromVariables sets each flag that is not in given from its variable, if it has one, and adds
// the flag to given. It continues after an error, so that the notices are complete, and returns the
// last error.
//
// If such a flag has a variable, both of its names (DOLMEN_ and ETCD_) go into used, even if the
// values conflict or are invalid. checkUnused then does not report them as unrecognized.
func (t *optionTable) setFromVariables(env *environment, given, used map[string]bool, notices *Notices) error {
	var lastErr error
	set := func(f *flag.Flag) {
		if given[f.Name] {
			return
		}
		if f.Name == "version" {
			return // container images set ETCD_VERSION to their version of etcd, not to mean --version
		}

		variable, value, conflict := env.lookup(f.Name)
		if conflict == nil && variable == "" {
			return // no variable sets this flag
		}

		ours, theirs := variableNames(f.Name)
		used[ours], used[theirs] = true, true
		if conflict != nil {
			lastErr = conflict
			return
		}

		if isFormer(f.Value) {
			if !setFormer(t.find(f.Name), func(o *option) error { return o.Value.Set(value) }, given, notices) {
				return
			}
		} else if err := t.flags.Set(f.Name, value); err != nil {
			lastErr = fmt.Errorf("invalid value %q for %s: %w", hidePassword(f.Name, value), variable, err)
			return
		}
		given[f.Name] = true
		notices.info("recognized and used environment variable",
			zap.String("variable-name", variable), zap.String("variable-value", hidePassword(f.Name, value)))
	}

	// Former flags come last, because they yield to their replacements.
	for _, former := range []bool{false, true} {
		t.flags.VisitAll(func(f *flag.Flag) {
			if isFormer(f.Value) == former {
				set(f)
			}
		})
	}
	return lastErr
}

// repeatsFlag reports whether setting a flag to value, after the valid command line args, changes
// no setting. So the value may be spelled differently there, as "1m" and "60s" are.
func repeatsFlag(args []string, engines engine.Descriptions, name, value string) bool {
	without, with := defaultWith(engines), defaultWith(engines)
	changed := newOptionTable(with)
	err := errors.Join(newOptionTable(without).flags.Parse(args), changed.flags.Parse(args),
		changed.flags.Set(name, value))

	with.engines, without.engines = nil, nil // they cannot be compared
	return err == nil && reflect.DeepEqual(with, without)
}

// checkUnused warns about the variables that have no effect: those whose names are not in used.
// shadowed names the variables that contradict their flags on the command line. At the first of
// these, checkUnused stops and returns a ShadowedError, because etcd refuses them too.
func (e *environment) checkUnused(used, shadowed map[string]bool, notices *Notices) error {
	for _, name := range e.names {
		value := e.values[name]
		switch {
		case used[name]: // there is nothing to report
		case shadowed[name]:
			return &ShadowedError{Variable: name}
		case name == prefixEtcd+"VERSION" || name == prefixDolmen+"VERSION":
			// These never set --version: container images use ETCD_VERSION for their own version.
			if value != "" {
				notices.warn("cannot set special environment variable", zap.String("key", name),
					zap.String("value", value))
			}
		default: // the variable is unknown or empty
			notices.warn("unrecognized environment variable",
				zap.String("environment-variable", name+"="+hideVariable(name, value)))
		}
	}
	return nil
}
