package config

import (
	"errors"
	"fmt"
	"math"
	"net"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"

	"github.com/dolmen-io/dolmen/internal/audit"
	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/telemetry"
)

const (
	fallbackExit  = "exit"
	fallbackProxy = "proxy"

	// maxElectionTimeout is that of etcd. With a longer timeout, a cluster that has lost its leader
	// would be unavailable for too long.
	maxElectionTimeout = 50 * time.Second
	// minReplaceAfter is longer than a restart, and than it usually takes to mount a disk.
	minReplaceAfter = time.Minute
	// minWatchQueue has room for some events of the usual size.
	minWatchQueue = 64 << 10
	// minSnapshotChunk avoids messages that cost more than their content. maxSnapshotChunk is below
	// 4 MiB, which is the largest message that many clients accept.
	minSnapshotChunk = 1 << 10
	maxSnapshotChunk = 2 << 20
	// minLeaseCheck is short enough, because times to live of leases are whole seconds. A shorter
	// interval would only cost CPU time.
	minLeaseCheck = 10 * time.Millisecond
	maxLeaseCheck = 10 * time.Second
	// maxSamplingRate samples every span, because the rate is per million.
	maxSamplingRate = 1000000
)

// Validate returns an error, with etcd's text, for the first setting that is invalid or contradicts
// another one.
func (c *Config) Validate() error { return c.validate(true) }

// validate returns an error for the first setting that is invalid or contradicts another one.
// fromFlags is false if the settings come from a configuration file. The only difference is that
// discovery-fallback=proxy is accepted in a file, but refused as a flag.
func (c *Config) validate(fromFlags bool) error {
	if fromFlags && c.Discovery.Fallback == fallbackProxy {
		return fmt.Errorf("v2 proxy is deprecated, and --discovery-fallback can't be configured as %q", fallbackProxy)
	}
	for _, check := range []func() error{
		c.checkRemovedBootstrap, c.checkClusterKey,
		c.checkSeparators, c.Log.validate, c.checkListen, c.checkAdvertise, c.checkJoin, c.checkBootstrap,
		c.checkTiming, c.checkCompaction, c.checkGates, c.checkTLS, c.checkInitialMembers, c.checkEngine,
		c.checkBounds, c.checkAudit, c.checkBackup, c.checkPod, c.checkNewPeerURLs, c.Standby.validate,
		c.checkRemovedSettings,
	} {
		if err := check(); err != nil {
			return err
		}
	}
	return nil
}

func (c *Config) checkInitialMembers() error {
	if _, err := c.InitialMembers(); err != nil {
		return fmt.Errorf("error setting up initial cluster: %w", err)
	}
	return nil
}

// validate returns an error if the log's settings are invalid or contradict each other.
func (l *Log) validate() error {
	switch l.Logger {
	case "zap":
	case "capnslog":
		return errors.New("--logger=capnslog is removed in v3.5")
	default:
		return fmt.Errorf("unknown logger option %q", l.Logger)
	}
	if _, err := zapcore.ParseLevel(l.Level); err != nil {
		return fmt.Errorf("--log-level: %w, supported values debug, info, warn, error, panic, fatal", err)
	}
	switch l.Format {
	case FormatJSON, FormatConsole, FormatAuto, "":
	default:
		return fmt.Errorf("unknown log format: %s, supported values json, console", l.Format)
	}

	if len(l.Outputs) > 1 && slices.Contains(l.Outputs, logDefault) {
		return fmt.Errorf("multi logoutput for %q is not supported yet", logDefault)
	}
	if len(l.Outputs) > 1 && slices.Contains(l.Outputs, logJournal) {
		return fmt.Errorf("running with systemd/journal but other '--log-outputs' values (%q) are configured with "+
			"'default'; override 'default' value with something else", l.Outputs)
	}

	if !l.Rotate {
		return nil
	}

	// Rotation needs exactly one output that is a file.
	if l.CountFiles() != 1 {
		return ErrRotationOutput
	}
	_, err := telemetry.ParseRotation(l.RotationJSON)
	return err
}

// checkEngine returns an error if the program does not contain the storage engine. If the
// configuration was made without Parse or FromFile, the engines are unknown here, and the name is
// checked when the engine is opened.
func (c *Config) checkEngine() error {
	if c.engines == nil {
		return nil
	}
	return c.engines.CheckAvailable(c.StorageEngine)
}

// checkListen returns an error if a listen URL is invalid, or if --listen-client-urls and
// --listen-client-http-urls have an address in common. If both are given, the first flag is only
// for gRPC and the second only for HTTP, so each needs its own listeners.
func (c *Config) checkListen() error {
	for _, list := range [][]url.URL{
		c.ListenPeerURLs, c.ListenClientURLs, c.ListenClientHTTPURLs, c.ListenMetricsURLs,
	} {
		if err := checkBind(list); err != nil {
			return err
		}
	}
	for _, a := range c.ListenClientURLs {
		for _, b := range c.ListenClientHTTPURLs {
			if BindAddress(a) == BindAddress(b) {
				return fmt.Errorf(
					"cannot bind both --listen-client-urls and --listen-client-http-urls on the same url %s",
					b.String())
			}
		}
	}
	return nil
}

// checkBind returns an error if a listen URL has a host name instead of an IP address, because a
// name could belong to another machine. localhost is accepted.
func checkBind(list []url.URL) error {
	return checkEachHost(list, func(u url.URL, host string) error {
		if host != "localhost" && net.ParseIP(host) == nil {
			return fmt.Errorf("expected IP in URL for binding (%s)", u.String())
		}
		return nil
	})
}

// checkEachHost calls check with the host of each URL, except socket files. It returns the first
// error, or an error for a URL without a port.
func checkEachHost(list []url.URL, check func(u url.URL, host string) error) error {
	for _, u := range list {
		if isSocket(u) {
			continue
		}
		host, _, err := net.SplitHostPort(u.Host)
		if err == nil {
			err = check(u, host)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func isSocket(u url.URL) bool { return u.Scheme == "unix" || u.Scheme == "unixs" }

// checkAdvertise returns an error if an advertised URL lacks its host or port.
func (c *Config) checkAdvertise() error {
	if err := checkHosts(c.AdvertisePeerURLs); err != nil {
		return fmt.Errorf(`--initial-advertise-peer-urls %q must be "host:port" (%w)`,
			joinURLs(c.AdvertisePeerURLs), err)
	}
	if err := checkHosts(c.AdvertiseClientURLs); err != nil {
		return fmt.Errorf(`--advertise-client-urls %q must be in the format "host:port", "unix:/path/to/socket" `+
			`or "unixs:/path/to/socket" (%w)`, joinURLs(c.AdvertiseClientURLs), err)
	}
	return nil
}

// checkHosts returns an error if a URL lacks its host or port.
func checkHosts(list []url.URL) error {
	return checkEachHost(list, func(u url.URL, host string) error {
		if host == "" {
			return fmt.Errorf("unexpected empty host (%s)", u.String())
		}
		return nil
	})
}

// checkBootstrap checks the settings by which a new member finds its cluster. At most one of
// --initial-cluster, DNS and a discovery service may be used.
func (c *Config) checkBootstrap() error {
	if c.InitialClusterState != ClusterNew && c.InitialClusterState != ClusterExisting {
		return fmt.Errorf("unexpected clusterState %q", c.InitialClusterState)
	}

	ways := 0
	for _, used := range []bool{c.InitialCluster != "", c.Discovery.SRVDomain != "", len(c.Discovery.Endpoints) > 0} {
		if used {
			ways++
		}
	}
	if ways > 1 {
		return ErrConflictBootstrap
	}

	hasToken, hasEndpoints := c.Discovery.Token != "", len(c.Discovery.Endpoints) > 0
	if hasToken != hasEndpoints {
		return errors.New("both --discovery-token and --discovery-endpoints must be set")
	}
	for _, endpoint := range c.Discovery.Endpoints {
		if strings.TrimSpace(endpoint) == "" {
			return errors.New("--discovery-endpoints must not contain empty endpoints")
		}
	}
	if hasEndpoints && c.Discovery.RequestTimeout <= 0 {
		return fmt.Errorf("--discovery-request-timeout must be >0 (set to %v)", c.Discovery.RequestTimeout)
	}
	return nil
}

// checkTiming checks the heartbeat interval, the election timeout and --replace-after. It also
// checks that client URLs are advertised. etcd makes that check at this point, and Dolmen must
// report the same error as etcd if several settings are invalid.
func (c *Config) checkTiming() error {
	beat, election := c.HeartbeatInterval.Milliseconds(), c.ElectionTimeout.Milliseconds()
	switch {
	case beat <= 0:
		return fmt.Errorf("--heartbeat-interval must be >0 (set to %dms)", beat)
	case election <= 0:
		return fmt.Errorf("--election-timeout must be >0 (set to %dms)", election)
	case beat > election/5:
		return fmt.Errorf("--election-timeout[%vms] should be at least as 5 times as --heartbeat-interval[%vms]",
			election, beat)
	case c.ElectionTimeout > maxElectionTimeout:
		return fmt.Errorf("--election-timeout[%vms] is too long, and should be set less than %vms", election,
			maxElectionTimeout.Milliseconds())
	case c.ReplaceAfter != 0 && c.ReplaceAfter < minReplaceAfter:
		return fmt.Errorf("--replace-after must be at least %v, or 0 (set to %v)", minReplaceAfter, c.ReplaceAfter)
	case len(c.ListenClientURLs) > 0 && c.AdvertiseClientURLs == nil: // a program may set an empty list
		return ErrAdvertiseClientURLs
	}
	return nil
}

// checkCompaction checks the settings of automatic compaction. It also checks the intervals at
// which members compare the hashes of compactions and remove expired auth tokens.
func (c *Config) checkCompaction() error {
	switch c.AutoCompactionMode {
	case CompactionPeriodic, CompactionRevision, CompactionSize:
	case "":
		return errors.New("undefined auto-compaction-mode")
	default:
		return fmt.Errorf("unknown auto-compaction-mode %q", c.AutoCompactionMode)
	}

	retention, err := c.CompactionRetention()
	if err == nil && retention < 0 {
		// etcd accepts a negative retention, and then compacts all the time.
		err = fmt.Errorf("%q is less than nothing", c.AutoCompactionRetention)
	}
	if err != nil {
		return fmt.Errorf("error parsing CompactionRetention: %w", err)
	}

	if c.CompactHashCheckTime <= 0 {
		return fmt.Errorf("--compact-hash-check-time must be >0 (set to %v)", c.CompactHashCheckTime)
	}
	if c.Auth.TokenCleanupInterval <= 0 {
		return fmt.Errorf("--auth-token-cleanup-interval must be >0 (set to %v)", c.Auth.TokenCleanupInterval)
	}
	return nil
}

// minResponse is the minimum of --max-response-bytes. It has room for a key-value of the largest
// size that etcd recommends.
const minResponse = 2 << 20

// checkBounds returns an error for a limit with which a member could not work.
func (c *Config) checkBounds() error {
	// For --memory-budget and --max-response-bytes, 0 is valid and selects the default.
	switch {
	case c.MemoryBudget != 0 && c.MemoryBudget < machine.MinBudget:
		return fmt.Errorf("--memory-budget=%s is too small to run in; the least is %s, and 0 leaves it to the machine",
			formatBytes(c.MemoryBudget), formatBytes(machine.MinBudget))
	case c.MaxQueuedRequests == 0:
		return errors.New("--max-queued-requests must be >0: every write would be refused")
	case c.WatchQueueBytes < minWatchQueue:
		return fmt.Errorf("--watch-queue-size=%s is too small; the least is %s", formatBytes(c.WatchQueueBytes),
			formatBytes(minWatchQueue))
	case c.SnapshotChunkBytes < minSnapshotChunk || c.SnapshotChunkBytes > maxSnapshotChunk:
		return fmt.Errorf("--snapshot-chunk-size=%s must be between %s and %s",
			formatBytes(c.SnapshotChunkBytes), formatBytes(minSnapshotChunk), formatBytes(maxSnapshotChunk))
	case c.LeaseCheckInterval < minLeaseCheck || c.LeaseCheckInterval > maxLeaseCheck:
		return fmt.Errorf("--lease-check-interval=%v must be between %v and %v", c.LeaseCheckInterval, minLeaseCheck,
			maxLeaseCheck)
	case c.ShutdownTimeout <= 0:
		return fmt.Errorf("--shutdown-timeout must be >0 (set to %v)", c.ShutdownTimeout)
	case c.MaxResponseBytes != 0 && c.MaxResponseBytes < minResponse:
		return fmt.Errorf("--max-response-bytes=%s is too small; the least is %s", formatBytes(c.MaxResponseBytes),
			formatBytes(minResponse))
	}
	return nil
}

// maxRetentionHours is the largest number of hours in a time.Duration.
const maxRetentionHours = int(math.MaxInt64 / time.Hour)

// CompactionRetention returns the parsed --auto-compaction-retention. In periodic mode the result
// is a duration. In revision mode it is the number of revisions to keep, converted to the type
// time.Duration as in etcd. 0 means no automatic compaction.
func (c *Config) CompactionRetention() (time.Duration, error) {
	text := trimQuotes(c.AutoCompactionRetention)

	// A number without a unit counts revisions or hours, depending on the mode.
	if n, err := strconv.Atoi(text); err == nil && n >= 0 {
		if c.AutoCompactionMode == CompactionRevision {
			return time.Duration(n), nil
		}
		if n > maxRetentionHours {
			return 0, fmt.Errorf("%q: the most is %d hours; 0 keeps all history", text, maxRetentionHours)
		}
		return time.Duration(n) * time.Hour, nil
	}

	// Any other text must be a duration with a unit. The mode is not checked here: in revision
	// mode, the nanoseconds of the duration count as revisions. A negative duration is returned
	// too, and checkCompaction refuses it.
	d, err := parseLooseDuration(text)
	if err != nil {
		return 0, fmt.Errorf("%q: give a duration such as 30m, a number of hours, "+
			"or with --auto-compaction-mode=revision one of revisions", text)
	}
	return d, nil
}

// MinLeaseTTL returns the smallest time to live of a lease, in seconds. It is one and a half
// election timeouts, so that a lease survives a change of leader.
func (c *Config) MinLeaseTTL() int64 { return int64(math.Ceil(1.5 * c.ElectionTimeout.Seconds())) }

// checkGates checks the feature gates and the settings of tracing.
func (c *Config) checkGates() error {
	if c.Tracing.Enabled && c.Tracing.SamplingRate < 0 {
		return errors.New("distributed tracing configurition is not valid: (tracing sampling rate must be positive)")
	}
	if c.Tracing.Enabled && c.Tracing.SamplingRate > maxSamplingRate {
		return fmt.Errorf(
			"distributed tracing configurition is not valid: (tracing sampling rate must be less than %d)",
			maxSamplingRate)
	}
	if c.FeatureGates.Enabled(GateLeaseCheckpointPersist) && !c.FeatureGates.Enabled(GateLeaseCheckpoint) {
		return errors.New("enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint")
	}
	return nil
}

// addWarnings adds a notice for each setting that is valid but not advisable.
func (c *Config) addWarnings(notices *Notices) {
	c.addTLSWarnings(notices)
	c.noteInertGates(notices)
	c.noteSemicolons(notices)
	if len(c.ListenClientHTTPURLs) == 0 {
		notices.warn("Running http and grpc server on single port. This is not recommended for production.")
	}
	if c.FeatureGates.Enabled(GateLeaseCheckpoint) && !c.FeatureGates.Enabled(GateLeaseCheckpointPersist) {
		notices.warn(
			"Detected that checkpointing is enabled without persistence. Consider enabling feature gate LeaseCheckpointPersist")
	}

	// With --join, the host name takes the place of the default name (see completeJoin).
	if c.Name == defaultName && len(c.Join) == 0 {
		notices.warn("it isn't recommended to use default name, please set a value for --name. "+
			"Note that etcd might run into issue when multiple members have the same default name",
			zap.String("name", c.Name))
	}
}

// checkAudit checks the settings of the audit log.
func (c *Config) checkAudit() error {
	a := &c.Audit
	rules, err := audit.ParseRules(a.Level, a.Rules)
	if err != nil {
		return fmt.Errorf("--audit-level, --audit-rules: %w", err)
	}
	if err := a.checkKeep(); err != nil {
		return err
	}
	if rules.Off() || a.Path == AuditStdout {
		return nil // no file is written, so its settings do not matter
	}
	if a.Path == "" {
		return fmt.Errorf("--audit-log must be a file or %s", AuditStdout)
	}
	if a.MaxSize == 0 {
		return errors.New("--audit-max-size=0 is too small; the least is 1")
	}
	return nil
}

// checkKeep returns an error if other settings keep --audit-keep from being met.
func (a *Audit) checkKeep() error {
	days := a.Keep.Hours() / 24
	switch {
	case a.Keep == 0:
		return nil
	case a.Keep < time.Hour: // a number without a unit is in seconds here, but in days in --audit-max-age
		return fmt.Errorf("--audit-keep=%v is too short; give at least 1h, with a unit as in 90d", a.Keep)
	case a.Path == AuditStdout:
		return errors.New("--audit-keep needs a file as --audit-log, because the member cannot keep its standard output")
	case a.MaxAge > 0 && float64(a.MaxAge) < days:
		return fmt.Errorf("--audit-max-age=%d removes lines that --audit-keep wants to keep; raise it to %.0f, or remove it",
			a.MaxAge, math.Ceil(days))
	}
	return nil
}

// minBacklog has room for some seconds of writes, in files of 8 MiB.
const minBacklog = 64 << 20

// minFullEvery and minVerifyEvery leave time between two full snapshots and between two test
// restores, because each of them reads all data. A test restore restores the archive, and
// compares the result with the members' data.
const (
	minFullEvery   = time.Minute
	minVerifyEvery = time.Minute
)

// checkBackup checks the settings of the continuous backup.
func (c *Config) checkBackup() error {
	b := &c.Backup
	switch {
	case c.NoBackup && b.To != "":
		return errors.New("--no-backup contradicts --backup-to; remove one of them")
	case b.FullEvery < minFullEvery:
		return fmt.Errorf("--backup-full-every=%v is too short; the least is %v", b.FullEvery, minFullEvery)
	case b.Keep < 0:
		return errors.New("--backup-keep must be >=0; 0 keeps all")
	case b.VerifyEvery != 0 && b.VerifyEvery < minVerifyEvery:
		return fmt.Errorf("--backup-verify-every=%v is too short; the least is %v, and 0 is for no test restores",
			b.VerifyEvery, minVerifyEvery)
	case b.Backlog < minBacklog:
		return fmt.Errorf("--backup-backlog=%s is too small; the least is %s", formatBytes(b.Backlog),
			formatBytes(minBacklog))
	}
	return nil
}
