package server

import (
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/server/listeners"
	"github.com/dolmen-io/dolmen/internal/server/rootpassword"
	"github.com/dolmen-io/dolmen/internal/server/start"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// ConversionCheck is the result of CheckConversion. Besides those of the directory, its Problems
// can be start.ErrOldPeer and a *StartError with PartCertificates.
type ConversionCheck struct {
	datadir.EtcdDirectory

	// Peers has the other members. It is empty if the certificates cannot be loaded.
	Peers []start.PeerVersion

	// Conflicts are the errors with which a start would end because its settings do not fit the
	// data.
	Conflicts []error
}

// CheckConversion checks whether a member with a completed configuration can convert the directory
// of an etcd member: the versions of the data and of the other members, data of the API v2, disk
// space, certificates, and the settings that must fit the data. It changes nothing, and the etcd
// member may be running. The errors are those of datadir.InspectEtcd.
func CheckConversion(ctx context.Context, cfg *config.Config) (*ConversionCheck, error) {
	check, client, err := inspectConversion(ctx, cfg)
	if client == nil || check.MemberID == 0 {
		return check, err
	}
	defer client.CloseIdleConnections()

	// A start makes these checks later, on the imported data and the whole raft log.
	if rootpassword.LocksRootOut(cfg, check.Accounts) {
		check.Conflicts = append(check.Conflicts, rootpassword.ErrRootLacksPassword)
	}
	stored, err := storedOfEtcd(cfg, &check.EtcdDirectory)
	if err == nil {
		starter := start.Starter{
			Config: cfg, Logger: zap.NewNop(), Disk: unopenedDisk{}, Client: client, Resolver: net.DefaultResolver,
		}
		err = starter.PredictRestart(ctx, stored.Identity, stored.Members)
	}
	if err != nil {
		check.Conflicts = append(check.Conflicts, err)
	}
	return check, nil
}

// unopenedDisk is the disk of a prediction, which only reads files.
type unopenedDisk struct{ start.Disk }

// FileSystem implements start.Disk.
func (unopenedDisk) FileSystem() files.System { return files.OS() }

// inspectConversion is CheckConversion without the Conflicts. It also returns the client with which
// it has asked the other members, or nil if it has not come that far.
func inspectConversion(ctx context.Context, cfg *config.Config) (*ConversionCheck, *peers.Client, error) {
	lg := zap.NewNop()
	dir, err := datadir.InspectEtcd(ctx, dataDirOptions(cfg, machine.Budget{}, lg, nil))
	if err != nil {
		return nil, nil, err
	}
	check := &ConversionCheck{EtcdDirectory: *dir}

	dialer, err := listeners.NewReadOnlyDialer(cfg)
	if err != nil {
		check.Problems = append(check.Problems, asStartError(PartCertificates, err))
		return check, nil, nil
	}

	client := peers.NewClient(lg, time.Second, dialer)
	defer client.CloseIdleConnections()
	self := start.Identity{Member: dir.MemberID, Cluster: dir.ClusterID}
	check.Peers = start.AskVersions(ctx, client, self, dir.Members)
	if err := start.CheckPeerVersions(check.Peers); err != nil {
		check.Problems = append(check.Problems, err)
	}
	return check, client, nil
}

// refuseConversion returns the problems that inspectConversion finds. If the directory cannot be
// read, it leaves the error to the conversion, which holds the locks.
func refuseConversion(ctx context.Context, cfg *config.Config) error {
	check, _, _ := inspectConversion(ctx, cfg)
	if check == nil || len(check.Problems) == 0 {
		return nil
	}
	err := newConversionError(check.Problems)
	if _, hasPart := errors.AsType[*StartError](err); hasPart || errors.Is(err, start.ErrOldPeer) {
		return err
	}
	return asStartError(PartData, err)
}

func newConversionError(problems []error) error {
	return fmt.Errorf("convert the directory of an etcd member, which is left as it was: %w", errors.Join(problems...))
}

// checkPendingConversion returns rootpassword.ErrRootLacksPassword while etcd can still start on
// the directory. rootpassword.Initializer would refuse the start too, but only after etcd has lost
// it. users are those in etcd's data.
func checkPendingConversion(cfg *config.Config, d disk, users *auth.View) error {
	if d.IsConversionPending() && rootpassword.LocksRootOut(cfg, users) {
		return rootpassword.ErrRootLacksPassword
	}
	return nil
}

// conversionLog is a raft log that commits a pending conversion before it stores an entry or a
// snapshot. Terms and votes need no commit, because etcd reads them from the same log.
type conversionLog struct {
	consensus.Log
	dir *datadir.Directory
}

// Append implements consensus.Log.
func (l conversionLog) Append(hs *raftpb.HardState, ents []*raftpb.Entry) error {
	if len(ents) > 0 {
		if err := l.dir.CommitConversion(); err != nil {
			return err
		}
	}
	return l.Log.Append(hs, ents)
}

// Install implements consensus.Log.
func (l conversionLog) Install(index, term uint64, cs *raftpb.ConfState) error {
	if err := l.dir.CommitConversion(); err != nil {
		return err
	}
	return l.Log.Install(index, term, cs)
}

// Checkpoint implements consensus.Log. It does nothing while the conversion is pending, because
// etcd's database may be behind the engine.
func (l conversionLog) Checkpoint(index, term uint64, cs *raftpb.ConfState) error {
	if l.dir.IsConversionPending() {
		return nil
	}
	return l.Log.Checkpoint(index, term, cs)
}

// Release implements consensus.Log. Like Checkpoint, it does nothing while the conversion is
// pending.
func (l conversionLog) Release(index uint64) error {
	if l.dir.IsConversionPending() {
		return nil
	}
	return l.Log.Release(index)
}

// oldPeersInterval is the time between two rounds of watchOldPeers.
const oldPeersInterval = 500 * time.Millisecond

// watchOldPeers fails if members that were silent at the start prove to run etcd 3.5, so that this
// member does not wait for them for ever. It ends when the cluster has left that version.
func (n *network) watchOldPeers(ctx context.Context, role *member.Role) error {
	isOldCluster := func() bool {
		v := n.storage.state.AcquireView()
		defer v.Release()
		return membership.WritesV2Requests("", v.Members.ClusterVersion())
	}

	for n.disk.IsConversionPending() || isOldCluster() {
		if !deadline.Sleep(ctx, oldPeersInterval) {
			return nil
		}

		others := start.AskVersions(ctx, n.Client, n.id, n.appliedMembers())
		check := start.CheckMajorityVersions
		if n.disk.IsConversionPending() {
			check = start.CheckPeerVersions
		}
		if err := check(others); err != nil && !role.HasLeader() {
			return err
		}
	}
	return nil
}

// lenientPeersInterval is the pause between two rounds of watchLenientPeers, and lenientWarnRounds
// the number of rounds after which it repeats its warning: ten minutes.
const (
	lenientPeersInterval = 2 * time.Second
	lenientWarnRounds    = 300
)

// watchLenientPeers warns while authentication is on and another member checks fewer permissions
// than this one. It keeps n.neededPatch up to date until ctx ends.
func (n *network) watchLenientPeers(ctx context.Context) error {
	mayHaveLenientPeers := func() bool {
		v := n.storage.state.AcquireView()
		defer v.Release()
		return v.Auth.Enabled() && !membership.VersionsCompatible(v.Members.ClusterVersion(), "3.7.0")
	}

	ticker := deadline.NewTicker(lenientPeersInterval)
	defer ticker.Stop()

	var warned string
	for round := 0; ctx.Err() == nil; round++ {
		var members, release string
		if mayHaveLenientPeers() {
			members, release = start.LenientMembers(start.AskVersions(ctx, n.Client, n.id, n.appliedMembers()))
		}
		n.neededPatch.Store(&release)
		if members != "" && (members != warned || round%lenientWarnRounds == 0) {
			n.lg.Warn("etcd members check fewer permissions, so this member may reject writes that they acknowledge",
				zap.String("members", members), zap.String("advice", "install etcd "+release+" or a later patch release there"))
		}
		warned = members

		select {
		case <-ctx.Done():
		case <-ticker.C:
		}
	}
	return nil
}

// neededEtcdPatch returns the release that watchLenientPeers asks for, or "".
func (n *network) neededEtcdPatch() string {
	if n.neededPatch.Load() == nil {
		return ""
	}
	return *n.neededPatch.Load()
}
