package config

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"unicode/utf8"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/input"
	"github.com/dolmen-io/dolmen/internal/state/auth"
)

// BitnamiDataDir is the data directory of Bitnami's image of etcd.
const BitnamiDataDir = "/bitnami/etcd/data"

const (
	bitnamiConfigDir = "/opt/bitnami/etcd/conf"

	// rootPasswordName and rootPasswordFileName have variables with both prefixes, but no flags.
	rootPasswordName     = "root-password"
	rootPasswordFileName = "root-password-file"

	rootPasswordVariable     = "ETCD_ROOT_PASSWORD"
	rootPasswordFileVariable = "ETCD_ROOT_PASSWORD_FILE"
	allowNoneVariable        = "ALLOW_NONE_AUTHENTICATION"
)

// RootPassword is what the variable DOLMEN_ROOT_PASSWORD or Bitnami's ETCD_ROOT_PASSWORD asks for,
// or the value rootPassword of the Helm chart.
type RootPassword struct {
	// Initial is the password with which the member adds the user root, if root does not exist.
	// Unless it is empty, the member turns authentication on before it serves clients.
	Initial string
	// WasIgnored is true if Initial comes from a variable, except from Bitnami's own in its image.
	// etcd and earlier releases ignore the others, so a member may have run without authentication.
	WasIgnored bool
}

// readBitnami takes the variables of Bitnami's start scripts out of env. It refuses the settings
// for security and data that Dolmen does not implement: without them, the member would be open or
// empty, and its operator would not notice.
func (t *optionTable) readBitnami(env *environment, environ []string) (RootPassword, error) {
	isBitnamis := env.values[rootPasswordVariable] != "" || env.values[rootPasswordFileVariable] != ""
	password, err := readRootPassword(env)
	if err == nil && password == "" {
		err = checkNoneAllowed(rawVariable(environ, allowNoneVariable), &env.notices)
	}

	errs := []error{err, dropBitnamiDataDir(env, BitnamiDataDir), checkMountedFiles(bitnamiConfigDir, t.configFile)}
	for _, name := range env.names {
		if advice := t.adviseOnBitnamiVariable(name, env.values[name]); advice != "" {
			errs = append(errs, fmt.Errorf("this image does not implement Bitnami's %s; %s", name, advice))
		}
	}
	if hosts := trimQuotes(env.values["ETCD_INITIAL_CLUSTER"]); hosts != "" && !strings.Contains(hosts, "=") {
		errs = append(errs, errors.New("this image does not implement Bitnami's list of hosts in ETCD_INITIAL_CLUSTER; "+
			"write each member with its peer URL, as in a=http://a:2380,b=http://b:2380"))
	}
	return RootPassword{Initial: password, WasIgnored: password != "" && !isBitnamis}, errors.Join(errs...)
}

// rawVariable returns the last value of a variable in environ, with its quotes and comments.
func rawVariable(environ []string, name string) string {
	for _, pair := range slices.Backward(environ) {
		if value, found := strings.CutPrefix(pair, name+"="); found {
			return value
		}
	}
	return ""
}

// readRootPassword returns the password of root, or "" if none is set. As in Bitnami's image, the
// file has priority, white space around the password is dropped, and quotes belong to it.
func readRootPassword(env *environment) (string, error) {
	source, password, passwordErr := env.takeOption(rootPasswordName)
	fileVariable, path, fileErr := env.takeOption(rootPasswordFileName)
	if err := cmp.Or(passwordErr, fileErr); err != nil {
		return "", err
	}

	if path = trimQuotes(path); path != "" {
		content, err := input.ReadText(path)
		if err != nil {
			// The error leaves out the path, which may be the password by mistake.
			return "", fmt.Errorf("user %d cannot read the file that %s names: %w",
				os.Getuid(), fileVariable, errors.Unwrap(err))
		}
		source, password = path, content
	}

	password, err := parseRootPassword(password, source, &env.notices)
	if err == nil && password == "" && path != "" {
		return "", fmt.Errorf("%s is empty; write the password of root into it, or unset %s", path, fileVariable)
	}
	return password, err
}

// parseRootPassword returns the password in the text of source, a file or a variable. The result
// may be empty.
func parseRootPassword(text, source string, notices *Notices) (string, error) {
	password := strings.TrimSpace(strings.TrimPrefix(text, "\ufeff"))
	switch {
	case !utf8.ValidString(password) || strings.ContainsAny(password, "\x00\r\n"):
		return "", fmt.Errorf("the password in %s must be one line of text in UTF-8", source)
	case trimQuotes(password) != password:
		notices.warn("the password of root is in quotes, which are a part of it", zap.String("source", source))
	}
	if err := auth.ValidatePasswordLength(password); err != nil {
		return "", fmt.Errorf("shorten the password in %s: %w", source, err)
	}
	return password, nil
}

// checkNoneAllowed returns an error unless the value of ALLOW_NONE_AUTHENTICATION means yes.
func checkNoneAllowed(value string, notices *Notices) error {
	if isAllowed, _ := parseBoolean(CutComment(value)); !isAllowed {
		return fmt.Errorf("root has no password, and %[1]s is %[2]q; set %[3]s or %[4]s, or set %[1]s=yes to start without one",
			allowNoneVariable, value, rootPasswordVariable, rootPasswordFileVariable)
	}
	notices.warn("starting without a password for root: unless authentication is on, every client may read and write")
	return nil
}

// dropBitnamiDataDir takes ETCD_DATA_DIR out of env. Bitnami's scripts overwrite this variable, so
// the data is in usual whatever a compose file says. It fails if only the named directory has data,
// as after a start that bypassed the scripts.
func dropBitnamiDataDir(env *environment, usual string) error {
	named := trimQuotes(env.take("ETCD_DATA_DIR"))
	if named == "" || filepath.Clean(named) == usual || env.values["DOLMEN_DATA_DIR"] != "" {
		return nil
	}
	if pathExists(filepath.Join(named, "member")) && !pathExists(filepath.Join(usual, "member")) {
		return fmt.Errorf("this image ignores ETCD_DATA_DIR, as Bitnami's does, but %[1]s has the data of a member; "+
			"set DOLMEN_DATA_DIR=%[1]s to use it", named)
	}
	env.notices.warn("ignoring ETCD_DATA_DIR, as Bitnami's image does; DOLMEN_DATA_DIR selects another directory",
		zap.String("ignored", named))
	return nil
}

// checkMountedFiles returns an error if dir has a configuration file besides the one in use.
func checkMountedFiles(dir, inUse string) error {
	entries, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("look for a mounted configuration file: %w", err)
	}

	used, _ := os.Stat(inUse) // nil without a file, and then the same as no other
	for _, entry := range entries {
		path := filepath.Join(dir, entry.Name())
		info, _ := os.Stat(path)
		isSettings := slices.Contains([]string{".yaml", ".yml", ".conf"}, strings.ToLower(filepath.Ext(path)))
		if isSettings && !os.SameFile(info, used) {
			return fmt.Errorf("this image does not read the mounted file %[1]s; remove it and set variables, "+
				"or set ETCD_CONFIG_FILE=%[1]s if it has all settings, including data-dir", path)
		}
	}
	return nil
}

// bitnamiSwitches returns the features of Bitnami's image that Dolmen lacks, with what to do.
func bitnamiSwitches() map[string]string {
	return map[string]string{
		"ETCD_START_FROM_SNAPSHOT": "unset it, and if the volume is empty, first run `etcdutl snapshot restore FILE --data-dir " +
			BitnamiDataDir + "`",
		"ETCD_DISASTER_RECOVERY": "unset it, and set DOLMEN_BACKUP_TO for a continuous backup",
		"ETCD_ON_K8S":            "it does not work in Bitnami's chart, so install Dolmen's chart from a snapshot",
	}
}

// adviseOnBitnamiVariable returns what to do about a variable that only Bitnami's scripts
// implement. It returns "" for other variables, and for one that turns nothing on.
func (t *optionTable) adviseOnBitnamiVariable(name, value string) string {
	isFlag := func(variable string) bool {
		suffix, found := strings.CutPrefix(variable, prefixEtcd)
		return found && t.find(strings.ToLower(strings.ReplaceAll(suffix, "_", "-"))) != nil
	}
	if value == "" || isFlag(name) {
		return ""
	}

	if setting, found := strings.CutPrefix(name, "ETCD_CFG_"); found {
		// Bitnami's CLIENT_CERT_FILE is the certificate for the client port, which is --cert-file.
		for _, usual := range []string{strings.TrimPrefix(setting, "CLIENT_"), setting} {
			if isFlag(prefixEtcd + usual) {
				return "rename it to " + prefixEtcd + usual
			}
		}
		return "replace it by the variable of a flag that `etcd --help` lists"
	}
	if plain, found := strings.CutSuffix(name, "_FILE"); found && (isFlag(plain) || bitnamiSwitches()[plain] != "") {
		return "set " + plain + " to the content of the file instead"
	}
	if isOn, err := parseBoolean(CutComment(value)); isOn || err != nil {
		return bitnamiSwitches()[name]
	}
	return ""
}
