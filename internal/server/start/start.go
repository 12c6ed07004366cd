// Package start decides from which state a member starts, and opens or creates its raft log
// accordingly. It runs no member. The cases are:
//
//   - The member has a log and continues it.
//   - The member founds a new cluster. The flags, a discovery registry or DNS records name its
//     members.
//   - The member joins a running cluster, which has added it before.
//   - --force-new-cluster makes the member the only one of its old cluster.
//
// # No second cluster
//
//   - Machines with --join found a cluster by a two-phase commit (Candidate). They do so only if no
//     member of a cluster calls them (--ignore-cluster exempts one). So members also call the
//     machines of their --join that are no members.
//   - No machine founds a cluster while the target of the backup has one, or does not answer
//     (--ignore-existing-backup).
//   - A member without data exchanges no raft messages until enough others have confirmed that it
//     never ran (decide.go).
//   - --force-new-cluster first compares the member with the archive, if it can reach one. That
//     needs only the names of objects.
//   - --new-peer-urls only redirects raft messages. The members then elect a leader and store their
//     URLs through the log, so a move loses no write (Move).
//
// # A forced member
//
// --force-new-cluster makes a member the only one of its cluster. It is for clusters that have lost
// a majority for good. The log keeps its entries, because a majority may have acknowledged them.
// etcd keeps only the entries that it knows to be committed. MakeSoleMember then appends entries
// that no other member has voted for:
//
//	... kept entries | a vote for itself | promote or add itself | remove the others | its new URL
//
// The membership changes when these entries are applied, as it always does. The vote is written
// first, in a new term. The start then applies the whole log, raises the revision as a restore
// does, and replaces the log by a snapshot record (Starter.jump).
//
// The vote does not make these entries unique. The other members may elect a leader in the same
// term and write other entries with the same indexes, and raft distinguishes entries only by index
// and term. A member whose log has a part of the forced entries must therefore never rejoin its old
// cluster. Options.BeforeWrite is called before the first of them is written; it records
// [datadir.ForceBegun]. If the next start after a crash finds that record, it has to force the
// member again.
package start

import (
	"context"
	"errors"
	"fmt"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// Identity has the IDs of this member and of its cluster. They are recorded when the log is
// created, and never change.
type Identity struct{ Member, Cluster uint64 }

// Result is the state from which a member starts.
type Result struct {
	Identity
	Self Self

	// InitialMembers are the members that this one knows before it has applied the log entries that
	// add them: the members of a new cluster, or those of the cluster that it joins.
	InitialMembers []membership.Member

	Consensus consensus.Config

	// Reopened says that the log existed before this start.
	Reopened bool

	// FirstRun is the first run of a member that has begun without data. It is nil if the first run
	// has ended, or if the cluster has no other member.
	FirstRun *FirstRun
}

// Disk stores the raft log of a member.
type Disk interface {
	// HasLog reports whether a raft log was created.
	HasLog() bool
	// CreateLog creates the log of a new member.
	CreateLog(wal.Metadata) (*wal.Log, error)
	// OpenLog opens the log and reads it from the newest checkpoint that is not above applied.
	// applied is the index of the last entry that the engine has applied.
	OpenLog(applied uint64) (*wal.Log, *wal.Restored, error)
	// CommitConversion ends a pending conversion of etcd's files, if there is one.
	CommitConversion() error
	FileSystem() files.System
}

// Starter opens or creates the raft log of a starting member.
type Starter struct {
	Config *config.Config
	Logger *zap.Logger
	Disk   Disk

	// Client asks other members, and Resolver looks up the DNS records of --discovery-srv.
	Client   *peers.Client
	Resolver config.SRVResolver

	// PeerListeners are the listeners of this member's peer URLs, see checkCallers.
	PeerListeners []PeerListener

	// HasBackup reports whether the target of the continuous backup has data of a cluster.
	HasBackup func(context.Context) (bool, error)

	// OpenBackup returns the target of the continuous backup. It is called only if the flags name
	// one.
	OpenBackup func() (archive.Target, error)

	// isPrediction is true within PredictRestart. The member's own process may then write the log,
	// and answer at its peer URLs.
	isPrediction bool

	// isOffline is true within CheckOffline, which has neither Client nor Resolver.
	isOffline bool
}

// OpenLog opens the raft log. If there is none, it creates the log of a member that founds a
// cluster or joins one, as the flags say. applied is the last entry in the engine; its index is 0
// for a member without data. The caller must have passed CheckOffline.
func (s Starter) OpenLog(ctx context.Context, applied state.Applied) (result Result, err error) {
	if s.Disk.HasLog() {
		if s, err = s.atPlace(); err != nil {
			return Result{}, err
		}
		result, err = s.reopenLog(ctx, applied)
		result.Self = selfOf(s.Config)
		return result, err
	}

	if applied.Index != 0 {
		return Result{}, fmt.Errorf(
			"%w: the engine has applied index %d but there is no raft log in %s; give the --wal-dir that the member had; if it is lost: %s",
			datadir.ErrMismatch, applied.Index, datadir.WALDir(s.Config.DataDir, s.Config.WALDir), files.ReplaceAdvice)
	}

	flags, err := s.initialCluster(ctx)
	if err != nil {
		return Result{}, err
	}
	if s, err = s.atPlace(); err != nil {
		return Result{}, err
	}

	if s.Config.InitialClusterState == config.ClusterExisting {
		result, err = s.joinCluster(ctx, flags)
	} else {
		result, err = s.createCluster(ctx, flags)
	}
	result.Self = selfOf(s.Config)
	return result, err
}

// joinCluster creates the log of a member that joins an existing cluster. That cluster must have
// added the member before.
func (s Starter) joinCluster(ctx context.Context, flags config.InitialCluster) (Result, error) {
	if err := flags.CheckDuplicates(); err != nil {
		return Result{}, err
	}

	t, members, err := s.findSelf(ctx, flags)
	if err != nil {
		return Result{}, err
	}

	s.removeRedundantCopies(ctx, t.Self.ID, members)

	o := Result{InitialMembers: members}
	err = s.createLog(&o, t)
	return o, err
}

// createCluster creates the log of an initial member of a new cluster. It refuses if members of a
// running cluster know this member. After an error, result is incomplete and must not be used.
func (s Starter) createCluster(ctx context.Context, flags config.InitialCluster) (result Result, err error) {
	// Check that flags.Members lists this member with the peer URLs that it advertises. DNS
	// discovery and --join need no check: with them, the member has found itself by its address.
	if s.Config.Discovery.SRVDomain == "" && len(s.Config.Join) == 0 {
		if err := flags.CheckAdvertised(ctx, s.Config, s.Logger); err != nil {
			return Result{}, err
		}
	}
	if err := flags.CheckDuplicates(); err != nil {
		return Result{}, err
	}

	in := intent{InitialCluster: flags, id: membership.ClusterID(flags.Members), strangers: map[uint64]bool{}}
	if err := s.checkNewCluster(ctx, in); err != nil {
		return Result{}, err
	}

	// With --join, gather has looked at the backup before it has agreed to the cluster.
	if s.Config.Backup.To != "" && len(s.Config.Join) == 0 {
		if err := s.awaitNoBackup(ctx, in); err != nil {
			return Result{}, err
		}
	}

	result.InitialMembers = flags.Members
	if result.Consensus.Bootstrap, err = bootstrapPeers(flags.Members); err != nil {
		return Result{}, err
	}
	err = s.createLog(&result, in)
	return result, err
}

// createLog creates the log of a member without data, and adds the log and the IDs to result. The
// caller must have set result.InitialMembers. After an error, result must not be used.
//
// If there are other members, they must confirm that this one is new. createLog sets up
// result.FirstRun to ask them, and records on disk that the first run has begun. If the member is
// stopped before they have confirmed, the record makes the next start ask them again.
func (s Starter) createLog(result *Result, in intent) (err error) {
	result.Identity = Identity{Member: in.Self.ID, Cluster: in.id}
	if len(result.InitialMembers) > 1 {
		result.Consensus.ConfirmedPeers = &consensus.ConfirmedPeers{}
		result.FirstRun = s.newFirstRun(in, result.InitialMembers, result.Consensus.ConfirmedPeers)
		err = datadir.FirstRun{Members: result.InitialMembers}.Write(s.Disk.FileSystem(), s.memberDir())
	} else {
		// A sole member has no first run, but an earlier start with other flags may have left a
		// record.
		err = datadir.RemoveFirstRun(s.Disk.FileSystem(), s.memberDir())
	}
	if err != nil {
		return err
	}

	result.Consensus.ID = result.Member
	log, err := s.Disk.CreateLog(wal.Metadata{NodeID: result.Member, ClusterID: result.Cluster})
	if err != nil {
		// result.Consensus.Log must stay nil. An interface that holds a nil *wal.Log is not nil.
		return err
	}
	result.Consensus.Log = log
	return nil
}

// reopenLog opens the existing log and returns the state from which consensus continues. The
// IDs come from the log.
//
// The member may have been stopped early in its first start, so the result also lets it finish that
// start. A founder gets its initial members again, in case it has not written or applied the
// entries that add them. A member that the others have not yet confirmed as new gets a FirstRun.
func (s Starter) reopenLog(ctx context.Context, applied state.Applied) (Result, error) {
	log, restored, err := s.Disk.OpenLog(applied.Index)
	if err != nil {
		return Result{}, err
	}

	result := Result{
		Reopened: true,
		Identity: Identity{Member: restored.Metadata.NodeID, Cluster: restored.Metadata.ClusterID},
	}
	result.Consensus = consensus.Config{ID: result.Member, Log: log, Restored: consensus.Restored{
		HardState: restored.HardState, Entries: restored.Entries,
		PrevEntry: consensus.PrevEntry{Index: restored.Checkpoint.Index, Term: restored.Checkpoint.Term},
		Applied:   applied.Index, ConfState: applied.ConfState,
	}}

	isTorn := restored.HardState == nil // a crash has torn the first write of the log
	flags, err := s.initialClusterOnRestart(ctx, isTorn)
	if err != nil {
		return Result{}, errors.Join(err, log.Close())
	}

	// A founder uses flags.Members only if they are the members of its first start. The cluster ID
	// in the log was derived from those, so a different ID reveals a change.
	founds := s.Config.InitialClusterState == config.ClusterNew
	if founds && membership.ClusterID(flags.Members) == result.Cluster {
		result.InitialMembers = flags.Members

		// Consensus uses Bootstrap only if the log is torn, to write the initial members again.
		if result.Consensus.Bootstrap, err = bootstrapPeers(flags.Members); err != nil {
			return Result{}, errors.Join(err, log.Close())
		}
	}

	if err := s.resumeFirstRun(&result, flags); err != nil {
		return Result{}, errors.Join(err, log.Close())
	}
	if result.FirstRun != nil { // the last attempt may have failed for lack of space
		s.removeRedundantCopies(ctx, result.Member, result.InitialMembers)
	}
	return result, nil
}

// resumeFirstRun handles a member that was stopped before the others had confirmed that it is new
// (see FirstRun). It sets up result so that the member asks them again. For any other member it
// does nothing.
//
// The flags may have changed since the first start. So the IDs of the member and the cluster come
// from the log, by way of result. The members to ask come from the first run's record on disk.
func (s Starter) resumeFirstRun(result *Result, flags config.InitialCluster) error {
	record, err := datadir.ReadFirstRun(s.Disk.FileSystem(), s.memberDir())
	if err != nil {
		return err
	}
	if len(record.Members) == 0 { // there is no record, so no first run is in progress
		return nil
	}

	// flags.Self may be empty or have another ID than the log, so describe this member anew.
	flags.Self = membership.Member{
		ID:       result.Member,
		Name:     s.Config.Name,
		PeerURLs: sortedURLs(types.URLs(s.Config.AdvertisePeerURLs).StringSlice()),
	}
	joins := s.Config.InitialClusterState == config.ClusterExisting
	in := intent{InitialCluster: flags, id: result.Cluster, joins: joins}
	result.InitialMembers, result.Consensus.ConfirmedPeers = record.Members, &consensus.ConfirmedPeers{}
	result.FirstRun = s.newFirstRun(in, record.Members, result.Consensus.ConfirmedPeers)
	return nil
}

// bootstrapPeers converts the initial members to the form that raft needs. Raft writes a membership
// change for each of them to the beginning of the log.
func bootstrapPeers(members []membership.Member) ([]consensus.Peer, error) {
	peers := make([]consensus.Peer, 0, len(members))
	for _, m := range members {
		// Only the context of the change is used: the member as JSON.
		context, err := membership.Change{Kind: membership.UpdateNode, Member: m}.EncodeContext()
		if err != nil {
			return nil, err
		}
		peers = append(peers, consensus.Peer{ID: m.ID, Context: context})
	}
	return peers, nil
}
