package server

import (
	"context"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/storage"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/server/start"
	"github.com/dolmen-io/dolmen/internal/state"
)

// origin is the state from which this start began. It does not change afterwards.
type origin struct {
	// forced is true if this start has obeyed --force-new-cluster, even if the member was new and
	// had no cluster to leave.
	forced bool

	// forceRefused is true if this start ignores --force-new-cluster, because an earlier one has
	// refused it.
	forceRefused bool

	// firstRun is nil unless the member has started without data.
	firstRun *start.FirstRun

	// candidate says how the member has found its cluster, see --join.
	candidate start.Candidate

	// logged has the last index that was known to be committed at the start, and the names and
	// client URLs that members have published in later entries of the raft log.
	logged state.LoggedMembers

	// replayEnd is the index of the last entry with which consensus starts, 0 if there is none.
	// These entries include those that --force-new-cluster has just written.
	replayEnd uint64
}

// bootstrap opens or creates the raft log. It returns an error if the flags contradict the data. If
// --force-new-cluster is set, it makes this member the only one of its cluster.
//
// applied identifies the last entry that the engine has applied. opened has the log and the state
// from which consensus starts. facts has what the member needs to know later about this start.
//
// Once the log is open, opened contains it even if err is not nil. The caller must close the log.
// After an error, facts is incomplete and must not be used.
func (m *Member) bootstrap(
	ctx context.Context, client *peers.Client, resolver config.SRVResolver, applied state.Applied,
) (opened start.Result, facts origin, err error) {
	backup := func() *live.Backup { return &m.settings.live.Load().Backup }
	backupCalls := storage.NewCalls(1, func() {}) // the starter reports the errors
	starter := start.Starter{
		Config:        m.cfg,
		Logger:        m.lg,
		Disk:          m.disk,
		Client:        client,
		Resolver:      resolver,
		PeerListeners: m.frontend.PeerListeners(),
		HasBackup:     func(ctx context.Context) (bool, error) { return hasBackup(ctx, backup(), backupCalls) },
		OpenBackup:    func() (archive.Target, error) { return openBackupTarget(backup()) },
	}
	if opened, err = starter.OpenLog(ctx, applied); err != nil {
		return start.Result{}, facts, err
	}

	if facts.candidate, err = start.ReadCandidate(m.disk.FileSystem(), memberDirectory(m.cfg)); err != nil {
		return opened, facts, err
	}

	if opened.Reopened {
		v := m.storage.state.AcquireView()
		err := starter.CheckRestartFlags(opened.Identity.Member, v.Members)
		v.Release()
		if err != nil {
			return opened, facts, err
		}
	}

	// Refuse to start if the data is that of a one-member cluster, but the flags describe this
	// member as part of another cluster.
	if err := starter.CheckAlone(ctx, m.storage.eng, opened); err != nil {
		return opened, facts, err
	}

	revision, _ := m.storage.state.Revisions()
	if facts.forced, err = starter.ForceOnce(ctx, m.storage.eng, revision, &opened); err != nil {
		return opened, facts, err
	}
	record, err := datadir.ReadForceRecord(m.disk.FileSystem(), memberDirectory(m.cfg))
	if err != nil {
		return opened, facts, err
	}
	facts.forceRefused = record == datadir.ForceRefused

	// Find the last index that is known to be committed. After a crash the log may have an old
	// commit index, so the engine's applied index can be higher.
	committed := max(opened.Consensus.HardState.GetCommit(), applied.Index)
	if opened.Consensus.HardState == nil {
		// The log is new, or a crash has torn its first write. Consensus will begin it with a
		// committed entry for each member in Bootstrap.
		committed = uint64(len(opened.Consensus.Bootstrap))
	}

	// Until the entries up to committed are applied, this member's list of members may be outdated.
	// facts.logged keeps that index, so that knownMembers can withhold the list until then.
	facts.logged = state.ReadLoggedMembers(committed, opened.Consensus.Entries)

	facts.firstRun = opened.FirstRun
	facts.replayEnd = consensus.LastIndex(opened.Consensus.Entries)
	return opened, facts, nil
}

// describeForce returns the state of --force-new-cluster for the status page, nil without the flag.
func (m *Member) describeForce(isAdministrator bool) *diagnosis.UsedForce {
	if !m.cfg.ForceNewCluster {
		return nil
	}
	force := &diagnosis.UsedForce{Refused: m.origin.forceRefused}
	if isAdministrator {
		force.Record = start.Starter{Config: m.cfg}.ForceRecordPath()
	}
	return force
}
