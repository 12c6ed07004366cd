package start

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/storage"
	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// ErrBehindBackup says that --force-new-cluster would drop changes that the continuous backup has.
var ErrBehindBackup = errors.New("--force-new-cluster would lose writes that the backup has")

// backupSilence is how long a forced start waits for an answer from the target of the backup. The
// target may be lost together with the other members.
const backupSilence = 10 * time.Second

// requireNotBehind keeps --force-new-cluster from losing writes that the backup has. It returns
// ErrBehindBackup if the archive has key changes that the member lacks, unless --accept-data-loss
// is set. archived is then the highest revision of these changes.
//
// If the archive cannot be read or compared, requireNotBehind logs a warning and returns nil. The
// backup may be lost together with the other members, and that must not prevent the start.
//
// The exception is a member that an earlier start has found behind, as wasBehind says. A supervisor
// repeats the refused start, which must not succeed as soon as the backup fails once.
func (s Starter) requireNotBehind(
	ctx context.Context, log archive.MemberLog, wasBehind bool,
) (archived int64, err error) {
	if s.Config.Backup.To == "" {
		return 0, nil
	}

	lead, address, err := s.readLead(ctx, log)
	if ctx.Err() != nil { // the start was canceled
		return 0, fmt.Errorf("--force-new-cluster: compare with the backup: %w", ctx.Err())
	}

	switch {
	case wasBehind && !s.Config.AcceptDataLoss && (err != nil || !lead.ChangesKeys()):
		// The member has not run since, so it cannot have caught up.
		return 0, errors.Join(fmt.Errorf(
			"%w: an earlier start has found them in %s, which does not show them now. %s",
			ErrBehindBackup, address, behindAdvice), err)
	case err != nil:
		s.Logger.Warn("--force-new-cluster cannot compare this member with the backup, and continues; the backup may "+
			"have newer writes",
			zap.String("target", address), zap.Error(err))
		return 0, nil
	case lead.Timeline == "": // the archive has no entries that the member lacks
		return 0, nil
	case !lead.ChangesKeys():
		s.Logger.Warn("--force-new-cluster loses the last entries of the backup; they change no keys, but can "+
			"change users, roles or leases",
			zap.String("target", address), zap.String("line", lead.Timeline), zap.Time("until", lead.Last.Time))
		return 0, nil
	}

	lost := describeLead(lead)
	if s.Config.AcceptDataLoss {
		s.Logger.Warn("--force-new-cluster loses writes that the backup has, because of --accept-data-loss",
			zap.String("target", address), zap.String("lost", lost))
		return lead.Last.Revision, nil
	}
	return 0, errors.Join(fmt.Errorf("%w: %s has %s. %s", ErrBehindBackup, address, lost, behindAdvice),
		s.recordForce(datadir.ForceBehind))
}

const behindAdvice = "The member was not changed. To keep these writes, remove the flag and " +
	"restore all members by the four steps of docs/recover.md#machines-are-gone. " +
	"To lose them, add --accept-data-loss (DOLMEN_ACCEPT_DATA_LOSS=true) for this one start"

// describeLog returns how far the data of a starting member reaches.
func describeLog(record *site.Record, revision int64, from *Result) archive.MemberLog {
	c := from.Consensus
	log := archive.MemberLog{
		Raft: from.Cluster, Revision: revision, Committed: max(c.HardState.GetCommit(), c.Applied),
		Index: c.PrevEntry.Index, Term: c.PrevEntry.Term, Site: archive.NewSiteNote("", record),
	}
	if n := len(c.Entries); n > 0 {
		log.Index, log.Term = c.Entries[n-1].GetIndex(), c.Entries[n-1].GetTerm()
	}
	return log
}

// readSite returns the newest record of the member's site. After a crash, only the log may have it.
func readSite(eng engine.Engine, from *Result) (*site.Record, error) {
	sn, err := eng.Snapshot()
	if err != nil {
		return nil, err
	}
	record, err := site.Load(sn)
	if err = errors.Join(err, sn.Close()); err != nil {
		return nil, err
	}

	for _, logged := range from.Consensus.Entries {
		e, err := site.DecodeEntry(logged.GetData())
		if err == nil && (e.Kind == site.SetRecord || e.Kind == site.Install) && e.Guard == record.Version {
			if record, err = site.DecodeRecord(e.Body); err != nil {
				return nil, err
			}
		}
	}
	return record, nil
}

// describeLead names the changes that only the archive has.
func describeLead(lead archive.Lead) string {
	last := "later changes"
	if lead.Last.Revision != 0 {
		last = fmt.Sprintf("changes up to revision %d", lead.Last.Revision)
	}
	return fmt.Sprintf("%s of %s in timeline %s, and this member is known to have only those up to revision %d",
		last, when.When{Time: lead.Last.Time.Local()}, lead.Timeline, lead.Shared)
}

// readLead returns how far the archive is ahead of a log, and the archive's address without
// secrets. It also returns the address if the listing fails, so that the caller can log it with the
// error.
//
// A large archive takes long to list, so there is no limit on the total time. The listing times out
// only if the target is silent for backupSilence.
func (s Starter) readLead(ctx context.Context, log archive.MemberLog) (lead archive.Lead, address string, err error) {
	t, err := s.OpenBackup()
	if err != nil {
		return lead, "", err
	}

	ctx, cancel := storage.WithSilenceLimit(ctx, backupSilence)
	defer cancel()

	// The bounded target makes a call return when ctx ends, even if the target is a network file
	// system that hangs.
	calls := storage.NewCalls(1, func() {}) // one call at a time, and no report of slow calls
	bounded := storage.NewBounded(t, calls)
	catalog, err := archive.ReadOutline(ctx, bounded)
	if err == nil {
		lead, err = catalog.ReadLead(ctx, bounded, log)
	}
	return lead, t.String(), err
}
