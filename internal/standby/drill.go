package standby

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/scale"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// beginDrill makes a standby writable, and changes nothing at its source. It first saves the data,
// which is the only good copy if the source is lost during the drill.
//
// The revisions jump as after a disaster. Otherwise both sites would give the same numbers to
// different changes, and a watch that resumes after the drill could miss events.
func (s *Site) beginDrill(ctx context.Context, r *site.Record, o protocol.SiteOrder) (*protocol.SiteAnswer, error) {
	switch at := phaseOf(r); {
	case at == drill:
		return s.done("This site is in a drill already."), nil
	case r.Role != site.Standby || r.Following.NeedsCopy:
		return nil, refuse("only a standby with a whole copy can begin a drill")
	case at == switching || at == paused || at == canceled:
		return nil, refuse("a switch is under way; `dolmen status` says how to finish it")
	}

	noRoom := s.Backup.CheckRoom(s.State.QuotaBytes())
	if !o.IsConfirmed {
		plan := s.plan("This site stops following %v, and accepts writes of its own.", r.Other)
		plan.Caution("The source goes on unchanged, but has no standby meanwhile. " +
			"Keep its clients away from this site.")
		plan.Say("As after a disaster, its revisions jump, and its history is compacted.")
		if noRoom != nil {
			plan.Say("Warning: the present data cannot be saved, for the case that the source is lost meanwhile: %v.",
				noRoom)
		}
		if r.Following.IsRootOnly {
			plan.Say("Warning: the users have changed at the source. This site still has the old ones, with their " +
				"old passwords, and serves them in the drill.")
		}
		if r.Other.IsEtcd {
			if err := s.checkHeadroom(ctx, r.Other.Endpoints); err != nil {
				plan.Say("Warning: the end of the drill needs a new copy, which would not begin now: %v.", err)
			}
		}
		return plan, nil
	}

	var saved *site.SavedData
	if noRoom == nil {
		var err error
		if saved, err = s.saveData(ctx, "before-drill"); err != nil {
			return nil, err
		}
		saved.Stopped = r.Following.Stopped
	}
	// A revision may still arrive, so Fork is a lower bound.
	fork := s.revision()
	first := max(chooseJump(r, fork), fork+scale.Step)
	step := beginDrill(fork, first, s.State.Users(), saved)
	if err := s.update(ctx, tenure{number: r.Tenure}, anyRevision, step); err != nil {
		if errors.Is(err, site.ErrOutdated) {
			s.removeSaved(saved)
		}
		return nil, err
	}

	answer := s.done("This site is now in a drill. `dolmen cluster follow` ends it, and drops its writes.")
	if saved != nil {
		answer.Say("Until then, keep %s. A take-over after a disaster can return to it.", saved.Place)
	}
	answer.Say("The revisions have jumped from %d to %d, so watchers list again.", fork, first)
	return answer, nil
}

func describeDrillLoss(plan *protocol.SiteAnswer, before *site.SavedData, rewinds bool) {
	began := fmt.Sprintf("A drill began at %s, at revision %d. All changes of the source since then are lost.",
		before.Time.Format(time.RFC3339), before.Revision)
	if rewinds {
		plan.Caution("%s This site returns to its data from before the drill, and drops the drill's writes.", began)
		return
	}
	plan.Caution("%s The drill's writes and deletions stay.", began)
	plan.HasDrill = true
}

// keepHistory returns a line that says where the data from before a drill remains, although the
// take-over compacts the history.
func (s *Site) keepHistory(ctx context.Context, r *site.Record) string {
	if r.BeforeDrill != nil {
		return "The drill's writes have stayed. The data from before it is in " + r.BeforeDrill.Place + "."
	}
	saved, err := s.saveData(ctx, "before-take-over")
	if err != nil { // a take-over must not fail for that
		return fmt.Sprintf("Warning: the history of the drill could not be saved: %v.", err)
	}
	return "The drill's writes have stayed. The history up to now is in " + saved.Place + "."
}

// rewindDrill replaces the data by that from before the drill, which this member has saved.
func (s *Site) rewindDrill(ctx context.Context, r *site.Record) error {
	file, err := etcdfile.Open(ctx, filepath.Join(s.Flags.DataDir, r.BeforeDrill.File))
	if err != nil {
		return refuse("cannot return to the data from before the drill: %v", err)
	}
	defer func() { _ = file.Close() }() // it is only read
	if err := errors.Join(file.VerifyTrailer(ctx, nil), s.checkRoomForCopy(ctx, file.Size(), file.Size())); err != nil {
		return refuse("cannot return to the data from before the drill: %v", err)
	}

	if err := s.update(ctx, tenure{number: r.Tenure}, anyRevision, beginRewind()); err != nil {
		return err
	}
	// In its new phase, the site's leader does nothing, so any member can act in its place.
	loader := &session{leader: &leader{Site: s, tenure: tenure{number: r.Tenure + 1}}}
	defer s.reportWork(func(w *work) { w.copying = "" })
	chunks, err := loader.commitChunks(ctx, file, r.BeforeDrill.Revision)
	if err == nil {
		err = loader.install(ctx, chunks, finishRewind(s.revision()))
	}
	if err != nil {
		return fmt.Errorf("load the data from before the drill; run the command again: %w", err)
	}
	return nil
}

// removeDrillFiles removes this member's file from before a drill when other data replaces the
// drill's. It runs until ctx ends.
func (s *Site) removeDrillFiles(ctx context.Context) {
	r, changed := s.watchRecord()
	for ctx.Err() == nil {
		select {
		case <-changed:
		case <-ctx.Done():
		}
		before := r
		if r, changed = s.watchRecord(); r.Lineage != before.Lineage {
			s.removeSaved(before.BeforeDrill)
		}
	}
}

// removeSaved removes a file if this member has it. saved may be nil.
func (s *Site) removeSaved(saved *site.SavedData) {
	if saved == nil || saved.Member != s.MemberID {
		return
	}
	err := os.Remove(filepath.Join(s.Flags.DataDir, filepath.Base(saved.File)))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		s.Logger.Warn("could not remove the data from before the drill, which is no longer needed", zap.Error(err))
	}
}
