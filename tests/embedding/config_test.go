package embedding

import (
	"os"
	"path/filepath"
	"reflect"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	etcd "go.etcd.io/etcd/server/v3/embed"
	"go.etcd.io/etcd/server/v3/features"
	"sigs.k8s.io/yaml"

	"github.com/dolmen-io/dolmen/etcd/embed"
)

type field struct {
	Type  string
	Tag   reflect.StructTag
	Value any
}

// exportedFields describes the fields of a pointer to a Config, by name.
func exportedFields(cfg any) map[string]field {
	fields := map[string]field{}
	for f, v := range reflect.ValueOf(cfg).Elem().Fields() {
		switch {
		case !f.IsExported():
		case v.Kind() == reflect.Func: // its type refers to the Config of its own package
			fields[f.Name] = field{f.Type.String(), f.Tag, v.IsNil()}
		default:
			fields[f.Name] = field{f.Type.String(), f.Tag, v.Interface()}
		}
	}
	return fields
}

func compareConfigs(t *testing.T, theirs *etcd.Config, ours *embed.Config) {
	assert.Len(t, ours.ServerFeatureGate.KnownFeatures(), len(theirs.ServerFeatureGate.KnownFeatures()))
	for name := range features.DefaultEtcdServerFeatureGates {
		isOnInDolmen := name == features.InitialCorruptCheck || name == features.CompactHashCheck
		want := isOnInDolmen || theirs.ServerFeatureGate.Enabled(name)
		assert.Equal(t, want, ours.ServerFeatureGate.Enabled(name), name)
	}
	theirs.ServerFeatureGate, ours.ServerFeatureGate = nil, nil

	want, got := exportedFields(theirs), exportedFields(ours)
	delete(want, "ServiceRegister")
	for name := range want {
		assert.Equal(t, want[name], got[name], name)
	}
	assert.Len(t, got, len(want))
}

func TestFieldsAndDefaults(t *testing.T) {
	theirs := etcd.NewConfig()
	delete(theirs.CORS, "*") // Dolmen serves no other origin by default
	compareConfigs(t, theirs, embed.NewConfig())
}

// TestConfigFromFile gives each number and text a value of its own, so that it finds a field that
// is bound to the wrong setting.
func TestConfigFromFile(t *testing.T) {
	keys := map[string]any{}
	for f, v := range reflect.ValueOf(etcd.NewConfig()).Elem().Fields() {
		switch key := f.Tag.Get("json"); {
		case key == "":
		case v.CanInt() || v.CanUint():
			keys[key] = 2_000_000 + f.Index[0]
		case v.Kind() == reflect.Bool:
			keys[key] = !v.Bool()
		case v.Kind() == reflect.String:
			keys[key] = key
		}
	}
	require.NoError(t, yaml.Unmarshal([]byte(restrictedValues), &keys))
	text, err := yaml.Marshal(keys)
	require.NoError(t, err)
	path := filepath.Join(t.TempDir(), "etcd.yaml")
	require.NoError(t, os.WriteFile(path, text, 0o600))

	theirs, err := etcd.ConfigFromFile(path)
	require.NoError(t, err)
	ours, err := embed.ConfigFromFile(path)
	require.NoError(t, err)

	// etcd keeps functions of its log in these fields.
	theirs.ZapLoggerBuilder, theirs.ClientTLSInfo.HandshakeFailure, theirs.PeerTLSInfo.HandshakeFailure = nil, nil, nil
	compareConfigs(t, theirs, ours)
}

// restrictedValues has the keys that do not accept every value.
const restrictedValues = `
heartbeat-interval: 20
election-timeout: 300
initial-cluster: ""
initial-cluster-state: existing
listen-client-urls: http://127.0.0.1:1
listen-client-http-urls: http://127.0.0.1:2
listen-peer-urls: http://127.0.0.1:3
listen-metrics-urls: http://127.0.0.1:4
advertise-client-urls: http://127.0.0.1:5
initial-advertise-peer-urls: http://127.0.0.1:6
cors: http://127.0.0.1:7
host-whitelist: a,b
socket-options: {reuse-port: true}
auto-compaction-mode: revision
auto-compaction-retention: "7"
tls-min-version: ""
tls-max-version: TLS1.3
cipher-suites: [TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256]
client-transport-security: {cert-file: a, key-file: b, trusted-ca-file: c, client-cert-auth: true, allowed-cn: [d]}
peer-transport-security: {client-cert-file: e, client-key-file: f, auto-tls: true, allowed-hostname: [g]}
logger: zap
log-level: error
log-format: console
log-outputs: [stdout]
enable-log-rotation: false
distributed-tracing-sampling-rate: 8
v2-deprecation: write-only
feature-gates: SetMemberLocalAddr=true
`

func TestConstants(t *testing.T) {
	for _, pair := range [][2]any{
		{etcd.ClusterStateFlagNew, embed.ClusterStateFlagNew},
		{etcd.ClusterStateFlagExisting, embed.ClusterStateFlagExisting},
		{etcd.CompactorModePeriodic, embed.CompactorModePeriodic},
		{etcd.CompactorModeRevision, embed.CompactorModeRevision},
		{etcd.DefaultLogOutput, embed.DefaultLogOutput},
		{etcd.JournalLogOutput, embed.JournalLogOutput},
		{etcd.StdErrLogOutput, embed.StdErrLogOutput},
		{etcd.StdOutLogOutput, embed.StdOutLogOutput},
		{etcd.DefaultAdvertiseClientURLs, embed.DefaultAdvertiseClientURLs},
		{etcd.DefaultAuthToken, embed.DefaultAuthToken},
		{etcd.DefaultAutoCompactionMode, embed.DefaultAutoCompactionMode},
		{etcd.DefaultAutoCompactionRetention, embed.DefaultAutoCompactionRetention},
		{etcd.DefaultCompactHashCheckTime, embed.DefaultCompactHashCheckTime},
		{etcd.DefaultDiscoveryDialTimeout, embed.DefaultDiscoveryDialTimeout},
		{etcd.DefaultDiscoveryInsecureTransport, embed.DefaultDiscoveryInsecureTransport},
		{etcd.DefaultDiscoveryKeepAliveTime, embed.DefaultDiscoveryKeepAliveTime},
		{etcd.DefaultDiscoveryKeepAliveTimeOut, embed.DefaultDiscoveryKeepAliveTimeOut},
		{etcd.DefaultDiscoveryRequestTimeOut, embed.DefaultDiscoveryRequestTimeOut},
		{etcd.DefaultDistributedTracingAddress, embed.DefaultDistributedTracingAddress},
		{etcd.DefaultDistributedTracingServiceName, embed.DefaultDistributedTracingServiceName},
		{etcd.DefaultDowngradeCheckTime, embed.DefaultDowngradeCheckTime},
		{etcd.DefaultGRPCKeepAliveInterval, embed.DefaultGRPCKeepAliveInterval},
		{etcd.DefaultGRPCKeepAliveMinTime, embed.DefaultGRPCKeepAliveMinTime},
		{etcd.DefaultGRPCKeepAliveTimeout, embed.DefaultGRPCKeepAliveTimeout},
		{etcd.DefaultInitialAdvertisePeerURLs, embed.DefaultInitialAdvertisePeerURLs},
		{etcd.DefaultListenClientURLs, embed.DefaultListenClientURLs},
		{etcd.DefaultListenPeerURLs, embed.DefaultListenPeerURLs},
		{etcd.DefaultLoggingFormat, embed.DefaultLoggingFormat},
		{etcd.DefaultLogRotationConfig, embed.DefaultLogRotationConfig},
		{etcd.DefaultMaxConcurrentStreams, embed.DefaultMaxConcurrentStreams},
		{etcd.DefaultMaxRequestBytes, embed.DefaultMaxRequestBytes},
		{etcd.DefaultMaxSnapshots, embed.DefaultMaxSnapshots},
		{etcd.DefaultMaxTxnOps, embed.DefaultMaxTxnOps},
		{etcd.DefaultMaxWALs, embed.DefaultMaxWALs},
		{etcd.DefaultName, embed.DefaultName},
		{etcd.DefaultSelfSignedCertValidity, embed.DefaultSelfSignedCertValidity},
		{etcd.DefaultStrictReconfigCheck, embed.DefaultStrictReconfigCheck},
		{etcd.DefaultTLSMinVersion, embed.DefaultTLSMinVersion},
		{etcd.DefaultWarningApplyDuration, embed.DefaultWarningApplyDuration},
		{etcd.DefaultWarningUnaryRequestDuration, embed.DefaultWarningUnaryRequestDuration},
		{etcd.ErrConflictBootstrapFlags.Error(), embed.ErrConflictBootstrapFlags.Error()},
		{etcd.ErrLogRotationInvalidLogOutput.Error(), embed.ErrLogRotationInvalidLogOutput.Error()},
		{etcd.ErrUnsetAdvertiseClientURLsFlag.Error(), embed.ErrUnsetAdvertiseClientURLsFlag.Error()},
	} {
		assert.Equal(t, pair[0], pair[1])
	}
}
