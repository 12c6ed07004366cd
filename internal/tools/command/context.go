package command

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"github.com/dolmen-io/dolmen/internal/base/input"
)

// A context is a file of environment variables with the endpoints and credentials of one cluster.
const (
	ContextFlag     = "context"
	ContextVariable = "DOLMEN_CONTEXT"

	contextSuffix = ".env"
)

// pathVariables name files.
func pathVariables() []string {
	return []string{"DOLMEN_CLUSTER_KEY", "ETCDCTL_CACERT", "ETCDCTL_CERT", "ETCDCTL_KEY"}
}

// contextVariables returns the variables that a context may set.
func contextVariables() []string {
	return append(pathVariables(), "ETCDCTL_ENDPOINTS", "ETCDCTL_USER", "ETCDCTL_PASSWORD", "ETCDCTL_AUTH_JWT_TOKEN",
		"ETCDCTL_INSECURE_SKIP_TLS_VERIFY")
}

// ReplacedVariables returns the variables whose exported values do not count beside a context.
func ReplacedVariables() []string {
	return append(contextVariables(), ContextVariable, "ETCD_CLUSTER_KEY", "ETCDCTL_CLUSTER_KEY",
		"ETCDCTL_DISCOVERY_SRV", "ETCDCTL_DISCOVERY_SRV_NAME", "ETCDCTL_INSECURE_DISCOVERY",
		"ETCDCTL_INSECURE_TRANSPORT")
}

// AddContextFlag defines --context, unless flags has it. The root command applies it.
func AddContextFlag(flags *pflag.FlagSet) {
	if flags.Lookup(ContextFlag) == nil {
		flags.String(ContextFlag, "", "take endpoints and credentials only from the variables in "+
			"~/.config/dolmen/contexts/NAME.env (or "+ContextVariable+")")
	}
}

var errEmptyContext = errors.New(ContextVariable + " is empty, so the command might reach another cluster; " +
	"give it a name, unset it, or add --endpoints")

// needsNoContext reports whether a command names its cluster by a flag, or uses none.
func needsNoContext(flags *pflag.FlagSet) bool {
	hasOnlyKey := flags.Lookup("endpoints") == nil && flags.Changed("cluster-key")
	return flags.Changed("endpoints") || hasOnlyKey || flags.Changed("check")
}

// UseContext replaces the endpoints and credentials in p.Environ by those of the context that
// --context or DOLMEN_CONTEXT names. It does nothing for a command without that flag.
func (p *Process) UseContext(flags *pflag.FlagSet) error {
	f, name := flags.Lookup(ContextFlag), Getenv(p.Environ, ContextVariable)
	switch {
	case f == nil:
		return nil
	case f.Changed: // an empty value is an error, because it would select the exported cluster
		name = f.Value.String()
	case name == "" && slices.Contains(p.Environ, ContextVariable+"=") && !needsNoContext(flags):
		return errEmptyContext
	case name == "":
		return nil
	}

	variables, err := p.readContext(name)
	if err != nil {
		return fmt.Errorf("context %q: %w", name, err)
	}
	variables[ContextVariable] = name
	if err := flags.Set(ContextFlag, name); err != nil { // so that suggested commands repeat it
		return err
	}

	// The context's password is only for the context's user.
	if user := flags.Lookup("user"); user != nil && user.Changed && user.Value.String() != variables["ETCDCTL_USER"] {
		delete(variables, "ETCDCTL_PASSWORD")
	}

	replaced := ReplacedVariables()
	p.Environ = slices.DeleteFunc(slices.Clone(p.Environ), func(pair string) bool {
		variable, _, _ := strings.Cut(pair, "=")
		return slices.Contains(replaced, variable)
	})
	for variable, value := range variables {
		p.Environ = append(p.Environ, variable+"="+value)
	}
	return nil
}

// findContextDir returns the directory of the contexts, "" if the user has no home directory.
func (p *Process) findContextDir() string {
	base := Getenv(p.Environ, "XDG_CONFIG_HOME")
	if !filepath.IsAbs(base) {
		home := Getenv(p.Environ, "HOME")
		if home == "" {
			return ""
		}
		base = filepath.Join(home, ".config")
	}
	return filepath.Join(base, "dolmen", "contexts")
}

var contextName = regexp.MustCompile(`^\w[\w.@-]*$`)

// ListContexts returns the names of the user's contexts.
func (p *Process) ListContexts() (names []string) {
	entries, _ := os.ReadDir(p.findContextDir()) // the directory need not exist
	for _, e := range entries {
		if name, found := strings.CutSuffix(e.Name(), contextSuffix); found && contextName.MatchString(name) {
			names = append(names, name)
		}
	}
	return names
}

// readContext returns the variables of a context, with absolute paths.
func (p *Process) readContext(name string) (map[string]string, error) {
	dir := p.findContextDir()
	switch {
	case !contextName.MatchString(name):
		return nil, errors.New("give a name of letters, digits, dots and dashes")
	case dir == "":
		return nil, errors.New("neither HOME nor XDG_CONFIG_HOME is set")
	}

	path := filepath.Join(dir, name+contextSuffix)
	info, err := os.Stat(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("%s does not exist; your contexts: %s", path,
			cmp.Or(strings.Join(p.ListContexts(), ", "), "none"))
	} else if err != nil {
		return nil, err
	}
	text, err := input.ReadText(path)
	if err != nil {
		return nil, err
	}
	variables := input.Variables{}
	if _, err = variables.AddFile(text, nil); err == nil { // the notes are about the settings of members
		err = cmp.Or(checkRepeated(text), checkContext(variables, info.Mode()))
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}

	for _, variable := range pathVariables() {
		file := variables[variable]
		if inHome, found := strings.CutPrefix(file, "~/"); found {
			variables[variable] = filepath.Join(Getenv(p.Environ, "HOME"), inHome)
		} else if file != "" && !filepath.IsAbs(file) {
			variables[variable] = filepath.Join(dir, file)
		}
	}
	return variables, nil
}

var endpointsLine = regexp.MustCompile(`(?m)^[ \t]*(?:export[ \t]+)?ETCDCTL_ENDPOINTS[ \t]*=(.*?)\s*$`)

// checkRepeated refuses a context that names two lists of endpoints, of which the last would count.
func checkRepeated(text string) error {
	lines := endpointsLine.FindAllStringSubmatch(text, -1)
	if slices.ContainsFunc(lines, func(line []string) bool { return line[1] != lines[0][1] }) {
		return errors.New("ETCDCTL_ENDPOINTS is there twice; keep one line, with commas between its addresses")
	}
	return nil
}

// checkContext returns an error for the first mistake in a context whose file has a mode.
func checkContext(variables map[string]string, mode fs.FileMode) error {
	for _, variable := range slices.Sorted(maps.Keys(variables)) {
		if variable == "ETCDCTL_API" { // many files for etcdctl have it, and it has no effect
			delete(variables, variable)
		} else if !slices.Contains(contextVariables(), variable) {
			return fmt.Errorf("%s is unknown; a context can set %s", variable, JoinWithOr(contextVariables()))
		}
	}

	const othersWrite, othersOrGroupRead = 0o002, 0o044
	hasSecret := variables["ETCDCTL_PASSWORD"] != "" || variables["ETCDCTL_AUTH_JWT_TOKEN"] != "" ||
		strings.Contains(variables["ETCDCTL_USER"], ":")
	switch {
	case variables["ETCDCTL_ENDPOINTS"] == "": // the default would be another cluster
		return errors.New("ETCDCTL_ENDPOINTS is missing")
	case mode&othersWrite != 0:
		return errors.New("other users can change the file; protect it with chmod 600")
	case hasSecret && mode&othersOrGroupRead != 0:
		return errors.New("other users can read the password or token in the file; protect it with chmod 600")
	}
	return nil
}
