package start

import (
	"context"
	"fmt"
	"slices"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

const foundAnywayAdvice = "to found another, empty cluster, add --ignore-existing-backup " +
	"(DOLMEN_IGNORE_EXISTING_BACKUP=true) for this one start"

func explainSilentBackup(err error) string {
	return fmt.Sprintf("the backup, which can have the data of an earlier cluster: %v; %s", err, foundAnywayAdvice)
}

// awaitNoBackup blocks until the member may found the cluster of in. An empty data directory beside
// a backup is more likely a missed mount than a new cluster. A late founder need not wait, because
// the backup may be that of its own cluster.
func (s Starter) awaitNoBackup(ctx context.Context, in intent) error {
	var waits waitLog
	for {
		hasBackup, backupErr := s.HasBackup(ctx)
		if backupErr == nil && !hasBackup {
			return nil
		}
		if isLate, err := s.isLateFounder(ctx, in); isLate || err != nil {
			return err
		}

		why := fmt.Sprintf("an operator: %s has no data, but %s has the backup of a cluster. If a disk is not "+
			"mounted, mount it and restart this member; if the data is lost, see docs/recover.md; %s",
			absolute(s.Config.DataDir), s.Config.Backup.To, foundAnywayAdvice)
		if backupErr != nil {
			why = explainSilentBackup(backupErr)
		}
		if ctx.Err() == nil {
			waits.report(s.Logger, why, nil)
		}
		if !deadline.Sleep(ctx, joinInterval) {
			return ctx.Err()
		}
	}
}

// isLateFounder reports whether the other initial members already run the cluster of in. A member
// that has only created its log proves nothing, because it may have missed its mount too. The error
// says why this member must not run.
func (s Starter) isLateFounder(ctx context.Context, in intent) (bool, error) {
	for _, m := range in.Members {
		if m.ID == in.Self.ID {
			continue
		}
		running, err := s.askMember(ctx, m)
		if err != nil {
			continue
		}
		switch verdict, reason := in.decide(running); {
		case verdict == refuse:
			return false, reason
		case verdict == takePart && slices.ContainsFunc(running.members, membership.Member.HasRun):
			return true, nil
		}
	}
	return false, nil
}
