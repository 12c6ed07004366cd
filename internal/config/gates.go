package config

import (
	"errors"
	"flag"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"go.uber.org/zap"
)

// Names of etcd's feature gates that Dolmen's own code asks about.
const (
	GateLeaseCheckpoint        = "LeaseCheckpoint"
	GateLeaseCheckpointPersist = "LeaseCheckpointPersist"
	GateCompactHashCheck       = "CompactHashCheck"
	GateInitialCorruptCheck    = "InitialCorruptCheck"
	GateSetMemberLocalAddr     = "SetMemberLocalAddr"
)

// FeatureGate is one of etcd's named switches.
type FeatureGate struct {
	Name    string
	Stage   string // "ALPHA" or "BETA", as the metric etcd_server_feature_enabled spells it
	Default bool
	// InertReason says why the gate has no effect, although both of its values are accepted. It is
	// empty for a gate with an effect.
	InertReason string
}

// KnownGates returns the feature gates of etcd 3.7, sorted by name. CompactHashCheck and
// InitialCorruptCheck are on by default, unlike in etcd, because these checks cost very little in
// Dolmen.
func KnownGates() []FeatureGate {
	const (
		// The two lease gates never have an effect. Dolmen stores the remaining times of leases if
		// all members run Dolmen, and otherwise it does not.
		alwaysKept      = "Dolmen always stores the remaining TTLs of leases, unless a member of the cluster runs etcd"
		nothingToSwitch = "the etcd code that this gate controls does not exist in Dolmen"
	)
	return []FeatureGate{
		{GateCompactHashCheck, "ALPHA", true, ""},
		{"FastLeaseKeepAlive", "BETA", true, nothingToSwitch},
		{GateInitialCorruptCheck, "ALPHA", true, ""},
		{GateLeaseCheckpoint, "ALPHA", false, alwaysKept},
		{GateLeaseCheckpointPersist, "ALPHA", false, alwaysKept},
		{"PriorityRequest", "ALPHA", false, nothingToSwitch},
		{GateSetMemberLocalAddr, "ALPHA", false, ""},
		{"StopGRPCServiceOnDefrag", "ALPHA", false, nothingToSwitch},
		{"TxnModeWriteWithSharedBuffer", "BETA", true, nothingToSwitch},
	}
}

// FeatureGates has the values of the feature gates. It is a [flag.Value] for texts such as
// "A=true,B=false". AllAlpha and AllBeta stand for all gates of that stage that are not set by
// name. Gates that are not set have their defaults, so the zero value has only defaults.
type FeatureGates struct {
	// set has the values that were set. A key is the name of a gate, AllAlpha or AllBeta.
	set map[string]bool
	// byFlag has the names in set that come from a flag of their own, such as
	// --experimental-initial-corrupt-check, and not from --feature-gates.
	byFlag map[string]bool
}

// Enabled returns the value of a gate. A gate that was not set itself has the value that was set
// for its whole stage, as by AllAlpha=true, or else its default. An unknown gate is false.
func (g *FeatureGates) Enabled(name string) bool {
	if v, ok := g.set[name]; ok {
		return v
	}
	for _, gate := range KnownGates() {
		if gate.Name != name {
			continue
		}
		if ofStage, ok := g.set[StageGateName(gate.Stage)]; ok {
			return ofStage
		}
		return gate.Default
	}
	return false
}

// IsRequested reports whether an alpha gate was turned on by its name or its stage, as etcd needs it.
func (g *FeatureGates) IsRequested(name string) bool {
	return g.Enabled(name) && (g.set[name] || g.set["AllAlpha"])
}

// StageGateName returns the name that stands for all gates of a stage.
func StageGateName(stage string) string {
	if stage == "BETA" {
		return "AllBeta"
	}
	return "AllAlpha"
}

// Set adds the gates in text, such as "A=true,B=false". A value replaces one that Set got earlier
// for the same gate. It is an error if a flag of its own has already set the gate (see byFlag).
// After an error nothing has changed.
func (g *FeatureGates) Set(text string) error {
	parsed := map[string]bool{}
	// Quotes that no shell has removed may enclose the whole text, or each pair.
	for pair := range strings.SplitSeq(trimQuotes(text), ",") {
		if pair = trimQuotes(pair); pair == "" {
			continue
		}
		name, value, found := strings.Cut(pair, "=")
		name, value = strings.TrimSpace(name), strings.TrimSpace(value)
		if !found {
			return fmt.Errorf("missing bool value for %s", name)
		}
		on, err := parseBoolean(value)
		if err != nil {
			return fmt.Errorf("invalid value of %s=%s, err: %w", name, value, err)
		}
		if !knownGate(name) {
			return fmt.Errorf("unrecognized feature gate: %s", name)
		}
		if g.byFlag[name] { // a flag such as --experimental-initial-corrupt-check has set the gate
			return errGateTwice
		}
		parsed[name] = on
	}

	if g.set == nil {
		g.set = parsed
		return nil
	}
	maps.Copy(g.set, parsed)
	return nil
}

var errGateTwice = errors.New(
	"the feature gate is also set by a flag of an older version of etcd; please just use --feature-gates")

// setByFlag sets a gate for a flag of an older version of etcd, which had its own flag for each
// gate. Like etcd, it does not accept both forms together.
func (g *FeatureGates) setByFlag(name string, on bool) error {
	if _, set := g.set[name]; set && !g.byFlag[name] {
		return errGateTwice
	}
	if g.set == nil {
		g.set = map[string]bool{}
	}
	if g.byFlag == nil {
		g.byFlag = map[string]bool{}
	}
	g.set[name], g.byFlag[name] = on, true
	return nil
}

func knownGate(name string) bool {
	if name == "AllAlpha" || name == "AllBeta" {
		return true
	}
	return slices.ContainsFunc(KnownGates(), func(g FeatureGate) bool { return g.Name == name })
}

// String returns the gates that were set, sorted, in the form that Set accepts.
func (g *FeatureGates) String() string {
	pairs := make([]string, 0, len(g.set))
	for name, on := range g.set {
		pairs = append(pairs, name+"="+strconv.FormatBool(on))
	}
	slices.Sort(pairs)
	return strings.Join(pairs, ",")
}

// noteInertGates adds a notice for each gate that has no effect in Dolmen, if its value is not the
// default.
func (c *Config) noteInertGates(notices *Notices) {
	for _, gate := range KnownGates() {
		if on := c.FeatureGates.Enabled(gate.Name); gate.InertReason != "" && on != gate.Default {
			notices.info("setting has no effect", zap.String("flag", fmt.Sprintf("feature-gates=%s=%t", gate.Name, on)),
				zap.String("reason", gate.InertReason))
		}
	}
}

// formerFlag is a flag of etcd 3.5 or 3.6 that etcd 3.7 has removed or renamed. Dolmen still
// accepts it in command lines, environments and files.
type formerFlag struct {
	name string
	// flag is the flag that has replaced the former one. gate is the feature gate that has replaced
	// it. At most one of them is set.
	flag, gate string
	// key is the key in the configuration file, "" if that is the name.
	key string
	// inertReason says why the flag has no effect. It may be empty.
	inertReason string
	// refusal is the error of a member without data for a flag that turns on a removed function.
	// off is the flag's usual value for leaving the function off. Only tests and the generated
	// reference of flags use off: formerValue.Set accepts any empty or false value.
	refusal, off string
	// boolean says that the command line may have the flag without a value.
	boolean bool
}

// experimental is the prefix of many former flags.
const experimental = "experimental-"

// formerFlags returns the flags of etcd 3.5 and 3.6 that etcd 3.7 has removed or renamed. Each one
// is replaced by a flag or a feature gate, refuses to turn on a removed function, or has no effect.
func formerFlags() []formerFlag {
	const (
		noV2        = "Dolmen does not serve etcd's API v2"
		noV2Proxy   = "etcd's proxy for the API v2 was removed; run `dolmen gateway start` or `dolmen grpc-proxy start`"
		noDiscovery = "discovery with the API v2 was removed; use --discovery-endpoints and --discovery-token"
	)
	all := []formerFlag{
		{name: "enable-v2", inertReason: noV2, boolean: true},
		{name: experimental + "enable-v2v3", inertReason: noV2},
		{name: "discovery", refusal: noDiscovery},
		{name: "proxy", off: "off", refusal: noV2Proxy},
		{name: experimental + "compact-hash-check-enabled", gate: GateCompactHashCheck},
		{name: experimental + "enable-lease-checkpoint", gate: GateLeaseCheckpoint},
		{name: experimental + "enable-lease-checkpoint-persist", gate: GateLeaseCheckpointPersist},
		{name: experimental + "initial-corrupt-check", gate: GateInitialCorruptCheck},
		{name: experimental + "stop-grpc-service-on-defrag", gate: "StopGRPCServiceOnDefrag"},
		{name: experimental + "txn-mode-write-with-shared-buffer", gate: "TxnModeWriteWithSharedBuffer"},
		{
			name: experimental + "snapshot-catchup-entries",
			flag: "snapshot-catchup-entries",
			key:  experimental + "snapshot-catch-up-entries",
		},
	}

	// These flags have only lost the prefix "experimental-".
	for _, name := range []string{
		"bootstrap-defrag-threshold-megabytes", "compact-hash-check-time", "compaction-batch-limit",
		"compaction-sleep-interval", "corrupt-check-time",
		"distributed-tracing-address", "distributed-tracing-instance-id", "distributed-tracing-sampling-rate",
		"distributed-tracing-service-name",
		"downgrade-check-time", "enable-distributed-tracing", "memory-mlock", "peer-skip-client-san-verification",
		"warning-apply-duration",
		"warning-unary-request-duration", "watch-progress-notify-interval",
	} {
		all = append(all, formerFlag{name: experimental + name, flag: name})
	}

	// These flags are accepted and have no effect.
	for _, name := range []string{
		"discovery-proxy", "proxy-dial-timeout", "proxy-failure-wait", "proxy-read-timeout", "proxy-refresh-interval",
		"proxy-write-timeout",
	} {
		all = append(all, formerFlag{name: name})
	}
	return all
}

// replacement returns the flag that an operator must use instead, without its value. It is "" if no
// flag has replaced this one.
func (f formerFlag) replacement() string {
	switch {
	case f.gate != "":
		return "--feature-gates=" + f.gate
	case f.flag != "":
		return "--" + f.flag
	}
	return ""
}

// addFormerOptions adds the former flags as hidden options. A former flag sets the option that has
// replaced it, so the caller adds all other options first.
func (t *optionTable) addFormerOptions(cfg *Config) {
	for _, f := range formerFlags() {
		v, kind := formerValue{formerFlag: f, cfg: cfg}, formText
		if f.flag != "" {
			by := t.find(f.flag)
			v.by, kind = by.Value, by.form
		}
		o := t.value(v, f.name, kind, "")
		o.hidden = true
		if f.key != "" {
			o.key = f.key
		}
	}
}

// formerValue is the value of a former flag.
type formerValue struct {
	formerFlag
	by  flag.Value // the value of the flag that has replaced this one, or nil
	cfg *Config
}

// IsBoolFlag reports whether package flag accepts the flag without a value.
func (v formerValue) IsBoolFlag() bool {
	boolean, ok := v.by.(interface{ IsBoolFlag() bool })
	return v.boolean || v.gate != "" || ok && boolean.IsBoolFlag()
}

// Set sets the flag or the gate that has replaced the former flag. A former flag without a
// replacement either has no effect and accepts any value, or turns on a function that was removed.
// In the second case, Set leaves the decision to checkRemovedBootstrap.
func (v formerValue) Set(text string) error {
	switch {
	case v.by != nil: // another flag has replaced this one
		return v.by.Set(text)
	case v.gate != "":
		on, err := parseBoolean(text)
		if err != nil {
			return err
		}
		return v.cfg.FeatureGates.setByFlag(v.gate, on)
	case v.refusal == "":
		return nil // the flag has no effect
	}

	// An empty or false value leaves the removed function off.
	on, err := parseBoolean(text)
	isFalse := err == nil && !on
	if isFalse || trimQuotes(text) == "" {
		return nil
	}
	v.cfg.removedBootstrap = "--" + v.name + ": " + v.refusal
	return nil
}

// String returns "", because the setting is shown under its present name.
func (formerValue) String() string { return "" }

// replaceFormer adds the replacement of each former flag in given to given, so that later code need
// not know the former flags. It is an error if both a former flag and its replacement are given.
func replaceFormer(given map[string]bool) error {
	for _, f := range formerFlags() {
		if f.flag == "" || !given[f.name] {
			continue
		}
		if given[f.flag] {
			return fmt.Errorf("cannot set --%s and --%s at the same time, please use --%s only", f.name, f.flag, f.flag)
		}
		given[f.flag] = true
	}
	return nil
}

// noteFormer adds a notice for each former flag that is given.
func noteFormer(given map[string]bool, notices *Notices) {
	for _, f := range formerFlags() {
		switch by := f.replacement(); {
		case !given[f.name]:
		case by != "":
			notices.warn("the flag is of an older version of etcd; use the one that has taken its place",
				zap.String("flag", f.name), zap.String("replacement", by))
		case f.inertReason != "":
			notices.warn("the flag is of an older version of etcd and has no effect; leave it out",
				zap.String("flag", f.name), zap.String("reason", f.inertReason))
		default:
			notices.warn("the flag is of an older version of etcd and has no effect; leave it out",
				zap.String("flag", f.name))
		}
	}
}
