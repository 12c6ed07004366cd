// Package server runs one member. It binds its addresses, opens what is on disk, connects the parts
// of the member, runs their goroutines, and stops them in reverse order. No other package knows all
// parts.
//
// A write takes this path: etcdapi calls member.Proposer, which registers the request and passes it
// to consensus. The log writer makes it durable. The applier takes it from consensus, applies it to
// the state, publishes its events to the watch hub, and returns the result to the proposer.
package server

import (
	"context"
	"errors"
	"math"
	"net"
	"os"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/console/host"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/machine"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/server/metrics"
	"github.com/dolmen-io/dolmen/internal/server/start"
)

// Member is a running member. Open sets its fields in the order in which they stand here, and each
// part is built from earlier ones. Only the field log changes afterwards.
type Member struct {
	lg       *zap.Logger
	metrics  *metrics.Recorder
	life     *lifecycle
	settings *settings
	users    *users
	frontend *frontend

	// cfg is the configuration of the start, with the bound ports and the memory budget in use.
	cfg *config.Config

	disk    disk
	storage *storageParts
	log     consensus.Log // the raft log; nil once consensus runs, which then closes it
	id      start.Identity
	origin  origin

	moving    *moving
	shared    *sharedSettings
	archiving *archiving
	peering   *peering

	// unappliedLeases is written by consensus and read by the lessor.
	unappliedLeases member.UnappliedLeases

	cons     *consensus.Node
	flusher  *member.Flusher
	disks    *member.DiskMonitor
	requests *requests
	serving  *serving
	history  *revisionHistory
	lessor   *member.Lessor
	applier  *member.Applier

	// keyIndex writes the next key-index file. It is nil with the memory engine, which needs no
	// such file.
	keyIndex *member.KeyIndexWriter

	monitors monitors
}

// Open starts a member: it opens the data, binds the listeners and starts the goroutines. It
// returns before the member serves clients, which Ready waits for. ctx bounds only the call. After
// an error nothing is left running. Open refuses --console.
func Open(ctx context.Context, cfg *config.Config, lg *zap.Logger) (*Member, error) {
	return OpenWithConsole(ctx, cfg, lg, nil)
}

// OpenWithConsole is Open for a program that has a console. The console needs large libraries,
// which this package must not import.
func OpenWithConsole(
	ctx context.Context, cfg *config.Config, lg *zap.Logger, newConsole host.NewConsole,
) (*Member, error) {
	m, err := openWith(ctx, cfg, lg, environment{
		disk:       openDirectory,
		resolver:   net.DefaultResolver,
		memory:     machine.ReadMemory(os.DirFS("/")),
		newConsole: newConsole,
	})
	return m, start.AddWayBack(cfg, err)
}

// environment has the disk, the network and the memory that a member uses. Tests replace them.
type environment struct {
	disk diskOpener

	// wrapLog wraps the raft log of the disk, for tests that watch or delay its writes. It is nil
	// otherwise.
	wrapLog func(consensus.Log) consensus.Log

	// peers are the other members. If it is nil, the member connects to them over the network.
	peers member.Peers

	resolver config.SRVResolver
	memory   machine.Memory

	// newConsole is nil if the program has no console.
	newConsole host.NewConsole
}

// openWith is Open in a given environment. It opens the parts one after the other, and closes them
// all if one fails. It then makes the initial check of the data, and starts the parts.
func openWith(ctx context.Context, cfg *config.Config, lg *zap.Logger, env environment) (*Member, error) {
	if cfg.Console != config.ConsoleOff && env.newConsole == nil {
		return nil, errNoConsole
	}

	m := &Member{lg: lg, metrics: metrics.NewRecorder(), life: newLifecycle(lg)}
	var err error
	if m.settings, err = newSettings(cfg, env.memory); err != nil {
		return nil, err
	}
	if m.users, err = newUsers(cfg, lg); err != nil {
		return nil, err
	}

	front, err := openFrontend(cfg, lg)
	if err != nil {
		return nil, asStartError(PartListeners, err)
	}
	m.frontend = front

	// m.cfg has the values in effect where the flags leave the choice to the system: the ports that
	// the listeners have got, and the memory budget.
	m.cfg = front.WithBoundPorts(cfg)
	m.cfg.MemoryBudget = m.settings.memory.Total
	logMemory(lg, m.settings.memory, env.memory)

	if err := m.openParts(ctx, env); err != nil {
		return nil, errors.Join(asDataError(err), m.abortOpen())
	}

	// Peers are served before the initial check: members that start at the same time have to
	// compare their data with each other.
	m.frontend.servePeers(m)
	if err = m.moving.checkNoCopy(ctx); err == nil {
		err = m.checkInitially(ctx)
	}
	if err == nil {
		err = ctx.Err() // the caller may have given up during the check
	}
	if err != nil {
		m.frontend.shutdownPeers()
		return nil, errors.Join(err, m.abortOpen())
	}

	m.frontend.openConsole(m.cfg, env.newConsole)
	m.startParts()
	return m, nil
}

// openParts opens the storage and the raft log, and builds all parts of the member. startParts
// starts them later.
func (m *Member) openParts(ctx context.Context, env environment) (err error) {
	if err := refuseTakeOver(ctx, m.cfg); err != nil {
		return err
	}
	if m.disk, err = env.disk(ctx, m.cfg, m.lg); err != nil {
		return asStartError(PartData, err)
	}
	if err := m.frontend.LoadCertificates(m.cfg); err != nil {
		return asStartError(PartCertificates, err)
	}

	m.storage, err = openStorage(storageConfig{
		lg:       m.lg,
		cfg:      m.cfg,
		settings: m.settings,
		disk:     m.disk,
		metrics:  m.metrics,
		fatal:    m.life.fail,
	})
	if err != nil {
		return asStartError(PartData, err)
	}

	// requireAuthentication would refuse this too, but only after etcd has lost its directory.
	if pendingTakeOver(m.disk) != nil && locksRootOut(m.cfg, m.storage.state.Users()) {
		return errRootLacksPassword
	}

	// A forced start rewrites the log, and must keep its record even if it fails.
	if dir := pendingTakeOver(m.disk); dir != nil && m.cfg.ForceNewCluster {
		if err := dir.CommitTakeOver(); err != nil {
			return asStartError(PartData, err)
		}
	}

	applied := m.storage.state.Applied()

	// The backup uses the time of the log's last write as the time of the entries that are already
	// in the log. Read it before bootstrap opens the log, which changes that time.
	logTime := datadir.ReadLogTime(m.disk.FileSystem(), datadir.WALDir(m.cfg.DataDir, m.cfg.WALDir), time.Now())

	// bootstrap opens or creates the raft log. That determines the IDs of the member and its
	// cluster, which all later parts need.
	client := peers.NewClient(m.lg, m.settings.requestTimeout, m.frontend.PeerDialer)
	defer client.CloseIdleConnections()
	given := *m.cfg // bootstrap changes the addresses
	opened, origin, err := m.bootstrap(ctx, client, env.resolver, applied)
	m.log = opened.Consensus.Log // set even after an error, so that abortOpen closes the log
	if err != nil {
		return err
	}
	m.id, m.origin = opened.Identity, origin
	if m.moving, err = m.openMoving(ctx, &given, client, env.resolver, opened); err != nil {
		return err
	}

	m.shared = newSharedSettings(m)
	hasNetwork := env.peers == nil // some tests replace the network by their own peers
	m.archiving = newArchiving(m, opened.Consensus.Entries, logTime, applied.Index, hasNetwork)
	if m.peering, err = m.openPeering(env, client, opened); err != nil {
		return err
	}
	if m.peering.network != nil {
		opened.Consensus.Transport = m.peering.network.transport
	}

	if dir := pendingTakeOver(m.disk); dir != nil {
		opened.Consensus.Log = takeOverLog{opened.Consensus.Log, dir}
	}
	if env.wrapLog != nil { // only in tests
		opened.Consensus.Log = env.wrapLog(opened.Consensus.Log)
	}
	if err := m.openConsensus(opened.Consensus); err != nil {
		return err
	}
	m.logStart(applied)

	if err := m.buildParts(); err != nil {
		return err
	}
	if m.peering.network != nil {
		if err := m.peering.network.openSnapshots(); err != nil {
			return err
		}
	}

	return m.frontend.buildServers(m)
}

// openConsensus opens consensus with the state from which the member starts, c, and with the
// settings of the flags. startParts runs it.
func (m *Member) openConsensus(c consensus.Config) (err error) {
	c.TickInterval = m.cfg.HeartbeatInterval
	c.ElectionTicks = m.cfg.ElectionTicks()
	c.HeartbeatTicks = 1
	c.PreVote = m.cfg.PreVote
	c.MaxRetainedBytes = uint64(m.settings.memory.Backlog())
	c.QueuedBytes = int(m.settings.memory.QueuedWrites())
	c.QueuedProposals = int(min(m.cfg.MaxQueuedRequests, math.MaxInt32))
	c.Logger, c.Now, c.NewTimer = m.lg, time.Now, machine.NewExactTimer
	c.OnLeaderAppend = m.unappliedLeases.Record
	m.cons, err = consensus.Open(c)
	return err
}

// buildParts creates the parts that use storage and consensus. It starts no goroutines; startParts
// does.
func (m *Member) buildParts() (err error) {
	hasRoom := func() bool {
		space, err := m.disk.Space()
		return err != nil || !space.DataFull // if the free space is unknown, assume that a flush fits
	}
	m.flusher = member.NewFlusher(m.lg, m.storage.eng, m.archiving.cutLog, member.FlushPolicy{
		Entries:        m.cfg.SnapshotCount,
		Bytes:          flushThreshold(m.disk),
		CatchUpEntries: m.cfg.SnapshotCatchUpEntries,
		HasRoom:        hasRoom,
	})
	m.disks = m.newDiskMonitor()

	m.requests = newRequests(member.Config{
		Logger:          m.lg,
		Live:            m.settings.live,
		ClusterID:       m.id.Cluster,
		MemberID:        m.id.Member,
		State:           m.storage.state,
		Consensus:       m.cons,
		Peers:           m.peering.peers,
		Disks:           m.disks,
		RequestTimeout:  m.settings.requestTimeout,
		ElectionTimeout: m.cfg.ElectionTimeout,
	}, m.metrics)

	m.serving = newServing(servingConfig{
		cfg:          m.cfg,
		settings:     m.settings,
		storage:      m.storage,
		peering:      m.peering,
		requests:     m.requests,
		snapshots:    m.snapshotSource(),
		otherMembers: m.otherMembers,
		stopping:     m.life.stopping,
	})
	m.history = newRevisionHistory(m)

	m.lessor = member.NewLessor(member.LessorConfig{
		Config:        m.requests.config,
		Role:          m.requests.role,
		Proposer:      m.requests.proposer,
		Reader:        m.requests.reader,
		CheckInterval: m.cfg.LeaseCheckInterval,
		Stopping:      m.life.stopping,
		OnRenewed:     m.metrics.Leases.Renewed,
		OnExpired:     m.metrics.Leases.Expired,
		Unapplied:     &m.unappliedLeases,
	})
	m.applier = m.newApplier(m.requests.config)

	if !engines.IsInMemory(m.cfg.StorageEngine) {
		m.keyIndex = member.NewKeyIndexWriter(m.applier, m.disk.FileSystem(), m.disk.IndexFile,
			m.storage.keyIndexRevision)
	}

	m.monitors, err = m.newMonitors()
	return err
}

// startParts starts the goroutines of all parts. From then on the member takes part in its cluster,
// and serves clients as soon as it is ready.
func (m *Member) startParts() {
	m.log = nil // from now on, consensus closes the raft log
	m.life.started.Store(true)
	if m.peering.network != nil {
		m.life.startBackground("removal", m.peering.network.watchRemoval)
		m.life.startBackground("snapshots for members", m.peering.network.sender.Run)
		m.life.startBackground("snapshots of members", m.peering.network.receiver.Run)
		m.life.startBackground("versions of the members", m.peering.network.watchOldPeers)
		m.life.startBackground("forwarding", m.serving.forwarder.Run)
		m.life.startBackground("own address", m.moving.watchAddress)
		m.life.startBackground("new peer URLs", m.moving.run)
		m.life.startBackground("clocks", m.compareClocks)
		m.life.startBackground("settings of the members", m.shared.run)
		successors := &member.SuccessorFinder{Config: m.requests.config, AwaitCaughtUp: m.peering.client.AwaitCaughtUp}
		m.life.startBackground("successors", successors.Run)
	}

	m.life.startCore("consensus", m.cons.Run)
	m.life.startCore("applier", func(context.Context) error { return m.applier.Run() })

	m.life.startBackground("watch", m.serving.hub.Run)
	m.life.startBackground("slow readers", m.endSlowResponses)
	m.life.startBackground("flush", m.flusher.Run)
	m.life.startBackground("late requests", m.requests.runTimeouts)
	m.life.startBackground("reads that wait", m.requests.reader.Run)
	if m.keyIndex != nil {
		m.life.startBackground("key index", m.keyIndex.Run)
	}
	m.life.startBackground("cold values", member.NewEvictor(m.storage.state).Run)
	m.life.startBackground("snapshots for clients", m.serving.backups.Run)
	m.life.startBackground("settings of the backup", m.archiving.run)
	m.life.startBackground("leases", m.lessor.Run)

	if m.origin.firstRun != nil {
		m.life.startBackground("first run", m.origin.firstRun.Run)
	}
	if m.cfg.ForceNewCluster {
		m.life.startBackground("forced start", start.Starter{Config: m.cfg, Disk: m.disk}.AwaitForceRequest)
	}
	m.life.startBackground("publish", m.publishAttributes)
	if m.cfg.ReplaceAfter > 0 {
		// The network is nil only in tests that replace it, and these do not set ReplaceAfter.
		r := &member.Replacer{
			Operator:      m.serving.operator,
			After:         m.cfg.ReplaceAfter,
			NeedsSnapshot: m.peering.network.sender.NeedsSnapshot,
		}
		m.life.startBackground("replacement", r.Run)
	}
	if len(m.cfg.Join) > 0 {
		m.life.startBackground("calls to absent machines", m.callAbsent)
	}
	if m.origin.candidate.Joins {
		m.life.startBackground("promotion", m.requestPromotion)
	}

	m.life.startBackground("revoked certificates", m.frontend.closeDistrusted)
	m.life.startBackground("revoked watches", m.frontend.endRevokedWatches)
	m.life.startBackground("tokens", m.users.maintainTokens)
	m.life.startBackground("lost passwords", m.answerPasswordRequests)
	m.life.startBackground("compaction hash", m.applier.RunHasher)
	m.life.startBackground("auto compaction", func(ctx context.Context) error {
		c := member.AutoCompactor{Config: m.requests.config, Role: m.requests.role, Proposer: m.requests.proposer}
		return c.Run(ctx, m.cfg)
	})
	m.life.startBackground("corruption checks", m.checkData)
	m.life.startBackground("quota", m.requests.quota.Run)
	m.life.startBackground("prefixes", m.serving.prefixes.Run)
	m.life.startBackground("unsettled writes", m.settleWrites)
	m.life.startBackground("samples", m.metrics.SampleRequests(m.storage.databaseSizes))
	m.life.startBackground("free space", m.disks.Run)
	m.life.startBackground("reports of free space", m.disks.RunReports)
	m.life.startBackground("health", m.monitors.health.run)
	m.life.startBackground("versions", m.monitors.versions.Run)
	m.life.startBackground("times of revisions", m.history.run)

	m.frontend.serveClients(m)
	go m.life.supervise(m.shutdown)
}

// Ready is closed when the member serves clients.
func (m *Member) Ready() <-chan struct{} { return m.life.ready }

// Done is closed when the member has stopped, whatever the reason.
func (m *Member) Done() <-chan struct{} { return m.life.done }

// Err returns the error that stopped the member or that occurred while it stopped, nil if there was
// none. It must not be called before Done is closed.
func (m *Member) Err() error { return start.AddWayBack(m.cfg, m.life.err) }

// Stop stops the member: it refuses new requests, waits for those in flight, stops the parts, and
// makes all data durable. If ctx ends first, Stop returns its error and the member continues to
// stop.
func (m *Member) Stop(ctx context.Context) error { return m.life.stop(ctx) }

// ClientURLs returns the URLs on which clients are served. A port 0 is replaced by the bound one.
func (m *Member) ClientURLs() []string { return m.frontend.ClientURLs() }

// Registry returns the metrics of this member.
func (m *Member) Registry() prometheus.Gatherer { return m.frontend.registry }

// Status returns the status of the member, for etcd's request Status and for programs that embed
// the member.
func (m *Member) Status() request.MemberStatus {
	st := m.cons.Status()
	v := m.storage.state.AcquireView()
	defer v.Release()

	total, inUse := m.storage.databaseSizes()
	down := v.Members.Downgrade()
	return request.MemberStatus{
		Version:          serverVersion,
		StorageVersion:   m.monitors.versions.StorageVersion(),
		DiskBytes:        total,
		LiveBytes:        inUse,
		QuotaBytes:       m.requests.quota.Limit(),
		Leader:           st.Lead,
		RaftIndex:        st.Commit,
		RaftApplied:      v.Applied.Index,
		IsLearner:        st.IsLearner,
		DowngradeEnabled: down.Enabled,
		DowngradeTarget:  down.TargetVersion,
		DiskProblems:     m.disks.Problems(),
	}
}
