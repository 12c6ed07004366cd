package config

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"maps"
	"strings"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// Parse returns the configuration for a command line and an environment. args has no program name,
// and environ consists of "NAME=value" texts.
//
// A setting comes from its flag, such as --data-dir. Without the flag, it comes from the variable
// DOLMEN_DATA_DIR or ETCD_DATA_DIR, unless that is empty. If the flag is given, its variable must
// be absent or have the same value; here even an empty variable is compared. If the flags or
// variables name a configuration file, all settings come from this file instead. Notices then name
// the flags and variables that lose their effect.
//
// The result is valid, see [Config.Validate]. A member must also pass [Config.CheckProtections].
//
// After an error, the result has the settings that were read before the error, so that the caller
// can report the error according to the Log settings.
//
// engines are the storage engines that the program contains, the default first.
//
// The errors [ErrHelp], [ErrVersion], [*UsageError], [*FileURLError] and [*ShadowedError] need
// their own handling. The program reports any other error as "failed to verify flags" with exit
// status 1. The caller logs the notices, also after an error.
func Parse(args, environ []string, engines engine.Descriptions) (*Config, Notices, error) {
	cfg := defaultWith(engines)
	t := newOptionTable(cfg)
	if hasMisplacedPassword(args) {
		return cfg, nil, &UsageError{errMisplacedPassword}
	}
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

	if cfg.Image, err = t.readImage(&env); err != nil {
		return cfg, env.notices, err
	}
	if cfg.RootPassword, err = t.readImagePassword(&env, environ); err != nil {
		return cfg, env.notices, err
	}

	if path != "" {
		// The file replaces all flags and variables. The data directory that they name is recorded
		// as IgnoredDataDir, so that a member without data can look there for its former data.
		// lookup fails if DOLMEN_DATA_DIR and ETCD_DATA_DIR differ. That error is ignored, because
		// neither variable sets the directory.
		_, envDataDir, _ := env.lookup("data-dir")

		// Even after an error, fileCfg is not nil, and the caller gets it with the notices.
		fileCfg, fileNotices, err := parseFile(path, engines)
		fileCfg.IgnoredDataDir = cmp.Or(cfg.DataDir, trimQuotes(envDataDir), imageDefaults(t.image)["data-dir"])
		fileCfg.Image, fileCfg.RootPassword = cfg.Image, cfg.RootPassword
		if err == nil {
			err = fileCfg.readPodPassword(&fileNotices)
		}
		if fileCfg.File.Path != "" { // the file was read; an ignored flag may be why it is refused
			fileCfg.ignoredFlags = t.listGiven(&env, engines)
			fileCfg.misspelledVariables = env.listMisspelled(engines)
			fileCfg.noteIgnoredFlags(&fileNotices)
		}
		return fileCfg, append(fileNotices, env.notices...), err
	}

	hasRemovedFlag := cfg.removedBootstrap != ""
	notices := env.notices
	given, envErr := t.readEnvironment(&env, &notices, func(name, value string) bool {
		return repeatsFlag(args, engines, name, value)
	})

	// The settings are completed even after an error in the environment, because the caller uses
	// them and the notices to report that error.
	givenByOperator := maps.Clone(given)
	t.setImageDefaults(given)
	cfg.Image.SetsDataDir = given["data-dir"] && !givenByOperator["data-dir"]
	cfg.secureDefaults(givenByOperator)
	cfg.secureImageDefaults(given, givenByOperator)
	cfg.completeProtections(given)
	cfg.misspelledVariables = env.listMisspelled(engines)
	if !givenByOperator["listen-client-urls"] { // the default of an image has all addresses
		noteDefaultScheme(&cfg.OpenByDefault.Clients, schemeOf(cfg.ListenClientURLs, ""), cfg.ListenClientURLs)
	}
	cfg.normalizeFlags(given)
	cfg.raiseRaftTimeouts(&notices)
	cfg.setDurationDefaults()
	cfg.completeURLs()
	noteIneffective(given, &notices)
	if envErr != nil {
		return cfg, notices, envErr
	}

	if err := cfg.checkRemovedBootstrap(); err != nil && hasRemovedFlag {
		return cfg, nil, &UsageError{err}
	}
	if err := cfg.Validate(); err != nil {
		return cfg, notices, err
	}
	if err := cfg.readPodPassword(&notices); err != nil {
		return cfg, notices, err
	}
	cfg.addWarnings(&notices)
	cfg.warnOfLostDefaults(given, &notices)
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
	file, err := ReadFile(path)
	if err != nil {
		return Default(), nil, err
	}
	cfg, given, fileNotices, err := fromFile(file, engines)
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

// normalizeFlags sets the defaults that depend on which flags were given. As in etcd, these rules do
// not apply to a configuration file.
func (c *Config) normalizeFlags(given map[string]bool) {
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
}

// raiseRaftTimeouts raises the raft timeouts to their minimum.
func (c *Config) raiseRaftTimeouts(notices *Notices) {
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
