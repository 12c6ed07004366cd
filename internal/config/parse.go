package config

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"time"

	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// Parse returns the configuration for a command line and an environment. args has no program name,
// and environ consists of "NAME=value" texts.
//
// A setting comes from its flag. Without the flag, it comes from the variable DOLMEN_NAME or
// ETCD_NAME, in which dashes become underscores. An empty variable sets nothing. A variable must
// not differ from its flag on the command line, see readEnvironment. If the flags or variables name
// a configuration file, Parse reads only this file and ignores all other flags and variables.
//
// The result is valid, see [Config.Validate]. After an error, it has the settings that were read
// before the error, so that the caller can report the error according to the Log settings.
//
// engines are the storage engines that the program contains, the default first.
//
// The errors [ErrHelp], [ErrVersion], [*UsageError], [*FileURLError] and [*ShadowedError] need
// their own handling. The program reports any other error as "failed to verify flags" with exit
// status 1. The caller logs the notices, also after an error.
func Parse(args, environ []string, engines engine.Descriptions) (*Config, Notices, error) {
	cfg := defaultWith(engines)
	t := newOptionTable(cfg)
	args = t.joinBooleans(args)
	if err := t.flags.Parse(args); err != nil {
		if errors.Is(err, flag.ErrHelp) {
			return cfg, nil, ErrHelp
		}
		return cfg, nil, &UsageError{t.suggestFlag(err)}
	}

	if t.flags.NArg() > 0 { // a member takes no arguments besides flags
		return cfg, nil, t.strayArgumentError(args)
	}
	if t.version {
		return cfg, nil, ErrVersion
	}

	env := environment{values: map[string]string{}}
	env.load(environ)
	path, err := t.filePath(&env)
	if err != nil {
		return cfg, nil, err
	}

	if path != "" {
		// The file replaces all flags and variables. The data directory that they name is recorded
		// as IgnoredDataDir, so that a member without data can look there for its former data.
		// lookup fails if DOLMEN_DATA_DIR and ETCD_DATA_DIR differ. That error is ignored, because
		// neither variable sets the directory.
		_, envDataDir, _ := env.lookup("data-dir")
		fileCfg, fileNotices, err := parseFile(path, engines)
		fileCfg.IgnoredDataDir = cmp.Or(cfg.DataDir, trimQuotes(envDataDir))
		return fileCfg, append(fileNotices, env.notices...), err
	}

	notices := env.notices
	given, envErr := t.readEnvironment(&env, &notices, func(name, value string) bool {
		return repeatsFlag(args, engines, name, value)
	})

	// The settings are completed even after an error in the environment, because the caller uses
	// them and the notices to report that error.
	cfg.normalizeFlags(given, &notices)
	cfg.setDurationDefaults()
	cfg.completeURLs()
	noteIneffective(given, &notices)
	if envErr != nil {
		return cfg, notices, envErr
	}

	if err := cfg.Validate(); err != nil {
		return cfg, notices, err
	}
	cfg.addWarnings(&notices)
	return cfg, notices, nil
}

// strayArgumentError returns the error for the first argument that is left after the flags in args
// have been parsed.
func (t *optionTable) strayArgumentError(args []string) error {
	// If the preceding argument ends with a comma, the operator has probably put a space into a
	// list, as in "a, b".
	advice := ""
	if stray := len(args) - t.flags.NArg(); stray > 0 && strings.HasSuffix(args[stray-1], ",") {
		advice = "; remove the space before it"
	}
	return fmt.Errorf("%q is not a valid flag%s", t.flags.Arg(0), advice)
}

// parseFile returns the configuration in the file at path, and the notices that the caller must
// log. Even after an error, the configuration is not nil.
func parseFile(path string, engines engine.Descriptions) (*Config, Notices, error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return Default(), nil, err
	}
	cfg, given, fileNotices, err := fromFile(File{Path: path, Text: string(text)}, engines)
	if err != nil {
		return cfg, fileNotices, err
	}

	var notices Notices
	notices.info("loaded server configuration, other configuration command line flags and environment "+
		"variables will be ignored if provided", zap.String("path", path))
	notices = append(notices, fileNotices...)
	noteIneffective(given, &notices)
	cfg.addWarnings(&notices)
	return cfg, notices, nil
}

// suggestFlag adds the name of the flag that was probably meant to the error of package flag about
// an unknown flag. It returns other errors unchanged.
func (t *optionTable) suggestFlag(err error) error {
	typed, unknown := strings.CutPrefix(err.Error(), "flag provided but not defined: -")
	if !unknown {
		return err
	}
	var names []string
	for _, o := range t.options {
		if !o.hidden {
			names = append(names, o.Name)
		}
	}
	return SuggestFlag(err, typed, names)
}

// SuggestFlag adds a suggestion to the error about an unknown flag: the name in names that is most
// similar to the typed one, if there is one.
func SuggestFlag(err error, typed string, names []string) error {
	if like := closestName(strings.ToLower(strings.ReplaceAll(typed, "_", "-")), names); like != "" {
		return fmt.Errorf("%w; did you mean --%s?", err, like)
	}
	return err
}

// filePath returns the path of the configuration file from --config-file or its environment
// variable, "" if neither is set.
func (t *optionTable) filePath(env *environment) (string, error) {
	if t.configFile != "" {
		return t.configFile, nil
	}
	variable, path, err := env.lookup("config-file")
	if variable == "" {
		return "", err
	}
	err = t.flags.Set("config-file", path) // this sets t.configFile
	return t.configFile, err
}

// joinBooleans replaces "--pre-vote false" by "--pre-vote=false". Package flag does not accept the
// first form: it would take "false" for the end of the flags.
func (t *optionTable) joinBooleans(args []string) []string {
	joined := make([]string, 0, len(args))
	for i := 0; i < len(args); i++ {
		arg := args[i]
		joined = append(joined, arg)
		if len(arg) < 2 || arg[0] != '-' || arg == "--" { // package flag stops parsing here
			return append(joined, args[i+1:]...)
		}

		// A flag begins with one dash or two. f is nil for an unknown flag, and also for
		// "--name=value", because the text that is looked up then includes the value.
		f := t.flags.Lookup(strings.TrimPrefix(arg[1:], "-"))
		if f == nil || i+1 == len(args) {
			continue // there is nothing to join
		}

		next := args[i+1]
		boolFlag, ok := f.Value.(interface{ IsBoolFlag() bool })
		if isBoolean := ok && boolFlag.IsBoolFlag(); !isBoolean {
			// The next argument is the value of the flag, even if it looks like a flag itself.
			joined = append(joined, next)
			i++
			continue
		}

		// A boolean flag takes the next argument only if that is a boolean value.
		if _, err := parseBoolean(next); err == nil {
			joined[len(joined)-1] += "=" + next
			i++
		}
	}
	return joined
}

// normalizeFlags sets the defaults that depend on which flags were given, and raises the raft
// timeouts to their minimum. As in etcd, these rules do not apply to a configuration file.
func (c *Config) normalizeFlags(given map[string]bool, notices *Notices) {
	// The default advertised URL may not match the given listen URLs. Remove that default, so that
	// Validate asks for --advertise-client-urls. With --join, completeJoin derives the advertised
	// URLs instead.
	if given["listen-client-urls"] && !given["advertise-client-urls"] && len(c.Join) == 0 {
		c.AdvertiseClientURLs = nil
	}

	// The default of InitialCluster would conflict with these ways to find the other members.
	d := &c.Discovery
	findsMembers := d.SRVDomain != "" || d.SRVServiceName != "" || len(d.Endpoints) > 0 || len(c.Join) > 0
	if findsMembers && !given["initial-cluster"] {
		c.InitialCluster = ""
	}

	for _, raised := range []struct {
		name    string
		timeout *time.Duration
	}{{"raft-read-timeout", &c.RaftReadTimeout}, {"raft-write-timeout", &c.RaftWriteTimeout}} {
		if *raised.timeout < minRaftTimeout {
			*raised.timeout = minRaftTimeout
			notices.info(fmt.Sprintf("%s increased to minimum value: %v", raised.name, minRaftTimeout))
		}
	}
}

// noteIneffective adds a notice for each given setting that is deprecated or has no effect.
func noteIneffective(given map[string]bool, notices *Notices) {
	noteFormer(given, notices)
	if given["max-snapshots"] {
		notices.warn("--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.")
	}
	if given["v2-deprecation"] {
		notices.warn(
			"--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is enforced, ignoring user input.")
	}
	for _, o := range newOptionTable(Default()).options {
		if o.inertReason != "" && given[o.Name] {
			notices.info("setting has no effect", zap.String("flag", o.Name), zap.String("reason", o.inertReason))
		}
	}
}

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

		// A value of only spaces or empty quotes becomes "", which counts as unset. Such quotes
		// come from a line NAME="" in a file of variables. INITIAL_CLUSTER is exempt: its default
		// would then apply, and the member would found a cluster of its own.
		if trimQuotes(value) == "" && !strings.HasSuffix(name, "_INITIAL_CLUSTER") {
			value = ""
		}
		e.values[name] = value
		e.names = append(e.names, name)
	}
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
	if strings.HasSuffix(o.Name, "-dir") || strings.HasSuffix(o.Name, "-file") {
		parent := filepath.Dir(value)
		belongsToPath := pathExists(value) || (strings.Contains(parent, "#") && pathExists(parent))
		return !belongsToPath
	}

	// An option has a fixed syntax if it is a choice, or if its form or its name is listed here.
	_, isChoice := o.Value.(choiceValue)
	fixedForms := []form{formNumber, formBool, formDuration, formURLs, formBytes}
	fixedNames := []string{
		"join", "discovery-endpoints", "feature-gates", "auto-compaction-mode", "auto-compaction-retention",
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
// returns the names of all flags that were set in either way.
//
// If a flag is on the command line, a variable for it must have the same value, and even an empty
// variable is compared. If they differ, the error is a ShadowedError. repeats(name, value) reports
// whether a variable's value equals the value of the named flag on the command line.
func (t *optionTable) readEnvironment(
	env *environment, notices *Notices, repeats func(name, value string) bool,
) (map[string]bool, error) {
	// used has the names of the variables that set a flag or agree with the command line. shadowed
	// has the names of those that contradict the command line.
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

// setFromVariables sets each flag that is not in given from its variable, if it has one. It adds
// the flags that it has set to given, and the names of their variables to used. It continues after
// an error, so that the notices are complete, and returns the last error.
func (t *optionTable) setFromVariables(env *environment, given, used map[string]bool, notices *Notices) error {
	var lastErr error
	t.flags.VisitAll(func(f *flag.Flag) {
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

		// Mark both names, even after an error, so that neither is reported as unrecognized.
		ours, theirs := variableNames(f.Name)
		used[ours], used[theirs] = true, true
		if conflict != nil {
			lastErr = conflict
			return
		}

		if err := t.flags.Set(f.Name, value); err != nil {
			lastErr = fmt.Errorf("invalid value %q for %s: %w", value, variable, err)
			return
		}
		given[f.Name] = true
		notices.info("recognized and used environment variable",
			zap.String("variable-name", variable), zap.String("variable-value", hidePassword(f.Name, value)))
	})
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

// checkUnused reports the variables whose names are not in used. If such a name is in shadowed, the
// variable contradicts its flag on the command line, and checkUnused returns a ShadowedError, as
// etcd does. The other variables have no effect and only get a warning.
func (e *environment) checkUnused(used, shadowed map[string]bool, notices *Notices) error {
	for _, name := range e.names {
		value := e.values[name]
		switch {
		case used[name]: // there is nothing to report
		case shadowed[name]:
			return &ShadowedError{Variable: name}
		case name == prefixEtcd+"VERSION" || name == prefixDolmen+"VERSION":
			// Container images set ETCD_VERSION, so the variable is not taken for --version.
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

// hiddenPassword replaces a password wherever settings are shown.
const hiddenPassword = "***"

// holdsPassword reports whether the value of a flag is a password or may contain one, as in
// user:password. The flag may be that of a member or of a tool.
func holdsPassword(flagName string) bool {
	return strings.HasSuffix(flagName, "password") || strings.HasSuffix(flagName, "user") ||
		flagName == "auth-jwt-token"
}

// hidePassword returns the value of a flag for a log line, without passwords and other secrets in
// it.
func hidePassword(flagName, value string) string {
	switch {
	case holdsPassword(flagName):
		return hiddenPassword
	case strings.HasPrefix(flagName, "backup-"):
		value = hideURLUser(value)
	}
	return hideSecretKeys(value)
}

// secretKey matches private keys of age. An operator may give one by mistake instead of a public
// key. The member refuses it, but logs the flags before. Inside a word or a path, only a key of
// full length matches, so that a name such as /app/storage-secret-key stays.
var secretKey = regexp.MustCompile(`(?i)(?:(^|[^\w/.-])AGE-SECRET-|AGE-SECRET-KEY-(?:PQ-)?1[0-9a-z]{58})[^\s,]*`)

func hideSecretKeys(text string) string {
	return secretKey.ReplaceAllString(text, "${1}"+hiddenPassword)
}

// hideURLUser returns a URL without the credentials in it. The member refuses a URL with
// credentials, but logs the flags before.
func hideURLUser(address string) string {
	scheme, rest, found := strings.Cut(address, "://")
	at := strings.LastIndexByte(rest, '@')
	if !found || at < 0 {
		return address
	}
	return scheme + "://" + hiddenPassword + rest[at:]
}

// hideVariable is hidePassword for environment variables that Dolmen does not read. Some images
// pass passwords to their start scripts in such variables.
func hideVariable(name, value string) string {
	for _, word := range []string{"PASSWORD", "PASSWD", "SECRET"} {
		if strings.Contains(strings.ToUpper(name), word) {
			return hiddenPassword
		}
	}
	return hideSecretKeys(value)
}

// HidePasswords returns the command-line arguments of a member or of a tool without the passwords
// and age private keys in them. The result is for the operator, in logs and messages. Arguments
// that are shown to clients need HideSecrets, which hides more.
func HidePasswords(args []string) []string {
	shown := make([]string, len(args))
	pendingFlag := "" // the name of the previous argument, if that is a flag without "="
	for i, arg := range args {
		name, value, hasValue := strings.Cut(strings.TrimPrefix(strings.TrimPrefix(arg, "-"), "-"), "=")
		isFlag := strings.HasPrefix(arg, "-")

		// arg is the value of pendingFlag unless it looks like a flag itself. But a password may
		// begin with a dash, so the argument after a password flag always counts as its value.
		isValue := pendingFlag != "" && (!isFlag || holdsPassword(pendingFlag))
		switch {
		case isValue:
			shown[i] = hidePassword(pendingFlag, arg)
			pendingFlag = ""
		case isFlag && hasValue:
			shown[i] = strings.TrimSuffix(arg, value) + hidePassword(name, value)
			pendingFlag = ""
		case isFlag:
			shown[i] = arg
			pendingFlag = name
		default: // a positional argument
			shown[i] = hideSecretKeys(arg)
			pendingFlag = ""
		}
	}
	return shown
}

// Notice is a log line that will be written when there is a logger.
type Notice struct {
	Level   zapcore.Level
	Message string
	Fields  []zap.Field
}

// Notices are log lines in the order in which they arose.
type Notices []Notice

// Log writes the notices to lg.
func (n Notices) Log(lg *zap.Logger) {
	for _, one := range n {
		lg.Log(one.Level, one.Message, one.Fields...)
	}
}

func (n *Notices) info(message string, fields ...zap.Field) {
	*n = append(*n, Notice{zapcore.InfoLevel, message, fields})
}

func (n *Notices) warn(message string, fields ...zap.Field) {
	*n = append(*n, Notice{zapcore.WarnLevel, message, fields})
}

// ErrHelp and ErrVersion say that the command line has --help or --version. The program prints the
// text and exits with status 0.
var (
	ErrHelp    = errors.New("help requested")
	ErrVersion = errors.New("version requested")
)

// ErrAdvertiseClientURLs is the validation error for listening somewhere without telling clients
// where.
var ErrAdvertiseClientURLs = errors.New(
	"--advertise-client-urls is required when --listen-client-urls is set explicitly")

var (
	errConflictBootstrap = errors.New(`multiple discovery or bootstrap flags are set. ` +
		`Choose one of "initial-cluster", "discovery-endpoints" or "discovery-srv"`)
	errRotationOutput = errors.New(
		"--log-outputs requires a single file path when --log-rotate-config-json is defined")
)

// UsageError is a command line that cannot be read: an unknown flag or a value that does not parse.
// The program prints it as one line on stderr and exits with status 2.
type UsageError struct{ Err error }

func (e *UsageError) Error() string { return e.Err.Error() }

// Unwrap returns what the flag's parser said.
func (e *UsageError) Unwrap() error { return e.Err }

// FileURLError is a URL in the configuration file that does not parse. The program prints it as one
// line on stderr and exits with status 1.
type FileURLError struct {
	Key string // as in the file
	Err error
}

func (e *FileURLError) Error() string {
	return fmt.Sprintf("unexpected error setting up %s: %v", e.Key, e.Err)
}

// Unwrap returns what is wrong with the URL.
func (e *FileURLError) Unwrap() error { return e.Err }

// ShadowedError is an environment variable whose flag has another value on the command line. The
// program logs it at fatal level with the variable as field "environment-variable" and exits with
// status 1.
type ShadowedError struct {
	Variable string // its name; flags made from several variables report the first
}

// Error is etcd's text, to the doubled parenthesis.
func (e *ShadowedError) Error() string {
	return "conflicting environment variable is shadowed by corresponding command-line flag (either unset environment variable or disable flag))"
}
