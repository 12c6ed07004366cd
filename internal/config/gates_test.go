package config

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap/zapcore"

	"github.com/dolmen-io/dolmen/internal/engine/engines"
)

// The flags of etcd 3.5.36 and 3.6.17, from their sources.
const (
	flagsOf35And36 = `
		advertise-client-urls auth-token auth-token-ttl auto-compaction-mode auto-compaction-retention auto-tls
		backend-batch-interval backend-batch-limit backend-bbolt-freelist-type bcrypt-cost cert-file cipher-suites
		client-cert-allowed-hostname client-cert-auth client-cert-file client-crl-file client-key-file
		cluster-active-size cluster-remove-delay cluster-sync-interval config config-file cors data-dir discovery
		discovery-fallback discovery-proxy discovery-srv discovery-srv-name election-timeout enable-grpc-gateway
		enable-log-rotation enable-pprof experimental-bootstrap-defrag-threshold-megabytes
		experimental-compact-hash-check-enabled experimental-compact-hash-check-time
		experimental-compaction-batch-limit experimental-compaction-sleep-interval experimental-corrupt-check-time
		experimental-distributed-tracing-address experimental-distributed-tracing-instance-id
		experimental-distributed-tracing-sampling-rate experimental-distributed-tracing-service-name
		experimental-downgrade-check-time experimental-enable-distributed-tracing
		experimental-enable-lease-checkpoint experimental-enable-lease-checkpoint-persist
		experimental-initial-corrupt-check experimental-memory-mlock experimental-peer-skip-client-san-verification
		experimental-snapshot-catchup-entries experimental-stop-grpc-service-on-defrag
		experimental-txn-mode-write-with-shared-buffer experimental-warning-apply-duration
		experimental-watch-progress-notify-interval force force-new-cluster grpc-keepalive-interval
		grpc-keepalive-min-time grpc-keepalive-timeout heartbeat-interval host-whitelist initial-advertise-peer-urls
		initial-cluster initial-cluster-state initial-cluster-token initial-election-tick-advance key-file
		listen-client-http-urls listen-client-urls listen-metrics-urls listen-peer-urls log-level log-outputs
		log-rotation-config-json logger max-concurrent-streams max-request-bytes max-result-buffer
		max-retry-attempts max-snapshots max-txn-ops max-wals metrics name peer-auto-tls peer-cert-allowed-cn
		peer-cert-allowed-hostname peer-cert-file peer-client-cert-auth peer-client-cert-file peer-client-key-file
		peer-crl-file peer-election-timeout peer-heartbeat-interval peer-key-file peer-trusted-ca-file pre-vote
		quota-backend-bytes raft-read-timeout raft-write-timeout retry-interval self-signed-cert-validity snapshot
		snapshot-count socket-reuse-address socket-reuse-port strict-reconfig-check test.coverprofile test.outputdir
		tls-max-version tls-min-version trusted-ca-file unsafe-no-fsync v v2-deprecation version vv wal-dir`
	flagsOf35 = `
		enable-v2 experimental-enable-v2v3 proxy proxy-dial-timeout proxy-failure-wait proxy-read-timeout
		proxy-refresh-interval proxy-write-timeout`
	flagsOf36 = `
		bootstrap-defrag-threshold-megabytes compact-hash-check-time compaction-batch-limit
		compaction-sleep-interval corrupt-check-time discovery-cacert discovery-cert discovery-dial-timeout
		discovery-endpoints discovery-insecure-skip-tls-verify discovery-insecure-transport discovery-keepalive-time
		discovery-keepalive-timeout discovery-key discovery-password discovery-request-timeout discovery-token
		discovery-user distributed-tracing-address distributed-tracing-instance-id distributed-tracing-sampling-rate
		distributed-tracing-service-name downgrade-check-time enable-distributed-tracing
		experimental-warning-unary-request-duration feature-gates log-format max-learners memory-mlock
		peer-skip-client-san-verification snapshot-catchup-entries warning-apply-duration
		warning-unary-request-duration watch-progress-notify-interval`
)

// TestFlagsOfOlderVersions: each flag of etcd 3.5 and 3.6 is accepted, with its default.
func TestFlagsOfOlderVersions(t *testing.T) {
	options := newOptionTable(defaultWith(engines.DescribeAll()))
	values := map[string]string{"v2-deprecation": "not-yet"}
	for _, f := range formerFlags() {
		values[f.name] = f.off
		if f.flag != "" {
			values[f.name] = options.find(f.flag).DefValue
		} else if f.gate != "" {
			values[f.name] = "false"
		}
	}
	for version, names := range map[string]string{
		"3.5": flagsOf35And36 + flagsOf35,
		"3.6": flagsOf35And36 + flagsOf36,
	} {
		known := strings.Fields(names)
		require.Greater(t, len(known), 100)
		for _, name := range known {
			value, given := values[name]
			if o := options.find(name); !given && o != nil {
				value = o.DefValue
			}
			_, _, err := Parse([]string{"--" + name + "=" + value}, nil, engines.DescribeAll())
			// Other errors are about flags that need a second one.
			require.False(t, errors.As(err, new(*UsageError)), "etcd %s: --%s=%s: %v", version, name, value, err)
		}
	}
}

// TestFormerFlags: a flag that etcd 3.7 has removed does what its replacement does, as a flag, a
// variable and a key of the file, and a warning names that.
func TestFormerFlags(t *testing.T) {
	values := map[string]string{
		"bootstrap-defrag-threshold-megabytes": "7",
		"compaction-batch-limit":               "7",
		"distributed-tracing-address":          "collector:4317",
		"distributed-tracing-instance-id":      "a",
		"distributed-tracing-sampling-rate":    "7",
		"distributed-tracing-service-name":     "a",
		"enable-distributed-tracing":           "true",
		"memory-mlock":                         "true",
		"peer-skip-client-san-verification":    "true",
		"snapshot-catchup-entries":             "7",
	}
	for _, f := range formerFlags() {
		now, value := f.replacement()+"=", "7m"
		switch {
		case f.refusal != "":
			for _, asked := range []string{"on", "true", "http://127.0.0.1"} {
				_, _, err := Parse([]string{"--" + f.name + "=" + asked}, nil, engines.DescribeAll())
				require.ErrorContains(t, err, f.refusal)
			}
			continue
		case f.replacement() == "":
			now, value = "--name=default", "7"
		case f.gate != "":
			gates := Default().FeatureGates
			value = map[bool]string{true: "false", false: "true"}[gates.Enabled(f.gate)]
			now += value
		default:
			if values[f.flag] != "" {
				value = values[f.flag]
			}
			now += value
		}
		key := f.name
		if f.key != "" {
			key = f.key
		}
		file := filepath.Join(t.TempDir(), "etcd.yml")
		require.NoError(t, os.WriteFile(file, []byte(key+": "+value), 0o600))
		together := []string{now}
		before := "--" + f.name + "=" + value
		if f.gate == GateLeaseCheckpointPersist { // which requires the other one
			together = append(together, "--feature-gates="+GateLeaseCheckpoint+"=true")
			require.NoError(t, os.WriteFile(file, []byte(key+": true\nexperimental-enable-lease-checkpoint: true"),
				0o600))
		}
		want, _, err := Parse(together, nil, engines.DescribeAll())
		require.NoError(t, err)
		variable := "ETCD_" + strings.ToUpper(strings.ReplaceAll(f.name, "-", "_")) + "=" + value
		for _, way := range []struct{ args, environ []string }{
			{append([]string{before}, together[1:]...), nil}, {together[1:], []string{variable}},
			{[]string{"--config-file", file}, nil},
		} {
			cfg, notices, err := Parse(way.args, way.environ, engines.DescribeAll())
			require.NoError(t, err, way)
			require.Equal(t, differences(want), differences(cfg), way)
			warned := ""
			for _, n := range notices {
				if text := fieldsText(n.Fields); n.Level == zapcore.WarnLevel && strings.Contains(text, f.name) {
					warned = n.Message + text
				}
			}
			require.Contains(t, warned, f.replacement(), way)
			require.Contains(t, warned, "of an older version of etcd", way)
		}
		if f.replacement() != "" {
			_, _, err := Parse([]string{now, before}, nil, engines.DescribeAll())
			require.Error(t, err, "both")
		}
	}
}

// TestFormerBooleans: as before, they need no value.
func TestFormerBooleans(t *testing.T) {
	cfg, _, err := Parse([]string{
		"--experimental-initial-corrupt-check", "--experimental-memory-mlock", "--name", "a", "--proxy", "off",
	}, nil, engines.DescribeAll())
	require.NoError(t, err)
	require.Equal(t, "a", cfg.Name)
	require.True(t, cfg.MemoryMlock)
}
