package protocol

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

// EncryptionOf returns "tls" if all of some URLs have TLS, and otherwise "". URLs that only the
// member's own machine reaches count only if there are no others.
func EncryptionOf(urls string) string {
	all := strings.Split(urls, ",")
	if remote := slices.DeleteFunc(slices.Clone(all), IsLocalURL); len(remote) > 0 {
		all = remote
	}
	for _, u := range all {
		if !strings.HasPrefix(u, "https:") && !strings.HasPrefix(u, "unixs:") {
			return ""
		}
	}
	return "tls"
}

// IsLocalURL reports whether a URL can be reached only from its own machine.
func IsLocalURL(text string) bool {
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

// SettingRule says how members compare a setting.
type SettingRule struct {
	// Flag is the name of the entry in Settings.
	Flag string
	// Essence returns the part of a value that must be equal on all members. It is nil if the
	// values may differ: then the setting is only passed on to a new member.
	Essence func(value string) string
	// Protects says that the setting protects data. A member that lacks it is the one to correct,
	// even if most members lack it.
	Protects bool
	// IsAddress says that each member has its own URLs, of which only the scheme is shared.
	IsAddress bool
	// Manual says how to correct a setting that has no flag, or whose value is secret.
	Manual string
}

// SettingRules returns the rules of all shared settings. A rule's essence is the part of a value
// on which the members must agree: they compare only settings that have one. "cluster replace"
// passes each setting on, unless its rule has IsAddress.
func SettingRules() (rules []SettingRule) {
	// add appends a copy of rule for each flag.
	add := func(rule SettingRule, flags ...string) {
		for _, flag := range flags {
			rule.Flag = flag
			rules = append(rules, rule)
		}
	}
	whole := func(value string) string { return value }

	// Each member has its own URLs. Members must agree only on whether they use TLS.
	add(SettingRule{Essence: EncryptionOf, Protects: true, IsAddress: true},
		"listen-client-urls", "advertise-client-urls", "listen-peer-urls")
	// Members must agree only on whether these are set. Their file names, for example, may differ.
	add(SettingRule{Essence: presenceOf, Protects: true}, "cluster-key",
		"cert-file", "key-file", "trusted-ca-file", "client-crl-file", "client-cert-allowed-hostname",
		"peer-cert-file", "peer-key-file", "peer-trusted-ca-file", "peer-crl-file", "peer-cert-allowed-cn",
		"peer-cert-allowed-hostname")
	// The values of the next two groups must be equal on all members.
	add(SettingRule{Essence: whole, Protects: true},
		"client-cert-auth", "peer-client-cert-auth", "tls-min-version", "audit-level", "audit-rules",
		"backup-to", "backup-recipients", "backup-s3-encryption", "strict-security")
	add(SettingRule{Essence: whole},
		"auto-tls", "peer-auto-tls", "peer-skip-client-san-verification", "quota-backend-bytes", "max-request-bytes",
		"max-txn-ops", "auto-compaction-mode", "auto-compaction-retention", "replace-after",
		"backup-s3-endpoint", "prefix-limits")
	add(SettingRule{Essence: whole}, "backup-keep")
	// These affect the state (see state.Config): the election timeout sets the shortest lease.
	add(SettingRule{Essence: whole}, "max-learners", "election-timeout")
	// Members must agree on the kind of tokens and their signing method, and on the signing key.
	add(SettingRule{Essence: tokenKindOf}, "auth-token")
	add(SettingRule{Essence: whole, Manual: "give it the key files of --auth-token that the others have"}, TokenKey)
	// Only a configuration file can set this. Members must agree only on whether it is set.
	add(SettingRule{
		Essence: presenceOf, Protects: true,
		Manual: "give it the client-transport-security.allowed-cn of the others' configuration files",
	}, "client-cert-allowed-cn")
	// This flag has a password. Members tell only whether it is set.
	add(SettingRule{Essence: presenceOf, Manual: "set --standby-user on all members or on none"}, "standby-user")
	// These settings have no essence, so members may differ in them.
	add(SettingRule{}, "cluster-key-hosts",
		"client-cert-file", "client-key-file", "peer-client-cert-file", "peer-client-key-file", "cipher-suites",
		"tls-max-version", "cors", "host-whitelist", "auth-token-ttl", "bcrypt-cost", "audit-log", "audit-policy",
		"heartbeat-interval", "max-response-bytes", "backup-full-every", "backup-verify-every",
		"backup-backlog", "backup-s3-region", "backup-s3-path-style", "backup-s3-credentials", "backup-s3-ca-file",
		"standby-of", "standby-cacert", "standby-cert", "standby-key", "standby-accept-open")
	return rules
}

// SharedSettings returns the names of the entries of Settings that members share.
func SharedSettings() (names []string) {
	for _, rule := range SettingRules() {
		names = append(names, rule.Flag)
	}
	return names
}

// Differing returns the names of the settings that must be equal, but differ from those in other.
func (s Settings) Differing(other Settings) (names []string) {
	for _, rule := range SettingRules() {
		ours, weKnow := s[rule.Flag]
		theirs, theyKnow := other[rule.Flag]
		if rule.Essence != nil && weKnow && theyKnow && rule.Essence(ours) != rule.Essence(theirs) {
			names = append(names, rule.Flag)
		}
	}
	return names
}
