package config

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"net"
	"net/url"
	"slices"
	"strings"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/audit"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/engine"
)

// defaultQuota is etcd's quota when none is given.
const defaultQuota = 2 << 30

// LiveSettings returns the settings that may change while a member runs. The result lacks the log
// level, because the owner of the logger applies that setting.
func (c *Config) LiveSettings() (live.Settings, error) {
	rules, err := audit.ParseRules(c.Audit.Level, c.Audit.Rules)
	if err != nil {
		return live.Settings{}, fmt.Errorf("--audit-level, --audit-rules: %w", err)
	}
	prefixLimits, err := ParsePrefixLimits(c.PrefixLimits)
	if err != nil {
		return live.Settings{}, fmt.Errorf("--prefix-limits: %w", err)
	}

	// MaxRequestBytes and MaxTxnOps are uint in Config. They are capped, so that a huge value does
	// not become a negative int.
	s := live.Settings{
		PrefixLimits:     prefixLimits,
		MaxRequestBytes:  int(min(c.MaxRequestBytes, math.MaxInt32)),
		MaxTxnOps:        int(min(c.MaxTxnOps, math.MaxInt32)),
		QuotaBytes:       c.QuotaBackendBytes,
		SlowRequest:      c.WarningUnaryRequestDuration,
		SlowApply:        c.WarningApplyDuration,
		Audit:            rules,
		ClientLimits:     c.ClientLimits,
		MaxResponseBytes: c.MaxResponseBytes,
		Backup:           c.Backup,
	}
	s.QuotaBytes = cmp.Or(s.QuotaBytes, defaultQuota)
	return s, nil
}

// Change is a setting whose value in a configuration file differs from that of the running member.
type Change struct {
	Key, From, To string
	// ReducesProtection says that the change weakens the audit log, a limit or the backup. The
	// method reducesProtection lists the cases. The member logs such a change as a warning.
	ReducesProtection bool
}

// reducesProtection reports whether the change weakens a protection. It does so if the audit log
// records less, a limit rises or is removed, or the backup keeps its states for less time. It also
// does so if it turns off the backup, its encryption or its checks. before and after are the
// member's settings without and with the change.
func (c Change) reducesProtection(before, after *live.Settings) bool {
	switch c.Key {
	case "audit-level": // an earlier level in LevelNames records less
		return slices.Index(audit.LevelNames(), c.To) < slices.Index(audit.LevelNames(), c.From)
	case "audit-rules":
		return after.Audit.LowersPrefix(before.Audit)
	case "backup-to", "backup-recipients", "backup-s3-encryption":
		return c.To == "" // the backup or its encryption is turned off
	case "prefix-limits":
		return after.PrefixLimits.PermitsMore(before.PrefixLimits)
	case "backup-keep":
		keptAll := before.Backup.Keep == 0 // 0 keeps all states
		expiresStates := after.Backup.Keep > 0
		return expiresStates && (keptAll || after.Backup.Keep < before.Backup.Keep)
	case "backup-verify-every":
		return after.Backup.VerifyEvery == 0 // 0 turns the checks off
	}

	// Raising a limit weakens it.
	for _, l := range clientLimits() {
		if l.name == c.Key {
			return after.ClientLimits[l.kind].PermitsMore(&before.ClientLimits[l.kind])
		}
	}
	isLimit := c.Key == "quota-backend-bytes" || strings.HasPrefix(c.Key, "max-")
	return isLimit && limitValue(c.Key, c.To) > limitValue(c.Key, c.From)
}

// limitValue converts the text of a limit to a number, so that two limits can be compared. No limit
// is the largest number.
func limitValue(key, text string) int64 {
	var n int64
	if err := (sizeValue{&n}).Set(text); err != nil {
		return math.MaxInt64 // a quota below 0, which means no quota
	}
	switch {
	case n > 0:
		return n
	case key == "quota-backend-bytes": // 0 is the default quota, but no limit in all other settings
		return defaultQuota
	}
	return math.MaxInt64
}

// String formats the change for a log line.
func (c Change) String() string {
	return fmt.Sprintf("%s: %s -> %s", c.Key, quoteEmpty(c.From), quoteEmpty(c.To))
}

func quoteEmpty(value string) string {
	if value == "" {
		return `""`
	}
	return value
}

// ErrNeedsRestart is the error of MergeFile for a valid file that only a restart can apply.
var ErrNeedsRestart = errors.New(
	"the changes that need no restart conflict with the other settings of the running member")

// MergeFile computes how a changed configuration file affects a running member. c is the present
// configuration, and wanted the one that the file describes. next is the configuration that the
// member uses from now on: c with those changes that need no restart. changed lists these changes,
// and waiting lists the changes that need a restart.
//
// After an error the caller must ignore the other results, except that with ErrNeedsRestart,
// waiting has all changes. MergeFile fails if a new value cannot be parsed, and in these cases:
//
//   - The file has been emptied.
//   - YAML would no longer read the file to its end.
//   - The file has a new unknown or duplicate key.
//   - The file asks for a protection that would have no effect.
//   - next is invalid, because the changes that need no restart conflict with the other settings.
func (c *Config) MergeFile(wanted *Config) (next *Config, changed, waiting []Change, err error) {
	if c.File.hasSettings() && !wanted.File.hasSettings() {
		return nil, nil, nil, errors.New("there are no settings in it any more")
	}

	// The YAML parser can stop early without an error, for example at a "---", and so miss the
	// settings below. unreadLine is then the first line that it misses, and otherwise 0. Such a
	// file is refused, unless the member already runs with one.
	if line := wanted.File.unreadLine(); line > 0 && c.File.unreadLine() == 0 {
		return nil, nil, nil,
			fmt.Errorf(
				"it would be read up to line %d only; begin all settings in the same column, and have no --- between them", line-1)
	}

	completed := *wanted
	completed.Complete(noHost)
	if err := cmp.Or(completed.CheckProtections(), c.checkNoNewSlips(wanted)); err != nil {
		return nil, nil, nil, err
	}

	merged := *c
	next = &merged
	next.File, next.misplacedKeys = wanted.File, wanted.misplacedKeys
	next.unknownKeys, next.duplicateKeys = wanted.unknownKeys, wanted.duplicateKeys
	next.Audit.IsLevelGiven = wanted.Audit.IsLevelGiven
	next.Audit.IsPathGiven = wanted.Audit.IsPathGiven && wanted.Audit.Path == c.Audit.Path

	// Both lists have the same options in the same order. Those in nextOptions are bound to the
	// fields of next, so setting one of them changes next.
	nextOptions := allOptions(next)
	wantedOptions := allOptions(wanted)
	for i, want := range wantedOptions {
		from, to := nextOptions[i].Value.String(), want.Value.String()
		if from == to {
			continue
		}

		change := want.describeChange(from, to)
		if endsForce := want.Name == "force-new-cluster" && c.ForceNewCluster; !want.reloadable && !endsForce {
			waiting = append(waiting, change)
			continue
		}
		if err := nextOptions[i].Value.Set(to); err != nil {
			return nil, nil, nil, fmt.Errorf("%s: %w", want.key, err)
		}
		changed = append(changed, change)
	}

	const fromFlags = false
	if err := next.validate(fromFlags); err != nil {
		return nil, nil, slices.Concat(waiting, changed), fmt.Errorf("%w: %w", ErrNeedsRestart, err)
	}

	err = c.markReducedProtection(next, changed) // sets a field in the elements of changed
	return next, changed, waiting, err
}

// LiveChanges returns the settings that differ in next and need no restart, without passwords.
func (c *Config) LiveChanges(next *Config) (changes []Change) {
	before, after := *c, *next // a table of options is bound to the fields of its Config
	have := allOptions(&before)
	for i, want := range allOptions(&after) {
		if from, to := have[i].Value.String(), want.Value.String(); want.reloadable && from != to {
			changes = append(changes, want.describeChange(from, to))
		}
	}
	return changes
}

func (o *option) describeChange(from, to string) Change {
	return Change{Key: o.key, From: hidePassword(o.Name, from), To: hidePassword(o.Name, to)}
}

// markReducedProtection sets ReducesProtection in the changes that lead from c to next.
func (c *Config) markReducedProtection(next *Config, changed []Change) error {
	before, err := c.LiveSettings()
	if err != nil {
		return err
	}
	after, err := next.LiveSettings()
	if err != nil {
		return err
	}
	for i := range changed {
		changed[i].ReducesProtection = changed[i].reducesProtection(&before, &after)
	}
	return nil
}

// FromFile returns the configuration that a configuration file describes. Settings that are not in
// the file have their defaults. The caller logs the notices, also after an error. engines are the
// storage engines that the program contains.
func FromFile(file File, engines engine.Descriptions) (*Config, Notices, error) {
	cfg, _, notices, err := fromFile(file, engines)
	return cfg, notices, err
}

// ForRestart returns the configuration with which the member of c would start again, if fromFile is
// what its configuration file now has. Its flags and variables stay as they are.
func (c *Config) ForRestart(fromFile *Config) *Config {
	next := *fromFile
	next.IgnoredDataDir, next.Image, next.RootPassword = c.IgnoredDataDir, c.Image, c.RootPassword
	next.ignoredFlags, next.misspelledVariables = c.ignoredFlags, c.misspelledVariables
	return &next
}

func (f File) hasSettings() bool {
	keys, err := flattenSettings([]byte(f.Text))
	return err == nil && len(keys) > 0
}

// fromFile is FromFile. It also returns the names of the options that the file sets.
func fromFile(file File, engines engine.Descriptions) (cfg *Config, given map[string]bool, notices Notices, err error) {
	cfg = defaultWith(engines)
	cfg.File = file
	if given, err = cfg.readFile(&notices); err != nil {
		return cfg, given, notices, err
	}
	cfg.secureDefaults(given)
	cfg.completeProtections(given)
	cfg.raiseRaftTimeouts(&notices)
	cfg.setDurationDefaults()
	cfg.completeURLs()
	const fromFlags = false
	return cfg, given, notices, cfg.validate(fromFlags)
}

// setDurationDefaults replaces a threshold of 0 for slow requests by the default, as etcd does.
func (c *Config) setDurationDefaults() {
	if c.WarningUnaryRequestDuration == time.Duration(0) {
		c.WarningUnaryRequestDuration = defaultUnaryRequestDuration
	}
}

// Complete sets the defaults that depend on the machine and on other settings. It returns the
// messages about them that the caller should log.
//
//   - With --join, the member is named after its host, and its URLs are derived from those of
//     --join.
//   - A member that listens on 0.0.0.0 advertises this machine's address instead of localhost. The
//     function host returns this address.
//   - Without --initial-cluster, a member with its own name forms a cluster of one under that name.
//   - Without --data-dir, the data directory is named after the member.
func (c *Config) Complete(host func() (string, error)) Notices {
	var notices Notices
	c.NameOmitted = c.NameOmitted || c.Name == defaultName
	if len(c.Join) > 0 {
		c.completeJoin()
	}

	// The member can run without the address, so hostErr only leads to a notice below.
	address, hostErr := host()
	if hostErr == nil && address != "" {
		peerReplaced := replaceDefaultHost(&c.AdvertisePeerURLs, c.defaultURLs(peerPort), c.ListenPeerURLs, address)
		clientReplaced := replaceDefaultHost(
			&c.AdvertiseClientURLs, c.defaultURLs(clientPort), c.ListenClientURLs, address)
		if peerReplaced || clientReplaced {
			notices.info("detected default host for advertise", zap.String("host", address))
		}
	}

	// The default initial cluster lists one member, with the default name. If this member has
	// another name, the list is made anew from that name and the advertised peer URLs. So this step
	// must follow those above, which can change both.
	c.InitialClusterOmitted = c.InitialCluster == c.defaultInitialCluster()
	if c.Name != defaultName && c.InitialClusterOmitted {
		c.InitialCluster = c.InitialClusterFromName()
	}

	if hostErr != nil {
		notices.info("failed to detect default host", zap.Error(hostErr))
	}

	if c.DataDir == "" {
		c.DataDir, c.DataDirOmitted = c.Name+".etcd", true
		notices.warn("'data-dir' was empty; using default", zap.String("data-dir", c.DataDir))
	}
	return notices
}

// replaceDefaultHost replaces the host of the advertised URL by address, and reports whether it has
// done so. It changes nothing unless the URL still has its default, and the first listen URL is
// that of all addresses.
func replaceDefaultHost(advertised *[]url.URL, defaults, listen []url.URL, address string) bool {
	if joinURLs(*advertised) != joinURLs(defaults) || len(listen) == 0 || listen[0].Hostname() != "0.0.0.0" {
		return false
	}
	*advertised = []url.URL{{Scheme: (*advertised)[0].Scheme, Host: net.JoinHostPort(address, listen[0].Port())}}
	return true
}

// InitialClusterFromName returns the value of --initial-cluster for a cluster of only this member,
// with its advertised peer URLs.
func (c *Config) InitialClusterFromName() string {
	name := cmp.Or(c.Name, defaultName)
	text := ""
	for i, u := range c.AdvertisePeerURLs {
		if i > 0 {
			text += ","
		}
		text += name + "=" + u.String()
	}
	return text
}
