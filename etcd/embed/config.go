package embed

import (
	"cmp"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"reflect"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.etcd.io/etcd/pkg/v3/featuregate"
	etcdconfig "go.etcd.io/etcd/server/v3/config" //nolint:depguard // only the type of a field
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3discovery"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"sigs.k8s.io/yaml"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/telemetry"
)

// Config configures a member. Begin with NewConfig or ConfigFromFile. The tag of a field names the
// flag under which docs/configuration.md describes it.
//
//nolint:staticcheck // the names are etcd's
type Config struct {
	// The member and its files. Dir is required.
	Name                   string `json:"name"`
	Dir                    string `json:"data-dir"`
	WalDir                 string `json:"wal-dir"`
	MaxWalFiles            uint   `json:"max-wals"`
	SnapshotCount          uint64 `json:"snapshot-count"`
	SnapshotCatchUpEntries uint64 `json:"snapshot-catchup-entries"`
	UnsafeNoFsync          bool   `json:"unsafe-no-fsync"`

	// Addresses. An empty list opens no listener. The system replaces port 0, also in the
	// advertised URLs.
	ListenClientUrls     []url.URL
	ListenClientHttpUrls []url.URL
	ListenPeerUrls       []url.URL
	ListenMetricsUrls    []url.URL
	AdvertiseClientUrls  []url.URL
	AdvertisePeerUrls    []url.URL
	SocketOpts           transport.SocketOpts `json:"socket-options"`

	// The cluster.
	InitialCluster        string                      `json:"initial-cluster"`
	InitialClusterToken   string                      `json:"initial-cluster-token"`
	ClusterState          string                      `json:"initial-cluster-state"`
	DNSCluster            string                      `json:"discovery-srv"`
	DNSClusterServiceName string                      `json:"discovery-srv-name"`
	DiscoveryCfg          v3discovery.DiscoveryConfig `json:"discovery-config"`
	ForceNewCluster       bool                        `json:"force-new-cluster"`
	StrictReconfigCheck   bool                        `json:"strict-reconfig-check"`
	MaxLearners           int                         `json:"max-learners"`
	TickMs                uint                        `json:"heartbeat-interval"`
	ElectionMs            uint                        `json:"election-timeout"`
	PreVote               bool                        `json:"pre-vote"`

	// Background jobs.
	AutoCompactionMode      string        `json:"auto-compaction-mode"`
	AutoCompactionRetention string        `json:"auto-compaction-retention"`
	CompactionBatchLimit    int           `json:"compaction-batch-limit"`
	CompactionSleepInterval time.Duration `json:"compaction-sleep-interval"`
	CompactHashCheckTime    time.Duration `json:"compact-hash-check-time"`
	CorruptCheckTime        time.Duration `json:"corrupt-check-time"`
	DowngradeCheckTime      time.Duration `json:"downgrade-check-time"`

	// Requests and connections of clients.
	QuotaBackendBytes           int64         `json:"quota-backend-bytes"`
	MaxRequestBytes             uint          `json:"max-request-bytes"`
	MaxTxnOps                   uint          `json:"max-txn-ops"`
	MaxConcurrentStreams        uint32        `json:"max-concurrent-streams"`
	GRPCKeepAliveInterval       time.Duration `json:"grpc-keepalive-interval"`
	GRPCKeepAliveMinTime        time.Duration `json:"grpc-keepalive-min-time"`
	GRPCKeepAliveTimeout        time.Duration `json:"grpc-keepalive-timeout"`
	WatchProgressNotifyInterval time.Duration `json:"watch-progress-notify-interval"`

	// HTTP on the client URLs. The keys of UserHandlers are patterns of http.ServeMux, and take
	// precedence over the member's paths. The member does not authenticate their requests.
	EnableGRPCGateway bool `json:"enable-grpc-gateway"`
	CORS              map[string]struct{}
	HostWhitelist     map[string]struct{}
	UserHandlers      map[string]http.Handler `json:"-"`

	// TLS. ServerName, InsecureSkipVerify and EmptyCN of a TLSInfo concern outgoing connections, so
	// the member reads them only in PeerTLSInfo. As in etcd, it has its own values for MinVersion,
	// MaxVersion, LocalAddr and HandshakeFailure. TLS errors go to the member's log.
	ClientTLSInfo          transport.TLSInfo
	PeerTLSInfo            transport.TLSInfo
	ClientAutoTLS          bool
	PeerAutoTLS            bool
	SelfSignedCertValidity uint     `json:"self-signed-cert-validity"`
	CipherSuites           []string `json:"cipher-suites"`
	TlsMinVersion          string   `json:"tls-min-version"`
	TlsMaxVersion          string   `json:"tls-max-version"`

	// Users.
	AuthToken    string `json:"auth-token"`
	AuthTokenTTL uint   `json:"auth-token-ttl"`
	BcryptCost   uint   `json:"bcrypt-cost"`

	// The log. A ZapLoggerBuilder replaces the level, the format, the outputs and the rotation.
	ZapLoggerBuilder            func(*Config) error
	Logger                      string        `json:"logger"`
	LogLevel                    string        `json:"log-level"`
	LogFormat                   string        `json:"log-format"`
	LogOutputs                  []string      `json:"log-outputs"`
	EnableLogRotation           bool          `json:"enable-log-rotation"`
	LogRotationConfigJSON       string        `json:"log-rotation-config-json"`
	WarningApplyDuration        time.Duration `json:"warning-apply-duration"`
	WarningUnaryRequestDuration time.Duration `json:"warning-unary-request-duration"`

	// Metrics, profiles and traces.
	Metrics                                  string `json:"metrics"`
	EnablePprof                              bool   `json:"enable-pprof"`
	EnableDistributedTracing                 bool   `json:"enable-distributed-tracing"`
	DistributedTracingAddress                string `json:"distributed-tracing-address"`
	DistributedTracingServiceName            string `json:"distributed-tracing-service-name"`
	DistributedTracingServiceInstanceID      string `json:"distributed-tracing-instance-id"`
	DistributedTracingSamplingRatePerMillion int    `json:"distributed-tracing-sampling-rate"`

	// ServerFeatureGate has etcd's gates. The two corruption checks are on by default.
	ServerFeatureGate featuregate.FeatureGate

	// ConfigFromFile reports the file's keys and its metrics URLs here. StartEtcd reads neither.
	FlagsExplicitlySet    map[string]bool
	ListenMetricsUrlsJSON string `json:"listen-metrics-urls"`

	// These options have no effect on an embedded member of Dolmen.
	BackendBatchInterval              time.Duration                `json:"backend-batch-interval"`
	BackendBatchLimit                 int                          `json:"backend-batch-limit"`
	BackendFreelistType               string                       `json:"backend-bbolt-freelist-type"`
	BootstrapDefragThresholdMegabytes uint                         `json:"bootstrap-defrag-threshold-megabytes"`
	InitialElectionTickAdvance        bool                         `json:"initial-election-tick-advance"`
	MaxSnapFiles                      uint                         `json:"max-snapshots"`
	MemoryMlock                       bool                         `json:"memory-mlock"`
	V2Deprecation                     etcdconfig.V2DeprecationEnum `json:"v2-deprecation"`

	// GRPCAdditionalServerOptions must be empty, because Dolmen has its own gRPC server.
	GRPCAdditionalServerOptions []grpc.ServerOption `json:"grpc-additional-server-options"`

	// file has all settings of the file of ConfigFromFile, also those without a field above. It is
	// nil without a file, and never changes.
	file        *config.Config
	fileNotices config.Notices

	// logSettings has the settings from which logger was made, or nil if the program has made it.
	logger      *zap.Logger
	logSettings *config.Log
	// droppedLogLines is nil if the program has made the logger.
	droppedLogLines func() uint64
}

// NewConfig returns a configuration with etcd's defaults.
func NewConfig() *Config { return newConfig(config.Default()) }

func newConfig(s *config.Config) *Config {
	c := &Config{
		ServerFeatureGate:     newFeatureGate(&s.FeatureGates),
		FlagsExplicitlySet:    map[string]bool{},
		ListenMetricsUrlsJSON: types.URLs(s.ListenMetricsURLs).String(),
		V2Deprecation:         etcdconfig.V2DeprDefault,
	}
	for _, b := range c.bindFields(s) {
		b.toField()
	}
	if c.LogFormat == config.FormatAuto {
		c.LogFormat = DefaultLoggingFormat
	}
	return c
}

// ConfigFromFile reads and validates a configuration file. The file may also have Dolmen's own
// settings, such as backup-to. They stay in effect if the caller changes or copies the result.
func ConfigFromFile(path string) (*Config, error) {
	file, err := config.ReadFile(path)
	if err != nil {
		return nil, err
	}
	s, notices, err := config.FromFile(file, engines.DescribeAll())
	if err != nil {
		return nil, err
	}
	c := newConfig(s)
	c.file, c.fileNotices = s, notices

	var keys map[string]any
	if err := yaml.Unmarshal([]byte(file.Text), &keys); err != nil {
		return nil, fmt.Errorf("configuration file %s: %w", path, err)
	}
	for key := range keys {
		c.FlagsExplicitlySet[key] = true
	}
	peerKeys, _ := keys["peer-transport-security"].(map[string]any)
	for key := range peerKeys {
		c.FlagsExplicitlySet["peer-"+key] = true
	}

	if err := c.Validate(); err != nil {
		return nil, err
	}
	return c, nil
}

// Validate returns an error for the first invalid setting. It also creates the logger.
func (c *Config) Validate() error {
	_, _, err := c.prepare()
	return err
}

// prepare is Validate, and also returns the member's settings and the remarks about them.
func (c *Config) prepare() (*config.Config, config.Notices, error) {
	s, err := c.settings()
	if err != nil {
		return nil, nil, err
	}
	notices, err := s.CheckFields()
	if err != nil {
		return nil, nil, err
	}
	err = c.openLog(s.Log)
	s.DroppedLogLines = c.droppedLogLines
	return s, notices, err
}

// InitialClusterFromName returns the InitialCluster of a single member with this name, at
// AdvertisePeerUrls.
func (c *Config) InitialClusterFromName(name string) string {
	return (&config.Config{Name: name, AdvertisePeerURLs: c.AdvertisePeerUrls}).InitialClusterFromName()
}

// IsNewCluster reports whether a member without data founds a cluster.
func (c *Config) IsNewCluster() bool { return c.ClusterState == ClusterStateFlagNew }

// ElectionTicks returns the election timeout as a number of heartbeats.
func (c *Config) ElectionTicks() int { return int(c.ElectionMs / c.TickMs) }

// NewZapLoggerBuilder returns a Config.ZapLoggerBuilder with which the member logs to lg.
func NewZapLoggerBuilder(lg *zap.Logger) func(*Config) error {
	return func(c *Config) error {
		c.logger, c.logSettings, c.droppedLogLines = cmp.Or(lg, zap.NewNop()), nil, nil
		return nil
	}
}

// GetLogger returns the logger that Validate or StartEtcd has created, and nil before.
func (c *Config) GetLogger() *zap.Logger { return c.logger }

// openLog sets c.logger. The program may use it after the member has stopped, so only the garbage
// collector closes its files.
func (c *Config) openLog(settings config.Log) error {
	if c.ZapLoggerBuilder != nil {
		err := c.ZapLoggerBuilder(c)
		if err == nil && c.logger == nil {
			return errors.New("embed: Config.ZapLoggerBuilder has set no logger; use NewZapLoggerBuilder")
		}
		return err
	}
	if reflect.DeepEqual(c.logSettings, &settings) {
		return nil // two loggers must not rotate one file
	}

	options, err := settings.Options(os.Stdout, os.Stderr)
	if err != nil {
		return err
	}
	lg, err := telemetry.NewLogger(options)
	if err != nil {
		return err
	}
	c.logger, c.logSettings, c.droppedLogLines = lg.Logger, &settings, lg.Dropped
	return nil
}
