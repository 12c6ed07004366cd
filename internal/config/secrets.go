package config

import (
	"regexp"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/certs"
)

// secretFlag matches the names of flags whose values may be secrets. It goes by words and not by a
// list, because a program that embeds a member has flags of its own.
var secretFlag = regexp.MustCompile(`(?i)passw|passphrase|secret|(token|pass|key|credentials?|dsn)s?$`)

// HideSecrets returns command-line arguments as clients of a member may see them. It hides what
// HidePasswords hides, and also tokens, keys, and the credentials and parameters in URLs.
func HideSecrets(args []string) []string {
	shown := HidePasswords(args)

	followsSecretFlag := false // the previous argument is a flag whose secret value is still to come
	for i, arg := range shown {
		name, value, hasValue := strings.Cut(arg, "=")
		// An @ or a ? before the first = belongs to a URL, and not to the name of a flag.
		isFlag := strings.HasPrefix(arg, "-") && !strings.ContainsAny(name, "@?")
		switch {
		case followsSecretFlag:
			shown[i] = hiddenPassword
		case hasValue && secretFlag.MatchString(name):
			// The argument is like --token=x, or is a URL with a parameter, like user@host?token=x.
			shown[i] = hideURLSecrets(name) + "=" + hiddenPassword
		case hasValue && isFlag:
			// Pass only the value: hideURLSecrets would hide the flag's name as a part of the
			// credentials before an @.
			shown[i] = name + "=" + hideURLSecrets(value)
		default:
			shown[i] = hideURLSecrets(arg)
		}

		// A secret may begin with a dash, so the next argument is hidden even if it looks like a
		// flag.
		followsSecretFlag = isFlag && !hasValue && secretFlag.MatchString(name)
	}
	return shown
}

// hideURLSecrets returns a text without the credentials and parameters of the URLs in it. A URL
// need not have a scheme. A password may contain any character, so everything between the scheme
// and the last @ is hidden, and so is everything after a ?.
func hideURLSecrets(text string) string {
	query := strings.IndexByte(text, '?')
	if at := strings.LastIndexByte(text, '@'); at >= 0 {
		scheme := urlScheme.FindString(text) // with its "://", or empty

		// An @ after a ? can end a password that contains the ?, or be a part of a parameter. The
		// text on either side of the @ may then be secret, so only the scheme stays.
		if query >= 0 && query < at {
			return scheme + hiddenPassword
		}
		text = scheme + hiddenPassword + text[at:]
	}

	if address, _, found := strings.Cut(text, "?"); found {
		return address + "?" + hiddenPassword
	}
	return text
}

var urlScheme = regexp.MustCompile(`^[\w+]+://`)

// hiddenPassword replaces a password wherever settings are shown.
const hiddenPassword = "***"

// holdsPassword reports whether the value of a flag is a password or may contain one, as in
// user:password. The flag may be that of a member or of a tool.
func holdsPassword(flagName string) bool {
	return strings.HasSuffix(flagName, "password") || strings.HasSuffix(flagName, "user") ||
		flagName == "auth-jwt-token" || flagName == rootPasswordFileName // it may be the password by mistake
}

// hidePassword returns the value of a flag for a log line, without passwords and other secrets in
// it.
func hidePassword(flagName, value string) string {
	switch {
	case holdsPassword(flagName), flagName == ClusterKeyFlag && certs.IsKeyContent(value):
		return hiddenPassword
	case flagName == "standby-of":
		value = hideURLSecrets(value)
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
	for _, word := range []string{"PASSWORD", "PASSWD", "SECRET", "STANDBY_USER"} {
		if strings.Contains(strings.ToUpper(name), word) {
			return hiddenPassword
		}
	}
	return hideSecretKeys(value)
}

// HidePasswords returns the command-line arguments of a member or of a tool without passwords,
// age private keys, and the credentials in the URLs of --backup-* flags. The result is for the
// operator, in logs and messages. Arguments that are shown to clients need HideSecrets, which hides
// more.
func HidePasswords(args []string) []string {
	if hasMisplacedPassword(args) { // any part may be the password
		return slices.Repeat([]string{hiddenPassword}, len(args))
	}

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
