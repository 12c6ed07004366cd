package server

import (
	"context"
	"os"
	"runtime"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/backup/writer"
	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/base/release"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/server/metrics"
	"github.com/dolmen-io/dolmen/internal/telemetry"
)

// openTracer returns the exporter of traces, nil if tracing is disabled. Without a sampling rate in
// the flags, the environment variables of OpenTelemetry decide which requests are traced.
func openTracer(c *config.Tracing, lg *zap.Logger) (*telemetry.Tracer, error) {
	if !c.Enabled {
		return nil, nil
	}

	sampling := telemetry.Sampling{PerMillion: c.SamplingRate}
	if c.SamplingRate == 0 {
		// If the variables are invalid, WithEnvironment returns sampling unchanged.
		var err error
		if sampling, err = sampling.WithEnvironment(os.Getenv); err != nil {
			lg.Warn("the trace sampling in the environment is ignored", zap.Error(err))
		}
	}

	lg.Info("exporting traces", zap.String("address", c.Address), zap.Stringer("of", sampling))
	return telemetry.NewTracer(context.Background(), telemetry.TraceOptions{
		Address:  c.Address,
		Service:  c.ServiceName,
		Instance: c.InstanceID,
		Sampling: sampling,
	})
}

// traceCloseTimeout is the timeout for exporting the last traces when the member stops. The
// collector may be down.
const traceCloseTimeout = time.Second

// closeTracer exports the last traces. t is nil if tracing is disabled.
func closeTracer(t *telemetry.Tracer) error {
	if t == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), traceCloseTimeout)
	defer cancel()
	return t.Close(ctx)
}

// logStart logs the settings of the member. The fields have the same names as in etcd, because
// tools read them.
func logStart(r *localCopy) {
	cfg, applied := r.cfg, r.storage.state.Applied()
	r.lg.Info("starting an etcd server",
		zap.String("etcd-version", serverVersion),
		zap.String("git-sha", release.Commit()),
		zap.String("go-version", runtime.Version()),
		zap.String("go-os", runtime.GOOS),
		zap.String("go-arch", runtime.GOARCH),
		zap.Int("max-cpu-set", runtime.GOMAXPROCS(0)),
		zap.Int("max-cpu-available", runtime.NumCPU()),
		zap.Bool("member-initialized", applied.Index > 0),
		zap.String("name", cfg.Name),
		zap.String("data-dir", cfg.DataDir),
		zap.String("wal-dir", walDirectory(cfg)),
		zap.String("wal-dir-dedicated", cfg.WALDir),
		zap.String("member-dir", memberDirectory(cfg)),
		zap.String("storage-engine", cfg.StorageEngine),
		zap.Bool("force-new-cluster", cfg.ForceNewCluster),
		zap.String("heartbeat-interval", cfg.HeartbeatInterval.String()),
		zap.String("election-timeout", cfg.ElectionTimeout.String()),
		zap.Bool("initial-election-tick-advance", cfg.InitialElectionTickAdvance),
		zap.Uint64("snapshot-count", cfg.SnapshotCount),
		zap.Uint("max-wals", cfg.MaxWALs),
		zap.Uint("max-snapshots", cfg.MaxSnapshots),
		zap.Uint64("snapshot-catchup-entries", cfg.SnapshotCatchUpEntries),
		zap.Strings("initial-advertise-peer-urls", types.URLs(cfg.AdvertisePeerURLs).StringSlice()),
		zap.Strings("listen-peer-urls", types.URLs(cfg.ListenPeerURLs).StringSlice()),
		zap.Strings("advertise-client-urls", types.URLs(cfg.AdvertiseClientURLs).StringSlice()),
		zap.Strings("listen-client-urls", types.URLs(cfg.ListenClientURLs).StringSlice()),
		zap.Strings("listen-metrics-urls", types.URLs(cfg.ListenMetricsURLs).StringSlice()),
		zap.Strings("cors", cfg.CORS),
		zap.Strings("host-whitelist", cfg.HostWhitelist),
		zap.String("initial-cluster", cfg.InitialCluster),
		zap.String("initial-cluster-state", cfg.InitialClusterState),
		zap.String("initial-cluster-token", cfg.InitialClusterToken),
		zap.String("discovery-token", cfg.Discovery.Token),
		zap.Strings("discovery-endpoints", cfg.Discovery.Endpoints),
		zap.String("discovery-srv", cfg.Discovery.SRVDomain),
		zap.Int64("quota-backend-bytes", r.settings.live.Load().QuotaBytes),
		zap.Uint("max-request-bytes", cfg.MaxRequestBytes),
		zap.Uint32("max-concurrent-streams", cfg.GRPC.MaxConcurrentStreams),
		zap.Bool("pre-vote", cfg.PreVote),
		zap.String("feature-gates", cfg.FeatureGates.String()),
		zap.String("auto-compaction-mode", cfg.AutoCompactionMode),
		zap.String("downgrade-check-interval", cfg.DowngradeCheckTime.String()),
		zap.Int("max-learners", cfg.MaxLearners),
		zap.String("v2-deprecation", "write-only"),
		zap.Uint64("applied-index", applied.Index),
	)

	// With this threshold, which is in MiB, the operator asks for a defragmentation at the start.
	// Dolmen needs none, and logs that it skips this step.
	if threshold := cfg.Backend.DefragThreshold; threshold > 0 {
		size, inUse := r.storage.databaseSizes()
		r.lg.Info("Skipping defragmentation", zap.String("reason", "the engine frees space by itself"),
			zap.Int64("current-db-size-bytes", size),
			zap.Int64("current-db-size-in-use-bytes", inUse),
			zap.Uint("bootstrap-defrag-threshold-bytes", threshold<<20))
	}

	r.lg.Info("starting local member", zap.Stringer("local-member-id", types.ID(r.id.Member)),
		zap.Stringer("cluster-id", types.ID(r.id.Cluster)))
}

// logMemory logs the memory budget, and the memory that the machine has.
func logMemory(lg *zap.Logger, b machine.Budget, has machine.Memory) {
	fields := []zap.Field{
		zap.Int64("budget", b.Total), zap.Int64("machine", has.Total), zap.Int64("control-group-limit", has.Limit),
		zap.Int64("gomemlimit", has.GoLimit),
	}
	for _, p := range b.Parts() {
		fields = append(fields, zap.Int64(p.Name, p.Bytes))
	}
	lg.Info("memory budget, in bytes", fields...)
}

// metricSources returns the parts of the member from which metrics are read.
func (m *Member) metricSources() metrics.Sources {
	return metrics.Sources{
		Config:           m.serving.operator.Config,
		FeatureGates:     &m.cfg.FeatureGates,
		Memory:           m.settings.memory,
		Role:             m.requests.role,
		Proposer:         m.requests.proposer,
		Quota:            m.requests.quota,
		Forwarder:        m.serving.forwarder,
		Applier:          m.applier,
		Engine:           m.storage.eng,
		DatabaseSizes:    m.storage.databaseSizes,
		Transport:        m.network.transport,
		SnapshotReceiver: m.network.receiver,
		Hub:              m.serving.hub,
		Clients:          m.serving.clients,
		Responses:        m.serving.responseBudget,
		Intake:           m.serving.intake,
		Audit:            m.auditor.Log,
		DroppedLogLines:  m.cfg.DroppedLogLines,
		Site:             m.site.Page,
		Collectors: slices.Concat(
			m.frontend.services.Collectors(),
			m.serving.prefixes.Collectors(),
			m.repairMetrics(),
			m.recorders.Collectors(),
			[]prometheus.Collector{m.versions.Metric(), m.clocks.Metric()},
			writer.NewMetrics(m.archiving.Status),
		),
	}
}
