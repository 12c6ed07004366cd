package server

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/api/etcdapi"
	"github.com/dolmen-io/dolmen/internal/api/httpapi"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/files"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/server/start"
	"github.com/dolmen-io/dolmen/internal/snapshots"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// network connects a member with the others and handles their messages. It implements
// peers.Receiver and member.Peers.
type network struct {
	*peers.Client
	m         *Member
	transport *peers.Transport
	addresses *peerAddresses

	// initialMembers are the members that this one knew at the start and that are not in its state
	// yet: those of a new cluster, or of the cluster that it joins. After the start, only the
	// applier uses it.
	initialMembers []membership.Member

	// removed are the members whose removal was committed at the start, applied or not. Their
	// messages are refused, because after --force-new-cluster they may have another log. The slice
	// never changes.
	removed []uint64

	// selfRemoved is closed by the applier when it has applied the removal of this member.
	selfRemoved chan struct{}

	// sender and receiver are nil until consensus is open.
	sender   *snapshots.Sender
	receiver *snapshots.Receiver
}

// openNetwork creates the network of the member, but does not connect to other members yet;
// updatePeers does that. It also deletes the snapshots that an earlier run was receiving.
//
// The network makes its requests with a copy of client that accepts only responses from this
// member's cluster. initialMembers are the members of a new cluster, or of the cluster that this
// member joins. removed has the IDs of members whose removal is committed, applied or not.
func (m *Member) openNetwork(
	client *peers.Client, initialMembers []membership.Member, removed []uint64,
) (*network, error) {
	dir := filepath.Join(memberDirectory(m.cfg), datadir.ReceivedDir)
	if err := errors.Join(os.RemoveAll(dir), files.OS().MkdirAll(dir, files.DirMode)); err != nil {
		return nil, fmt.Errorf("make a directory for snapshots of other members: %w", err)
	}

	n := &network{
		m:              m,
		initialMembers: slices.Clone(initialMembers),
		removed:        removed,
		selfRemoved:    make(chan struct{}),
	}
	var err error
	n.transport, err = peers.NewTransport(peers.TransportConfig{
		MemberID:    m.id.Member,
		ClusterID:   m.id.Cluster,
		URLs:        types.URLs(m.cfg.AdvertisePeerURLs).StringSlice(),
		Dialer:      m.frontend.PeerDialer,
		DialTimeout: time.Second + m.cfg.ElectionTimeout, // the same formula as in etcd
		Dir:         dir,
		Member:      n,
		Logger:      m.lg,
	})
	if err != nil {
		return nil, err
	}

	n.addresses = &peerAddresses{transport: n.transport}
	n.Client = client.InCluster(m.id.Cluster, n.transport.ReportClusterMismatch)
	return n, nil
}

// openSnapshots creates the sender and the receiver of snapshots, by which members that lag behind
// the log get all data. Consensus must be open.
func (n *network) openSnapshots() error {
	disk, ok := n.m.disk.(snapshots.Disk)
	if !ok {
		return errors.New("this disk cannot hold the snapshots of other members")
	}

	n.sender = snapshots.NewSender(snapshots.SenderConfig{
		Source:          n.m.snapshotSource(),
		MaxLearners:     n.m.cfg.MaxLearners,
		Consensus:       n.m.cons,
		Transport:       n.transport,
		CheckRunsDolmen: n.checkRunsDolmen,
		IsDiskFull:      n.m.disks.IsFull,
		RecordExport:    n.m.auditSentSnapshot,
	})
	n.receiver = snapshots.NewReceiver(snapshots.ReceiverConfig{
		Logger:        n.m.lg,
		MemberID:      n.m.id.Member,
		State:         n.m.storage.state,
		Engine:        n.m.storage.eng,
		Disk:          disk,
		Consensus:     n.m.cons,
		AdmitSnapshot: n.m.disks.AdmitSnapshot,
		Fatal:         n.m.life.fail,
	})
	return nil
}

// runsDolmenTimeout is how long a member may take, at each of its URLs, to say whether it runs
// Dolmen. Snapshots for other members wait meanwhile.
const runsDolmenTimeout = time.Second

// checkRunsDolmen returns an error unless another member reports within runsDolmenTimeout that it
// runs Dolmen.
func (n *network) checkRunsDolmen(ctx context.Context, m membership.Member) error {
	return member.CheckRunsDolmen(ctx, &network{Client: n.WithTimeout(runsDolmenTimeout), transport: n.transport}, m)
}

// snapshotSource returns everything needed to make a snapshot of this member: its state and engine,
// and two checks of the disk. CheckSpace fails if the disk is known to be nearly full. CheckRoom
// fails if a copy of the given size would not fit.
func (m *Member) snapshotSource() snapshots.Source {
	return snapshots.Source{
		Logger:   m.lg,
		State:    m.storage.state,
		Engine:   m.storage.eng,
		DataDir:  m.cfg.DataDir,
		InMemory: engines.IsInMemory(m.cfg.StorageEngine),
		CheckSpace: func() error {
			if room, err := m.disk.Space(); err == nil && room.DataLow {
				return errors.New("the disk of the data directory is nearly full")
			}
			return nil
		},
		CheckRoom: func(recordBytes int64) error {
			return datadir.CheckRoom(files.OS(), memberDirectory(m.cfg), recordBytes)
		},
	}
}

// updatePeers tells the transport which members to be connected to: those of v, the membership in
// the applied state, and the initial members that v does not mention yet. The transport disconnects
// from any other member. If v says that this member was removed, updatePeers closes selfRemoved.
// Only the applier calls it.
func (n *network) updatePeers(v *membership.View) error {
	if v.Removed(n.m.id.Member) && !member.IsClosed(n.selfRemoved) {
		close(n.selfRemoved)
	}

	// Once the applied log mentions an initial member, v alone decides about the connection to it.
	n.initialMembers = slices.DeleteFunc(n.initialMembers, func(m membership.Member) bool {
		_, known := v.Member(m.ID)
		return known || v.Removed(m.ID)
	})

	urls := map[uint64][]string{}
	for _, m := range n.initialMembers {
		urls[m.ID] = m.PeerURLs
	}
	for _, m := range v.Members() {
		// Leave out a member whose removal was committed before the start, but is not applied yet.
		if !slices.Contains(n.removed, m.ID) {
			urls[m.ID] = m.PeerURLs
		}
	}

	// The transport stops only when the member does, so ErrStopped is no failure.
	err := n.addresses.setStored(urls)
	if errors.Is(err, peers.ErrStopped) {
		return nil
	}
	return err
}

// watchRemoval waits until this member is removed from the cluster, and then stops it. The member
// learns of its removal in one of two ways: it applies the removal from its own log, or another
// member reports the removal when it refuses a message.
func (n *network) watchRemoval(ctx context.Context) error {
	var reportedByPeer error // nil if this member has applied the removal itself
	delay := time.Duration(0)
	select {
	case <-ctx.Done():
		return nil
	case reportedByPeer = <-n.transport.RemovalReported():
	case <-n.selfRemoved:
		delay = removalDelay // other members may still need messages of this one, for example to commit the removal
	}

	// A removed member cannot complete requests. End the waiting ones now, with an error after
	// which clients use another member, instead of letting them time out.
	n.m.requests.halt()
	select {
	case <-time.After(delay):
	case <-ctx.Done():
		return nil
	}

	n.m.lg.Warn("the member has been permanently removed from the cluster",
		zap.Stringer("local-member-id", types.ID(n.m.id.Member)),
		zap.NamedError("told", reportedByPeer))
	n.m.lg.Warn("data-dir used by this member must be removed", zap.String("data-dir", n.m.cfg.DataDir))
	n.m.life.beginStop()
	return nil
}

// removalDelay is how long a member runs after it has applied its own removal, as in etcd.
const removalDelay = time.Second

// Step implements peers.Receiver.
func (n *network) Step(ctx context.Context, m *raftpb.Message) error {
	if m.GetTo() != n.m.id.Member {
		return fmt.Errorf("a message for member %s has reached member %s", types.ID(m.GetTo()), types.ID(n.m.id.Member))
	}
	return n.m.cons.Step(ctx, m)
}

// Removed implements peers.Receiver.
func (n *network) Removed(id uint64) bool {
	return n.m.wasRemoved(id) || slices.Contains(n.removed, id)
}

// SendSnapshot implements peers.Receiver.
func (n *network) SendSnapshot(m *raftpb.Message) { n.sender.QueueRequest(m) }

// ReceiveSnapshot implements peers.Receiver.
func (n *network) ReceiveSnapshot(ctx context.Context, m *raftpb.Message, path string) error {
	return n.receiver.Receive(ctx, m, path)
}

// ReportUnreachable implements peers.Receiver.
func (n *network) ReportUnreachable(id uint64) { n.m.cons.ReportUnreachable(id) }

// ReportSnapshot implements peers.Receiver.
func (n *network) ReportSnapshot(id uint64, failed bool) { n.m.cons.ReportSnapshot(id, failed) }

// ActiveSince implements member.Peers.
func (n *network) ActiveSince(id uint64) time.Time { return n.transport.ActiveSince(id) }

// peerHandler returns the handler of the peer URLs. It adds two kinds of routes to mux: those for
// raft messages, and those for the other requests that members make to each other. The handler
// refuses raft requests from members of other clusters.
func (m *Member) peerHandler(mux *httpapi.Mux, services *etcdapi.Services) http.Handler {
	registerAudited(mux, services, peers.HandlerConfig{
		ClusterID:         m.id.Cluster,
		Logger:            m.lg,
		IsRunning:         m.life.started.Load,
		Members:           m.knownMembers,
		HashKV:            m.hashKV,
		AwaitCommitted:    m.requests.reader.AwaitCommitted,
		Renew:             m.renewForMember,
		TimeToLive:        m.lessor.TimeToLiveLocally,
		Downgrading:       m.isDowngrading,
		JoinProgress:      m.joinProgress,
		Candidate:         m.origin.candidate,
		BackupReport:      func() any { return m.archiving.report() },
		ReceiveDiskReport: m.disks.Receive,
		HasUsers:          m.hasUsers,
		Promote:           services.Promote,
		ErrorText:         etcdapi.ErrorText,
		Settings:          func() any { return m.shared.own() },
		Join: func(ctx context.Context, isVerified bool, peerURL string) error {
			if err := m.peering.client.CheckJoiner(ctx, isVerified, peerURL); err != nil {
				return err
			}

			// Record that a machine waits to join, even if its request is refused below. mayVote
			// uses this to decide whether a learner should get its vote.
			m.peering.lastJoinRequest.Store(time.Now().UnixNano())

			// services.Join proposes to add the machine as a learner. Check --max-learners first:
			// a waiting machine asks every second, and each rejected proposal would add an entry
			// to the raft log.
			if countLearners(m.appliedMembers()) >= m.cfg.MaxLearners {
				return membership.ErrTooManyLearners
			}
			return services.Join(ctx, isVerified, peerURL)
		},
	})
	m.registerForwarding(mux)
	mux.Handle("GET "+peers.IdentityPath, m.moving.locator.Own)

	if m.peering.network == nil { // a test has replaced the network
		return mux
	}
	raft := peers.WhenRunning(m.life.started.Load, m.limitSnapshots(m.peering.network.transport.Handler()))
	mux.Handle("/raft", raft)
	mux.Handle("/raft/", raft)
	return m.peering.network.transport.CheckClusterID(mux)
}

// limitSnapshots returns a handler that refuses a snapshot of another member if the disk is full,
// and aborts it before it fills the disk.
func (m *Member) limitSnapshots(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if peers.CarriesSnapshot(r) {
			if err := m.disks.AdmitSnapshot(0, 1); err != nil { // the size of the snapshot is not known yet
				http.Error(w, err.Error(), http.StatusInsufficientStorage)
				return
			}
			r.Body = m.disks.LimitSnapshot(r.Body)
		}
		next.ServeHTTP(w, r)
	})
}

// knownMembers returns the members by ascending ID. Other members request them to join, or to learn
// whether they have run before. known is false until this member has applied the log that it had at
// the start.
func (m *Member) knownMembers() (members []membership.Member, known bool) {
	v := m.storage.state.AcquireView()
	defer v.Release()
	members, known = m.origin.logged.Members(v)
	return m.origin.firstRun.CompleteRuns(members), known
}

// appliedMembers returns the members according to the log entries that this member has applied.
func (m *Member) appliedMembers() []membership.Member {
	v := m.storage.state.AcquireView()
	defer v.Release()
	return v.Members.Members()
}

// wasRemoved reports whether this member has applied the removal of a member.
func (m *Member) wasRemoved(id uint64) bool {
	v := m.storage.state.AcquireView()
	defer v.Release()
	return v.Members.Removed(id)
}

// hasUsers reports whether the cluster requires authentication.
func (m *Member) hasUsers() bool {
	v := m.storage.state.AcquireView()
	defer v.Release()
	return v.Auth.Enabled()
}

// callAbsent runs start.Starter.CallAbsent.
func (m *Member) callAbsent(ctx context.Context) error {
	// A separate client does not count the responses of other clusters as mismatches.
	client := peers.NewClient(m.lg, m.settings.requestTimeout, m.frontend.PeerDialer)
	starter := start.Starter{Config: m.cfg, Client: client, Resolver: m.peering.resolver}
	starter.CallAbsent(ctx, m.id.Cluster, m.appliedMembers)
	return nil
}

// hashKV returns the checksum of the history up to a revision, and the current revision.
func (m *Member) hashKV(revision int64) (mvcc.Hash, int64, error) {
	v := m.storage.state.AcquireView()
	defer v.Release()
	h, err := v.HashKV(revision)
	return h, v.KV.CurrentRevision(), err
}

// renewForMember renews leases for another member, which has received the keep-alives of clients.
// Only the leader can renew leases.
func (m *Member) renewForMember(ctx context.Context, ids []int64) (ttls []int64, err error) {
	ctx, cancel := context.WithTimeout(ctx, m.settings.requestTimeout)
	defer cancel()
	return m.lessor.RenewLocally(ctx, ids)
}

// isDowngrading reports whether the cluster is being downgraded to an earlier version.
func (m *Member) isDowngrading(ctx context.Context) (bool, error) {
	v, err := m.requests.reader.Read(ctx, true)
	if err != nil {
		return false, err
	}
	defer v.Release()
	return v.Members.Downgrade().Enabled, nil
}

// joinProgress returns how much of the cluster's data this member has received. It is of use while
// the member joins and serves no clients yet.
func (m *Member) joinProgress() (j peers.JoinProgress, err error) {
	j.Received, err = dirSize(filepath.Join(memberDirectory(m.cfg), datadir.ReceivedDir))
	j.Applied = m.storage.state.AppliedIndex()
	return j, err
}

// dirSize returns the size of the files in a directory. It ignores files that are removed
// meanwhile.
func dirSize(dir string) (size int64, err error) {
	files, err := os.ReadDir(dir)
	for _, file := range files {
		info, err := file.Info()
		switch {
		case errors.Is(err, fs.ErrNotExist): // it was removed after ReadDir
		case err != nil:
			return 0, err
		default:
			size += info.Size()
		}
	}
	return size, err
}
