package server

import (
	"context"
	"errors"
	"io"
	"net/http"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/api/httpapi"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/server/selfrepair"
	"github.com/dolmen-io/dolmen/internal/server/start"
	"github.com/dolmen-io/dolmen/internal/snapshots"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// newRepairer returns the repairer of a disk, or nil if its engine has no files to exchange. The
// disk's engines then report damage to it. work is snapshots.Reporter.Work.
func newRepairer(
	cfg *config.Config, lg *zap.Logger, d disk, client *peers.Client, work *atomic.Int64,
) *selfrepair.Repairer {
	format, verify := engines.DescribeFiles(cfg.StorageEngine)
	dir, isDirectory := d.(directory)
	if !isDirectory || verify == nil {
		return nil
	}
	repairer := selfrepair.New(selfrepair.Config{
		Logger: lg, IsOn: cfg.SelfRepair, WouldForce: func() bool { return start.WouldForce(cfg, fileSystem(cfg)) },
		Fetcher: snapshots.NewFetcher(snapshots.FetcherConfig{
			Logger: lg, Client: client, Dir: dir.Directory, Format: format, Verify: verify, Work: work,
		}),
		State: state.Config{
			MinTTL: cfg.MinLeaseTTL(), MaxLearners: cfg.MaxLearners, LoadOptions: mvcc.LoadOptions{Run: runParallel},
		},
	})

	opener := dir.Engines.(engines.Opener) // no engine is open yet
	opener.Damage = repairer
	dir.Engines = opener
	return repairer
}

// repairIfDue is Repairer.RepairIfDue, with the ports and the data directory that it needs.
func repairIfDue(
	ctx context.Context, cfg *config.Config, lg *zap.Logger, env environment, patience time.Duration,
) (obstacle, err error) {
	if !selfrepair.HasWork(datadir.Options{Files: fileSystem(cfg), DataDir: cfg.DataDir}) {
		return nil, nil
	}
	if err := Check(ctx, cfg, CheckOptions{}); err != nil {
		return nil, err
	}
	var held rollback
	defer func() { err = errors.Join(err, held.run()) }()
	if cfg, err = openPortsAndDisk(ctx, cfg, lg, env, &held); err != nil {
		return nil, err
	}

	ports := held.listeners
	client := peers.NewClient(lg, placeholderTimeout, ports.PeerDialer)
	defer client.CloseIdleConnections()
	repairer := newRepairer(cfg, lg, held.disk, client, new(atomic.Int64))
	obstacle, err = repairer.RepairIfDue(ctx, patience, func(peerURLs []string) (io.Closer, error) {
		if err := ports.CoverAddresses(cfg, peerURLs); err != nil {
			return nil, asStartError(PartCertificates, err)
		}
		held.listeners = nil // the placeholder closes them
		peer, others := repairer.NewHandlers()
		return servePlaceholder(ports, placeholderHandlers{httpapi.RefuseBrowsers(peer), others, others}), nil
	})
	if errors.Is(err, selfrepair.ErrUnfinished) {
		return nil, asStartError(PartData, err)
	}
	return obstacle, err
}

// isDamaged reports whether the engine is known to be damaged.
func (r *localCopy) isDamaged() bool { return r.repairer.IsDamaged() }

// findDamage returns the faults of the member's files that are known.
func (r *localCopy) findDamage() membership.Faults {
	return membership.Damaged.If(r.isDamaged()) | membership.DamagedLog.If(r.isLogDamaged.Load())
}

// newLogScrubber returns the scrubber of the raft log, or nil unless that is in a data directory.
func newLogScrubber(
	r *localCopy, log consensus.Log, flusher *member.Flusher, appendEntry func(context.Context) error,
) *selfrepair.LogScrubber {
	scrubbed, canScrub := log.(selfrepair.Log)
	if _, isDirectory := r.disk.(directory); !isDirectory || !canScrub {
		return nil
	}
	return selfrepair.NewLogScrubber(selfrepair.LogConfig{
		Logger: r.lg, Log: scrubbed, IsDamaged: &r.isLogDamaged, AppendEntry: appendEntry,
		RequestFlush: flusher.RequestFlush,
		HasRoom: func() bool {
			space, err := r.disk.Space()
			return err != nil || !space.IsFull()
		},
	})
}

// recordFailure returns the error that stops the member, as selfrepair.ErrDue if the next start
// repairs its cause.
func (r *localCopy) recordFailure(failure error) error {
	if r.repairer == nil {
		return failure
	}
	return r.repairer.RecordFailure(failure)
}

// registerCopying adds the routes at which members exchange the files of their engines.
func (a *peerAPI) registerCopying(mux *httpapi.Mux) {
	handle := func(path string, h http.Handler) { mux.Handle("POST "+path, peers.WhenRunning(a.life.started.Load, h)) }

	handle(peers.FileFormatPath, peers.HandleCall(a.network.receiver.ChooseFormat))
	handle(peers.CopyingPath, peers.HandleCall(a.network.source.NoteCopy))
	handle(peers.AskOfferPath, peers.HandleCall(a.network.source.GiveOffer))
	handle(peers.RestartTurnPath, peers.HandleCall(a.network.source.GiveTurn))
	if offers := a.network.sender.Offers; offers != nil {
		handle(peers.FetchFilesPath, peers.HandleDownload(offers.Send))
		handle(peers.EndOfferPath, peers.HandleCall(offers.End))
		handle(peers.TakeOfferPath, peers.HandleCall(a.repairer.TakeOffer))
	}
}

// startRepairs starts the jobs that find and repair damage, and that help other members with it.
func (m *Member) startRepairs() {
	m.life.startBackground("keep the raft log for copies", m.network.sender.LogKeeper.Run)
	m.life.startBackground("report the progress of copies", m.network.reporter.Run)
	if m.logScrubber != nil && m.cfg.SelfRepair {
		m.life.startBackground("scrub the raft log", m.logScrubber.Run)
	}
	if m.repairer == nil {
		return
	}

	job := &selfrepair.Job{JobConfig: selfrepair.JobConfig{
		Repairer: m.repairer, Cluster: m.id.Cluster, Roster: m.network.roster, Source: m.network.source,
		LogKeeper: m.network.sender.LogKeeper, Ready: m.life.ready, Files: m.life.guardFiles(m.disk),
		OthersTakeWrites: m.serving.forwarder.OthersTakeWrites, OnRepaired: m.auditor.RecordRepair,
		CheckFiles: func() error {
			if !m.disks.AreFilesGone() {
				return nil
			}
			return m.checkFiles()
		},
		CheckStart: m.checkReopen, YieldLeadership: m.serving.operator.YieldToFitVoter, Log: m.logScrubber,
	}}
	if !m.cfg.IsEmbedded {
		job.Reopen = m.life.beginReopen
	}
	m.life.startBackground("offer the files of the engine", m.network.sender.Offers.Run)
	m.life.startBackground("record the voters", job.RecordVoters)
	m.life.startBackground("repair the engine", job.Run)
	m.life.startBackground("scrub the engine", (&selfrepair.Scrubber{Repairer: m.repairer, Engine: m.storage.eng}).Run)
	m.life.startBackground("find lost values", func(ctx context.Context) error {
		return m.repairer.FindLostValues(ctx, m.storage.state)
	})
}

// checkReopen returns an error if a start with the running settings would fail. The files that they
// name may have broken since.
func (m *Member) checkReopen(ctx context.Context) error {
	cfg := *m.settings.reloaded.Load() // a reload passes the settings as they were read
	cfg.Complete(func() (string, error) { return "", nil })
	return m.CheckRestart(ctx, &cfg)
}

// repairMetrics returns the metrics of damage and repairs. Members with any engine have them.
func (r *localCopy) repairMetrics() []prometheus.Collector {
	return []prometheus.Collector{
		prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: "dolmen_repair_needed", Help: "1 if the member has found damage in its engine or its raft log that is not repaired yet.",
		}, func() float64 {
			if r.findDamage() != 0 {
				return 1
			}
			return 0
		}),
		prometheus.NewCounterFunc(prometheus.CounterOpts{
			Name: "dolmen_repairs_total",
			Help: "How often the files of another member have replaced a damaged engine in this data directory.",
		}, func() float64 {
			if r.repairer == nil {
				return 0
			}
			return float64(r.repairer.Record().Count)
		}),
	}
}
