package config

import (
	"regexp"
	"strings"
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
