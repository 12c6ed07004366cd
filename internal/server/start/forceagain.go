package start

import (
	"context"
	"errors"
	"io/fs"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/telemetry"
)

// A supervisor restarts a member with the same flags, so a start with --force-new-cluster does not
// show that an operator wants it now. The removal of the datadir.ForceRecord does. A running member
// then ends, so that the same command works under every supervisor, and the flag does not stay
// armed until a later restart.

// ErrForceRequested ends a member whose operator has asked to obey --force-new-cluster again.
var ErrForceRequested = errors.New("the record of --force-new-cluster was removed, so the next start obeys the flag; " +
	"start the member again, unless a supervisor does")

// forceRecordInterval is how often AwaitForceRequest looks for the record.
const forceRecordInterval = time.Second

// ForceRecordPath returns the absolute path of the member's datadir.ForceRecord.
func (s Starter) ForceRecordPath() string { return absolute(datadir.ForceRecordPath(s.memberDir())) }

// AwaitForceRequest returns ErrForceRequested when the record of --force-new-cluster is removed,
// and nil when ctx ends. The member must have started with that flag.
func (s Starter) AwaitForceRequest(ctx context.Context) error {
	fsys := s.Disk.FileSystem()
	for deadline.Sleep(ctx, forceRecordInterval) {
		if _, err := fsys.Stat(datadir.ForceRecordPath(s.memberDir())); !errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if _, err := fsys.Stat(s.memberDir()); err == nil { // otherwise all data was moved away
			return ErrForceRequested
		}
	}
	return nil
}

// adviseForceAgain says how to make the member obey --force-new-cluster in spite of its record.
func (s Starter) adviseForceAgain(record datadir.ForceRecord) string {
	command := telemetry.ShellLine("rm", s.ForceRecordPath())
	if record == datadir.ForceSuspended {
		// The record must stay, because the member may not rejoin its old cluster. sed turns it
		// into ForceBegun atomically.
		command = telemetry.ShellLine("sed", "-i", "s/ and was then refused//", s.ForceRecordPath())
	}
	return "if the majority is lost for good, stop the other members and run `" + command +
		"`; the member then exits if it runs, and its next start with the flag forces the cluster"
}

// warnForceIgnored logs why this start ignores --force-new-cluster.
func (s Starter) warnForceIgnored(record datadir.ForceRecord) {
	lg := s.Logger.With(zap.String("path", s.ForceRecordPath()), zap.String("advice", s.adviseForceAgain(record)))
	if record == datadir.ForceRefused {
		lg.Warn("--force-new-cluster is ignored, because it was refused at an earlier start, when another member " +
			"may have run; this member is still in its old cluster")
		return
	}
	lg.Warn("--force-new-cluster is ignored, because an earlier start already used it; remove the flag. To " +
		"force the member again, start it once without the flag and then with it")
}
