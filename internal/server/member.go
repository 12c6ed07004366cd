// Package server runs one member. It binds its addresses, opens what is on disk, connects the parts
// of the member, runs their goroutines, and stops them in reverse order. No other package knows all
// parts.
//
// A write takes this path: etcdapi calls Propose, which registers the request and passes it to
// consensus. The log writer makes it durable. The applier takes it from consensus, applies it to
// the state, publishes its events to the watch hub, and returns the result to the proposer.
package server

import (
	"context"
	"errors"
	"math"
	"net"
	"os"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/api/etcdapi"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/config/limit"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/console/host"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/machine"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/server/metrics"
	"github.com/dolmen-io/dolmen/internal/server/start"
	"github.com/dolmen-io/dolmen/internal/snapshots"
	"github.com/dolmen-io/dolmen/internal/watch"
)

// Member is a running member.
type Member struct {
	*lifecycle
	settings
	storageParts
	peering
	serving

	id       start.Identity
	origin   origin
	monitors monitors

	cons     *consensus.Node
	requests *requests
	applier  *member.Applier
	lessor   *member.Lessor
	disks    *member.DiskMonitor

	// unappliedLeases is written by consensus and read by the lessor.
	unappliedLeases member.UnappliedLeases

	metrics *metrics.Recorder
	history *revisionHistory
}

// settings are the configuration of a member.
type settings struct {
	cfg *config.Config

	// live has the settings that Reload changes.
	live *live.Current

	// reloaded is the configuration of the last Reload, or of the start. Only Reload uses it, and
	// its calls do not overlap.
	reloaded config.Config

	// requestTimeout is the timeout of a request.
	requestTimeout time.Duration

	memory machine.Budget
}

// peering has the connections of a member with others.
type peering struct {
	peers      member.Peers
	peerClient *peers.Client
	network    *network // nil in tests that have other peers
	resolver   config.SRVResolver

	// lastJoinRequest is the time of the last join request from another machine, in Unix
	// nanoseconds. The join handler writes it, and mayVote reads it.
	lastJoinRequest atomic.Int64
}

// serving has the parts of a member that serve clients.
type serving struct {
	frontend       *frontend
	hub            *watch.Hub
	users          *users
	operator       *member.Operator
	forwarder      *member.Forwarder
	responseBudget *request.Budget
	clients        *limit.Clients
	leaseOwners    *etcdapi.LeaseOwners
	backups        *snapshots.Backup
	archiving      *archiving
	shared         *sharedSettings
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
	return openWith(ctx, cfg, lg, environment{
		disk:       openDirectory,
		resolver:   net.DefaultResolver,
		memory:     machine.ReadMemory(os.DirFS("/")),
		newConsole: newConsole,
	})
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
// all if one fails.
func openWith(ctx context.Context, cfg *config.Config, lg *zap.Logger, in environment) (*Member, error) {
	m := &Member{
		settings:  settings{cfg: cfg, reloaded: *cfg, requestTimeout: member.RequestTimeout(cfg.ElectionTimeout)},
		metrics:   metrics.NewRecorder(),
		peering:   peering{peers: in.peers, resolver: in.resolver},
		lifecycle: newLifecycle(lg),
	}

	if cfg.Console != config.ConsoleOff && in.newConsole == nil {
		return nil, errNoConsole
	}

	settings, err := cfg.LiveSettings()
	if err != nil {
		return nil, err
	}
	if err := checkBackupTarget(&settings.Backup); err != nil {
		return nil, err
	}
	m.live = live.New(settings)

	if m.users, err = newUsers(cfg, lg); err != nil {
		return nil, err
	}

	front, err := openFrontend(cfg, lg)
	if err != nil {
		return nil, asStartError(PartListeners, err)
	}
	m.frontend, m.cfg = front, front.WithBoundPorts(cfg)

	m.memory = machine.DivideMemory(cfg.MemoryBudget, in.memory)
	m.cfg.MemoryBudget = m.memory.Total
	logMemory(lg, m.memory, in.memory)

	if err := m.openParts(ctx, in); err != nil {
		return nil, errors.Join(asDataError(err), m.abortOpen())
	}
	// Peers are served before the initial check: members that start at the same time have to
	// compare their data with each other.
	m.frontend.servePeers(m)
	err = m.checkInitially(ctx)
	if err == nil {
		err = ctx.Err()
	}
	if err != nil {
		m.frontend.shutdownPeers()
		return nil, errors.Join(err, m.abortOpen())
	}

	m.frontend.openConsole(m.cfg, in.newConsole)
	m.startParts()
	return m, nil
}

// openParts opens the storage and the raft log, and builds all parts of the member. startParts
// starts them later.
func (m *Member) openParts(ctx context.Context, in environment) (err error) {
	if m.disk, err = in.disk(ctx, m.cfg, m.lg); err != nil {
		return asStartError(PartData, err)
	}
	if err := m.frontend.LoadCertificates(m.cfg); err != nil {
		return asStartError(PartCertificates, err)
	}

	eng, err := m.disk.OpenEngine(m.fail)
	if err != nil {
		return asStartError(PartData, err)
	}
	m.eng = engine.NewSwappable(eng, &m.metrics.Engine)
	if m.state, err = m.openState(); err != nil {
		return asStartError(PartData, err)
	}

	applied := m.state.Applied()
	// Read the time of the log's last write now, because bootstrap changes it.
	logTime := datadir.ReadLogTime(m.disk.FileSystem(), datadir.WALDir(m.cfg.DataDir, m.cfg.WALDir), time.Now())

	client := peers.NewClient(m.lg, m.requestTimeout, m.frontend.PeerDialer)
	defer client.CloseIdleConnections()
	from, origin, err := m.bootstrap(ctx, client, applied)
	m.log = from.Consensus.Log // close needs it also after an error
	if err != nil {
		return err
	}
	m.id, m.origin = from.Identity, origin

	m.shared = newSharedSettings(m)
	m.archiving = newArchiving(m, from.Consensus.Entries, logTime, applied.Index)
	m.peerClient = client.InCluster(m.id.Cluster, func(string, string) {})
	if m.peers == nil { // not a test that replaces the network
		removed, err := start.CommittedRemovals(m.eng, m.cfg.MaxLearners, m.id.Member, from.Consensus)
		if err != nil {
			return err
		}
		if err := m.openNetwork(client, from.InitialMembers, removed); err != nil {
			return err
		}
		from.Consensus.Transport = m.network.transport
	}

	if in.wrapLog != nil {
		from.Consensus.Log = in.wrapLog(from.Consensus.Log)
	}
	if err := m.openConsensus(from.Consensus); err != nil {
		return err
	}
	m.logStart(applied)

	if err := m.buildParts(); err != nil {
		return err
	}
	if m.network != nil {
		if err := m.network.openSnapshots(); err != nil {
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
	c.MaxRetainedBytes = uint64(m.memory.Backlog())
	c.QueuedProposals = int(min(m.cfg.MaxQueuedRequests, math.MaxInt32))
	c.Logger, c.Now, c.NewTimer = m.lg, time.Now, machine.NewExactTimer
	c.OnLeaderAppend = m.unappliedLeases.Record
	m.cons, err = consensus.Open(c)
	return err
}

// buildParts creates the parts that use storage and consensus. It starts no goroutines; startParts
// does.
func (m *Member) buildParts() (err error) {
	m.responseBudget = request.NewBudget(m.memory.Responses)
	m.hub = watch.New(m.state, watch.Options{
		QueueBytes:       int(m.cfg.WatchQueueBytes),
		ProgressInterval: m.cfg.WatchProgressNotifyInterval,
		Budget:           m.responseBudget,
	})

	m.flusher = member.NewFlusher(m.lg, m.eng, m.archiving.cutLog, member.FlushPolicy{
		Entries:        m.cfg.SnapshotCount,
		Bytes:          flushThreshold(m.disk),
		CatchUpEntries: m.cfg.SnapshotCatchUpEntries,
		HasRoom:        func() bool { room, err := m.disk.Space(); return err != nil || !room.DataFull },
	})
	m.disks = m.newDiskMonitor()

	m.backups = snapshots.NewBackup(m.snapshotSource(), m.stopping)
	m.clients = &limit.Clients{}
	m.leaseOwners = etcdapi.NewLeaseOwners(m.state, m.requestTimeout)

	m.requests = newRequests(member.Config{
		Logger:          m.lg,
		Live:            m.live,
		ClusterID:       m.id.Cluster,
		MemberID:        m.id.Member,
		State:           m.state,
		Consensus:       m.cons,
		Peers:           m.peers,
		Disks:           m.disks,
		RequestTimeout:  m.requestTimeout,
		ElectionTimeout: m.cfg.ElectionTimeout,
	}, m.metrics)
	shared := m.requests.config
	m.forwarder = m.newForwarder(shared)
	m.defragmenter = member.NewDefragmenter(m.lg, m.eng)
	m.history = newRevisionHistory(m)

	m.operator = &member.Operator{
		Config:            shared,
		Role:              m.requests.role,
		Proposer:          m.requests.proposer,
		Reader:            m.requests.reader,
		HeartbeatInterval: m.cfg.HeartbeatInterval,
		Defragmenter:      m.defragmenter,
	}
	m.lessor = member.NewLessor(member.LessorConfig{
		Config:        shared,
		Role:          m.requests.role,
		Proposer:      m.requests.proposer,
		Reader:        m.requests.reader,
		CheckInterval: m.cfg.LeaseCheckInterval,
		Stopping:      m.stopping,
		OnRenewed:     m.metrics.Leases.Renewed,
		OnExpired:     m.metrics.Leases.Expired,
		Unapplied:     &m.unappliedLeases,
	})
	m.applier = m.newApplier(shared)

	if !engines.IsInMemory(m.cfg.StorageEngine) {
		m.keyIndex = member.NewKeyIndexWriter(m.applier, m.disk.FileSystem(), m.disk.IndexFile, m.keyIndexRevision)
	}

	m.monitors, err = m.newMonitors()
	return err
}

// startParts starts the goroutines of all parts. From then on the member takes part in its cluster,
// and serves clients as soon as it is ready.
func (m *Member) startParts() {
	m.log = nil // consensus closes it
	m.started.Store(true)
	if m.network != nil {
		m.startPart(&m.background, "removal", m.network.watchRemoval)
		m.startPart(&m.background, "snapshots for members", m.network.sender.Run)
		m.startPart(&m.background, "snapshots of members", m.network.receiver.Run)
		m.startPart(&m.background, "forwarding", m.forwarder.Run)
		m.startPart(&m.background, "clocks", m.compareClocks)
		m.startPart(&m.background, "settings of the members", m.shared.run)
		successors := &member.SuccessorFinder{Config: m.operator.Config, AwaitCaughtUp: m.peerClient.AwaitCaughtUp}
		m.startPart(&m.background, "successors", successors.Run)
	}

	m.startPart(&m.core, "consensus", m.cons.Run)
	m.startPart(&m.core, "applier", func(context.Context) error { return m.applier.Run() })

	m.startPart(&m.background, "watch", m.hub.Run)
	m.startPart(&m.background, "slow readers", m.endSlowResponses)
	m.startPart(&m.background, "flush", m.flusher.Run)
	m.startPart(&m.background, "late requests", m.requests.runTimeouts)
	m.startPart(&m.background, "reads that wait", m.requests.reader.Run)
	if m.keyIndex != nil {
		m.startPart(&m.background, "key index", m.keyIndex.Run)
	}
	m.startPart(&m.background, "cold values", member.NewEvictor(m.state).Run)
	m.startPart(&m.background, "snapshots for clients", m.backups.Run)
	m.startPart(&m.background, "settings of the backup", m.archiving.run)
	m.startPart(&m.background, "leases", m.lessor.Run)

	if m.origin.firstRun != nil {
		m.startPart(&m.background, "first run", m.origin.firstRun.Run)
	}
	m.startPart(&m.background, "publish", m.publishAttributes)
	if m.cfg.ReplaceAfter > 0 {
		r := &member.Replacer{
			Operator:      m.operator,
			After:         m.cfg.ReplaceAfter,
			NeedsSnapshot: m.network.sender.NeedsSnapshot,
		}
		m.startPart(&m.background, "replacement", r.Run)
	}
	if len(m.cfg.Join) > 0 {
		m.startPart(&m.background, "calls to absent machines", m.callAbsent)
	}
	if m.origin.candidate.Joins {
		m.startPart(&m.background, "promotion", m.requestVote)
	}

	m.startPart(&m.background, "revoked certificates", m.frontend.closeDistrusted)
	m.startPart(&m.background, "revoked watches", m.frontend.endRevokedWatches)
	m.startPart(&m.background, "tokens", m.users.maintainTokens)
	m.startPart(&m.background, "compaction hash", m.applier.RunHasher)
	m.startPart(&m.background, "auto compaction", func(ctx context.Context) error {
		c := member.AutoCompactor{Config: m.requests.config, Role: m.requests.role, Proposer: m.requests.proposer}
		return c.Run(ctx, m.cfg)
	})
	m.startPart(&m.background, "corruption checks", m.checkData)
	m.startPart(&m.background, "quota", m.requests.quota.Run)
	m.startPart(&m.background, "free space", m.disks.Run)
	m.startPart(&m.background, "reports of free space", m.disks.RunReports)
	m.startPart(&m.background, "health", m.monitors.health.run)
	m.startPart(&m.background, "versions", m.monitors.versions.Run)
	m.startPart(&m.background, "times of revisions", m.history.run)

	m.frontend.serveClients(m)
	go m.supervise()
}

// supervise waits until a part fails or Stop is called, and then shuts the member down.
func (m *Member) supervise() {
	defer close(m.done)
	select {
	case m.err = <-m.failure:
		m.lg.Error("a part of the member has failed; stopping", zap.Error(m.err))
		m.shutdown(true)
	case <-m.stopping:
		m.shutdown(false)
		select {
		case m.err = <-m.failure: // it occurred during the shutdown
		default:
		}
	}
}

// ClientURLs returns the URLs on which clients are served. A port 0 is replaced by the bound one.
func (m *Member) ClientURLs() []string { return m.frontend.ClientURLs() }

// Registry returns the metrics of this member.
func (m *Member) Registry() prometheus.Gatherer { return m.frontend.registry }

// Status returns the status of the member, for etcd's request Status and for programs that embed
// the member.
func (m *Member) Status() request.MemberStatus {
	st := m.cons.Status()
	v := m.state.AcquireView()
	defer v.Release()

	total, inUse := m.databaseSizes()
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
