package diagnosis

import (
	"net"
	"net/url"
	"slices"
	"strings"
)

// Settings has the values of the flags that the members of a cluster share, by the flags' names.
// A flag with its default has the value "". A flag that is missing is unknown, for example because
// the member runs another version. No value is a secret: keys are only named by their files.
type Settings map[string]string

// TokenKey is the entry of Settings with a fingerprint of the key that signs tokens. It is no flag.
const TokenKey = "auth-token-key"

// SystemdUnit is the entry of Settings with the service that runs a member. It is neither a flag
// nor compared. The other members remember it for the command that starts the member again.
const SystemdUnit = "systemd-unit"

// ForReplica returns a copy of the settings without those that a read replica ignores.
func (s Settings) ForReplica() Settings {
	used := Settings{}
	for flag, value := range s {
		isIgnored := strings.HasPrefix(flag, "backup-") || strings.HasPrefix(flag, "auto-compaction-") ||
			slices.Contains([]string{"max-learners", "quota-backend-bytes", "replace-after"}, flag)
		if !isIgnored {
			used[flag] = value
		}
	}
	return used
}

func presenceOf(value string) string {
	if value == "" {
		return ""
	}
	return "set"
}

// encryptionOf returns "tls" if all of some URLs have TLS, and otherwise "". URLs that only the
// member's own machine reaches count only if there are no others.
func encryptionOf(urls string) string {
	all := strings.Split(urls, ",")
	if remote := slices.DeleteFunc(slices.Clone(all), isLocalURL); len(remote) > 0 {
		all = remote
	}
	for _, u := range all {
		if !strings.HasPrefix(u, "https:") && !strings.HasPrefix(u, "unixs:") {
			return ""
		}
	}
	return "tls"
}

func isLocalURL(text string) bool {
	u, err := url.Parse(text)
	if err != nil {
		return false
	}
	return strings.HasPrefix(u.Scheme, "unix") || u.Hostname() == "localhost" || net.ParseIP(u.Hostname()).IsLoopback()
}

// tokenKindOf returns the kind and the signing method in a value of --auth-token.
func tokenKindOf(value string) string {
	options := strings.Split(value, ",")
	kind := options[0]
	for _, option := range options[1:] {
		if strings.HasPrefix(option, "sign-method=") {
			kind += "," + option
		}
	}
	return kind
}
