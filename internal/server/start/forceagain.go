package start

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
)

// forceAction is what a start does about --force-new-cluster.
type forceAction int

const (
	startAsUsual forceAction = iota
	obeyFlag                 // unless another member may run, or the backup has more
	ignoreFlag               // start as usual, with a warning
	demandFlag               // fail, because only a start with the flag can finish an interrupted one
	refuseFlag               // fail, because the member can neither be forced nor rejoin its cluster
)

// decideForce returns what a start does, and the record that it stores first. record is the outcome
// of earlier starts.
//
// A supervisor restarts a member with the same flags, so the flag alone does not show that an
// operator wants it now. In every state, a start without the flag makes the next one obey it:
//
//	record      with the flag   without the flag
//	none        obey            start
//	followed    ignore          start, and remove the record
//	refused     ignore          start, and remove the record
//	behind      obey            start, and remove the record
//	begun       obey            fail
//	suspended   fail            fail, and record begun
//
// A start that obeys records begun, and then followed. If another member may run, it records
// refused instead, or suspended after begun. If the backup has more, it records behind.
func decideForce(hasFlag bool, record datadir.ForceRecord) (forceAction, datadir.ForceRecord) {
	switch {
	case !hasFlag && record.Interrupted():
		return demandFlag, datadir.ForceBegun
	case !hasFlag:
		return startAsUsual, ""
	case record == datadir.ForceSuspended:
		return refuseFlag, record
	case record == datadir.ForceFollowed, record == datadir.ForceRefused:
		return ignoreFlag, record
	}
	return obeyFlag, record
}

// reportForceAction returns the error of an action that ends the start, and warns of an ignored
// flag.
func (s Starter) reportForceAction(action forceAction, record datadir.ForceRecord) error {
	switch action {
	case ignoreFlag:
		s.warnForceIgnored(record)
	case demandFlag:
		return fmt.Errorf("%w; %s", ErrForceInterrupted, finishForceAdvice)
	case refuseFlag:
		return fmt.Errorf("%w, of which one was running; replace this member: remove it from the cluster, "+
			"remove its data, and add it again; or %s", ErrForceInterrupted, forceAgainAdvice)
	case startAsUsual, obeyFlag:
	}
	return nil
}

// WouldForce reports whether a start would obey --force-new-cluster, or fail because an earlier one
// was interrupted. It is false for a flag that the start would ignore.
func WouldForce(cfg *config.Config, fsys files.System) bool {
	record, err := datadir.ReadForceRecord(fsys, datadir.MemberDir(cfg.DataDir))
	action, _ := decideForce(cfg.ForceNewCluster, record)
	return err != nil || (action != startAsUsual && action != ignoreFlag)
}

// ErrForceRequested ends a member whose operator has asked to obey --force-new-cluster again.
var ErrForceRequested = errors.New("the record of --force-new-cluster was removed, so the next start obeys the flag; " +
	"start the member again, unless a supervisor does")

// forceRecordInterval is how often AwaitForceRequest looks for the record.
const forceRecordInterval = time.Second

// ForceRecordPath returns the absolute path of the member's datadir.ForceRecord.
func (s Starter) ForceRecordPath() string { return absolute(datadir.ForceRecordPath(s.memberDir())) }

// AwaitForceRequest returns ErrForceRequested when the record of --force-new-cluster is removed,
// and nil when ctx ends. The member must have started with that flag. It ends after the removal, so
// that the same command works under every supervisor, and the flag does not stay armed until a
// later restart.
//
// hasFlag reports whether the member's settings still have the flag. It must return false before
// EndForce is called.
func (s Starter) AwaitForceRequest(ctx context.Context, hasFlag func() bool) error {
	fsys := s.Disk.FileSystem()
	for deadline.Sleep(ctx, forceRecordInterval) {
		if _, err := fsys.Stat(datadir.ForceRecordPath(s.memberDir())); !errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if !hasFlag() {
			return nil
		}
		if _, err := fsys.Stat(s.memberDir()); err == nil { // otherwise all data was moved away
			return ErrForceRequested
		}
	}
	return nil
}

// EndForce removes the record of --force-new-cluster, as a start without the flag does. It is for a
// running member whose configuration file no longer has the setting.
func (s Starter) EndForce() error { return s.recordForce("") }

// forceAgainAdvice says how to make a member obey --force-new-cluster in spite of its record. It
// holds for every record, and needs no program that the images lack.
const forceAgainAdvice = "if the majority is lost for good, stop the other members, and start this one " +
	"once without the flag and then with it"

// adviseForceAgain adds a way that changes no settings to forceAgainAdvice. It is not for an
// interrupted member, whose record keeps it out of its old cluster.
func (s Starter) adviseForceAgain() string {
	return forceAgainAdvice + "; with a shell, you can run `" + display.ShellLine("rm", s.ForceRecordPath()) +
		"` instead: the member then exits if it runs, and its next start with the flag forces the cluster"
}

// warnForceIgnored logs why this start ignores --force-new-cluster.
func (s Starter) warnForceIgnored(record datadir.ForceRecord) {
	lg := s.Logger.With(zap.String("path", s.ForceRecordPath()), zap.String("advice", s.adviseForceAgain()))
	if record == datadir.ForceRefused {
		lg.Warn("--force-new-cluster is ignored, because it was refused at an earlier start, when another member " +
			"may have run; this member is still in its old cluster")
		return
	}
	lg.Warn("--force-new-cluster is ignored, because an earlier start already used it; remove the flag. To " +
		"force the member again, start it once without the flag and then with it")
}
