package server

import (
	"context"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/storage"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/server/archiving"
	"github.com/dolmen-io/dolmen/internal/server/start"
	"github.com/dolmen-io/dolmen/internal/state"
)

// origin is the state from which this start began. It does not change afterwards.
type origin struct {
	// forced is set if this start has obeyed --force-new-cluster, even if the member was new and had
	// no cluster to leave.
	forced *start.Forced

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
	replayEnd uint64
}

// withBackup returns a starter that also consults the target of the backup.
func withBackup(s start.Starter, backup func() *live.Backup) start.Starter {
	calls := storage.NewCalls(1, func() {}) // the starter reports the errors
	s.HasBackup = func(ctx context.Context) (bool, error) {
		// A standby never serves an empty store, and may share its source's target.
		if s.Config.IgnoreExistingBackup || len(s.Config.Standby.Endpoints()) > 0 {
			return false, nil
		}
		return archiving.HasBackup(ctx, backup(), calls)
	}
	s.OpenBackup = func() (archive.Target, error) { return archiving.OpenTarget(backup()) }
	return s
}

// bootstrap opens or creates the raft log. It returns an error if the flags contradict the data. If
// --force-new-cluster is set, it makes this member the only one of its cluster.
//
// opened has the log and the state from which consensus starts. facts has what the member needs to
// know later about this start.
//
// Once the log is open, opened contains it even if err is not nil. The caller must close the log.
// After an error, facts is incomplete and must not be used.
func bootstrap(
	ctx context.Context, starter start.Starter, store *storageParts,
) (opened start.Result, facts origin, err error) {
	applied := store.state.Applied()
	if opened, err = starter.OpenLog(ctx, applied); err != nil {
		return start.Result{}, facts, err
	}

	starter.Config = opened.Self.In(starter.Config)

	if err := starter.CheckStaysLocked(store.eng, opened); err != nil {
		return opened, facts, err
	}

	fsys, dir := starter.Disk.FileSystem(), memberDirectory(starter.Config)
	if facts.candidate, err = start.ReadCandidate(fsys, dir); err != nil {
		return opened, facts, err
	}

	if err := starter.CheckReadded(ctx, store.eng, opened); err != nil {
		return opened, facts, err
	}
	if opened.Reopened {
		v := store.state.AcquireView()
		err := starter.CheckRestartFlags(opened.Identity.Member, v.Members)
		v.Release()
		if err != nil {
			return opened, facts, err
		}
	}

	// Refuse to start if the data is that of a one-member cluster, but the flags describe this
	// member as part of another cluster.
	if err := starter.CheckAlone(ctx, store.eng, opened); err != nil {
		return opened, facts, err
	}

	data := start.Data{Engine: store.eng, State: store.state, InstallCopy: store.installCopy}
	if facts.forced, err = starter.ForceOnce(ctx, data, &opened); err != nil {
		return opened, facts, err
	}
	record, err := datadir.ReadForceRecord(fsys, dir)
	if err != nil {
		return opened, facts, err
	}
	facts.forceRefused = record == datadir.ForceRefused

	starter.RecordTLS(opened)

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
