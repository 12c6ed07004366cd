package member

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/membershippb"
	"go.etcd.io/etcd/api/v3/version"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// VersionInterval is how often the leader compares the versions of the members with that of the
// cluster, as in etcd.
const VersionInterval = 4 * time.Second

// ErrDowngrade is returned if this program is older than the version of the cluster.
var ErrDowngrade = errors.New("invalid downgrade; server version is lower than determined cluster version")

// VersionConfig configures a VersionMonitor.
type VersionConfig struct {
	Config
	ServerVersion string // the version of this program, as "3.7.3"
	Role          *Role
	Proposer      *Proposer
	Reader        *Reader
	Lessor        *Lessor
	Flusher       *Flusher

	// LinkedSince returns when the present link to a member was opened, or zero if there is none. A
	// link ends with the process at its other end.
	LinkedSince func(id uint64) time.Time

	// DowngradeCheckInterval is how often the leader checks whether a downgrade is complete; 0
	// means never.
	DowngradeCheckInterval time.Duration
}

// VersionMonitor follows the cluster version, and decides it while this member leads.
type VersionMonitor struct {
	VersionConfig

	// storageVersion is never nil. Only Run replaces it, and any goroutine may read it.
	storageVersion atomic.Pointer[string]

	metric *prometheus.GaugeVec

	// membersChanged wakes Run after a change of the members or of the cluster version. It has
	// capacity 1.
	membersChanged chan struct{}

	// clusterVersion and sealed are the latest values that Run has seen. Only Run uses them.
	clusterVersion string
	sealed         bool
}

// NewVersionMonitor returns a monitor that knows the cluster version of the current state. The
// caller must call Run to keep it up to date. The error is ErrDowngrade if this program is too old
// for the cluster version.
func NewVersionMonitor(c VersionConfig) (*VersionMonitor, error) {
	v := c.State.AcquireView()
	defer v.Release()

	vm := &VersionMonitor{
		VersionConfig:  c,
		clusterVersion: v.Members.ClusterVersion(),
		membersChanged: make(chan struct{}, 1),
		metric: prometheus.NewGaugeVec(prometheus.GaugeOpts{
			Name: "etcd_cluster_version", Help: "1 for the current cluster version, 0 for earlier ones.",
		}, []string{"cluster_version"}),
	}
	if err := vm.checkDowngrade(vm.clusterVersion); err != nil {
		return nil, err
	}

	if vm.clusterVersion != "" { // it is empty until the cluster has decided its version
		vm.metric.WithLabelValues(version.Cluster(vm.clusterVersion)).Set(1)
	}

	// MinVersion only says that the versions of the members are not known yet, so it does not
	// become the storage version.
	storage := ""
	if vm.clusterVersion != membership.MinVersion {
		storage = vm.clusterVersion
	}
	vm.storageVersion.Store(&storage)
	return vm, nil
}

// StorageVersion returns the version that etcd calls the storage version. It follows the cluster
// version, and is empty at first.
func (vm *VersionMonitor) StorageVersion() string { return *vm.storageVersion.Load() }

// Metric returns the metric of the cluster version.
func (vm *VersionMonitor) Metric() *prometheus.GaugeVec { return vm.metric }

// MembersChanged makes Run check the members and the cluster version again. It does not block.
func (vm *VersionMonitor) MembersChanged() {
	chans.Wake(vm.membersChanged)
}

// checkDowngrade returns ErrDowngrade if this program is too old for the cluster version.
func (vm *VersionMonitor) checkDowngrade(cluster string) error {
	if cluster != "" && !membership.VersionsCompatible(vm.ServerVersion, cluster) {
		return fmt.Errorf("%w: this is %s, the cluster is %s; run a newer version, or downgrade the cluster first",
			ErrDowngrade, vm.ServerVersion, cluster)
	}
	return nil
}

// Run handles changes of the cluster version until ctx ends. It returns ErrDowngrade if this
// program is too old for the cluster version.
//
// While this member leads, Run also proposes the cluster version that fits the members' versions,
// checks whether all members run Dolmen, and ends a downgrade that is complete.
func (vm *VersionMonitor) Run(ctx context.Context) error {
	ticker := deadline.NewTicker(VersionInterval)
	defer ticker.Stop()

	var downgrade <-chan time.Time // nil, and so never ready, if downgrades are not checked
	if vm.DowngradeCheckInterval > 0 {
		downgradeTicker := deadline.NewTicker(vm.DowngradeCheckInterval)
		defer downgradeTicker.Stop()
		downgrade = downgradeTicker.C
	}

	settled := "" // the basis of the last decision that has left nothing to do
	for {
		// Get the channel before the role is checked, so that no change of the leader is missed.
		leaderChanged := vm.Consensus.LeaderChanged()
		if err := vm.applyClusterVersion(); err != nil {
			return err
		}

		if vm.Role.IsLeader() {
			if basis := vm.readBasis(); basis == "" || basis != settled {
				isRight := vm.proposeClusterVersion(ctx)
				vm.Lessor.UpdateAllDolmen(ctx, VersionInterval)
				settled = ""
				if isRight && vm.Lessor.AllDolmen() {
					settled = basis
				}
			}
		}

		select {
		case <-ctx.Done():
			return nil
		case <-leaderChanged:
		case <-ticker.C:
		case <-vm.membersChanged:
		case <-downgrade:
			if vm.Role.IsLeader() && vm.isDowngrading() {
				vm.endDowngrade(ctx)
			}
		}
	}
}

// readBasis returns the result of versionBasis for the present state.
func (vm *VersionMonitor) readBasis() string {
	v := vm.State.AcquireView()
	defer v.Release()

	links := map[uint64]time.Time{}
	for _, m := range membership.WithoutReplicas(v.Members.Members()) {
		if m.ID != vm.MemberID {
			links[m.ID] = vm.LinkedSince(m.ID)
		}
	}
	return versionBasis(vm.Role.LeadingTerm(), v.Members.ClusterVersion(), v.Members.Downgrade().Enabled, links)
}

// versionBasis describes everything on which the leader's decision about the cluster version
// depends. links has the result of LinkedSince for each other member. A program changes only with
// its process, so the members need not be asked again while the basis stays the same. The result is
// "" if they must be asked in any case.
func versionBasis(term uint64, clusterVersion string, isDowngrading bool, links map[uint64]time.Time) string {
	if isDowngrading {
		return ""
	}
	basis := fmt.Appendf(nil, "%d %s", term, clusterVersion)
	for _, id := range slices.Sorted(maps.Keys(links)) {
		if links[id].IsZero() {
			return ""
		}
		basis = fmt.Appendf(basis, " %x@%d", id, links[id].UnixNano())
	}
	return string(basis)
}

// isDowngrading reports whether a downgrade is under way in the applied state.
func (vm *VersionMonitor) isDowngrading() bool {
	v := vm.State.AcquireView()
	defer v.Release()
	return v.Members.Downgrade().Enabled
}

// applyClusterVersion brings the monitor's cluster version, its metric and the reported storage
// version up to date with the state. It logs a new version, and the sealing of the cluster. It
// returns ErrDowngrade if this program is too old for the new version.
func (vm *VersionMonitor) applyClusterVersion() error {
	v := vm.State.AcquireView()
	defer v.Release()

	// Log the seal once. vm.sealed begins as false and a seal is never lifted, so a difference
	// means that the cluster is sealed. That may have happened before this member started.
	if sealed := v.Members.Sealed(); sealed != vm.sealed {
		vm.sealed = sealed
		vm.Logger.Info("the cluster is sealed: etcd members can no longer join")
	}

	from, to := vm.clusterVersion, v.Members.ClusterVersion()
	if to == "" { // the cluster has not decided its version yet
		return nil
	}
	if from != to {
		if err := vm.checkDowngrade(to); err != nil {
			return err
		}
		vm.setClusterVersion(from, to)
	}

	vm.updateStorageVersion(to, v.Members)
	return nil
}

// updateStorageVersion makes StorageVersion report clusterVersion, unless that is
// membership.MinVersion. Nothing changes on disk. It logs a new version as etcd does, with one more
// line if members shows a downgrade in progress.
func (vm *VersionMonitor) updateStorageVersion(clusterVersion string, members *membership.View) {
	storage := vm.StorageVersion()
	// MinVersion only says that the versions of the members are not known yet, so it does not
	// become the storage version.
	if clusterVersion == membership.MinVersion || storage == clusterVersion {
		return
	}

	if storage != "" {
		vm.Logger.Info("cluster version differs from storage version.", zap.String("cluster-version", clusterVersion),
			zap.String("storage-version", storage))
	}
	vm.storageVersion.Store(&clusterVersion)
	vm.Logger.Info("updated storage version", zap.String("new-storage-version", clusterVersion))

	if d := members.Downgrade(); d.Enabled {
		vm.Logger.Info("The server is ready to downgrade", zap.String("target-version", d.TargetVersion),
			zap.String("server-version", vm.ServerVersion))
	}
}

// setClusterVersion records that the cluster version has changed from one value to another. from is
// empty for the first version. As etcd does, it logs the change and updates the metric. After a
// downgrade it asks for a flush of the engine, where etcd takes a snapshot.
func (vm *VersionMonitor) setClusterVersion(from, to string) {
	vm.clusterVersion = to
	ids := []zap.Field{
		zap.Stringer("cluster-id", types.ID(vm.ClusterID)), zap.Stringer("local-member-id", types.ID(vm.MemberID)),
	}

	if from == "" {
		vm.Logger.Info("set initial cluster version",
			append(ids, zap.String("cluster-version", version.Cluster(to)))...)
	} else {
		vm.Logger.Info("updated cluster version",
			append(ids, zap.String("from", version.Cluster(from)), zap.String("to", version.Cluster(to)))...)
		vm.metric.WithLabelValues(version.Cluster(from)).Set(0)
	}
	vm.metric.WithLabelValues(version.Cluster(to)).Set(1)

	// VersionsCompatible serves as the comparison from >= to here. The two versions differ, so
	// from >= to means a downgrade.
	fromIsAtLeastTo := membership.VersionsCompatible(from, to)
	isDowngrade := from != "" && fromIsAtLeastTo
	if isDowngrade {
		vm.Logger.Info("Cluster version downgrade detected, forcing snapshot",
			zap.String("prev-cluster-version", from), zap.String("new-cluster-version", to))
		vm.Flusher.RequestFlush()
	}
}

// proposeClusterVersion asks all members for their versions, and proposes a new cluster version if
// one is due. That is usually the version of the oldest member, or the target of a downgrade. After
// a failure, Run calls it again at the next tick. isRight is true if all members have answered, and
// no other version is due.
func (vm *VersionMonitor) proposeClusterVersion(ctx context.Context) (isRight bool) {
	members, err := vm.readMembers(ctx)
	if err != nil {
		return false
	}

	versions := vm.serverVersions(ctx, members)
	next, err := members.NextVersion(versions)
	if err != nil {
		vm.Logger.Error("Failed to monitor cluster version", zap.Error(err))
	}

	// next is empty after an error, and if the version is to stay.
	if next == "" {
		return err == nil && !slices.Contains(versions, "")
	}

	if from := members.ClusterVersion(); from == "" {
		vm.Logger.Info("setting up initial cluster version using v3 API",
			zap.String("cluster-version", version.Cluster(next)))
	} else {
		vm.Logger.Info("updating cluster version using v3 API",
			zap.String("from", version.Cluster(from)), zap.String("to", version.Cluster(next)))
	}

	vm.propose(ctx, "failed to update cluster version", &pb.InternalRaftRequest{
		ClusterVersionSet: &membershippb.ClusterVersionSetRequest{Ver: next},
	})
	return false
}

// readMembers returns the current members. The read is linearizable, because a new leader may not
// have applied the decisions of its predecessor yet.
func (vm *VersionMonitor) readMembers(ctx context.Context) (*membership.View, error) {
	v, err := vm.Reader.Read(ctx, true)
	if err != nil {
		return nil, err
	}
	defer v.Release()
	return v.Members, nil
}

// endDowngrade ends a downgrade if all members run the older version.
func (vm *VersionMonitor) endDowngrade(ctx context.Context) {
	members, err := vm.readMembers(ctx)
	if err != nil || !members.Downgrade().Enabled || !members.DowngradeComplete(vm.serverVersions(ctx, members)) {
		return
	}

	vm.Logger.Info("the cluster has been downgraded", zap.String("cluster-version", members.Downgrade().TargetVersion))
	vm.propose(ctx, "failed to cancel downgrade", &pb.InternalRaftRequest{
		DowngradeInfoSet: &membershippb.DowngradeInfoSetRequest{},
	})
}

// propose proposes a request and waits for it. If that fails, it logs the message failed, unless
// the member is stopping.
func (vm *VersionMonitor) propose(ctx context.Context, failed string, req *pb.InternalRaftRequest) {
	res, err := vm.Proposer.Propose(ctx, req)
	if err := errors.Join(err, res.Err); err != nil && ctx.Err() == nil && !errors.Is(err, consensus.ErrStopped) {
		vm.Logger.Warn(failed, zap.Error(err))
	}
}

// serverVersions returns the server versions of all members but read replicas, "" for a member that
// does not answer.
func (vm *VersionMonitor) serverVersions(ctx context.Context, members *membership.View) []string {
	ctx, cancel := context.WithTimeout(ctx, VersionInterval)
	defer cancel()

	var all []string
	for _, m := range membership.WithoutReplicas(members.Members()) {
		server := vm.ServerVersion
		if m.ID != vm.MemberID {
			var err error
			if server, err = vm.Peers.ServerVersion(ctx, m); err != nil {
				vm.Logger.Debug("a member does not report its version",
					zap.Stringer("remote-member-id", types.ID(m.ID)),
					zap.Error(err))
				server = ""
			}
		}
		all = append(all, server)
	}
	return all
}

// CheckAllDolmen returns nil if all members run Dolmen. Otherwise the error names the members that
// run etcd or do not answer. It does not ask read replicas, which only Dolmen can start as.
func (c *Config) CheckAllDolmen(ctx context.Context, members []membership.Member) error {
	var errs []error
	for _, m := range membership.WithoutReplicas(members) {
		if m.ID != c.MemberID {
			errs = append(errs, c.checkRunsDolmen(ctx, m))
		}
	}
	return errors.Join(errs...)
}

// checkRunsDolmen returns nil only if a member reports that it runs Dolmen. The error is
// protocol.ErrRunsEtcd if it runs etcd.
func (c *Config) checkRunsDolmen(ctx context.Context, m membership.Member) error {
	program, err := c.Peers.AskProgram(ctx, m)
	if err != nil {
		return fmt.Errorf("member %s does not report whether it runs etcd; start or remove it: %w", m.Label(), err)
	}
	if err := program.CheckDolmen(); err != nil {
		return fmt.Errorf("member %s %w", m.Label(), err)
	}
	return nil
}
