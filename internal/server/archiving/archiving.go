// Package archiving runs the continuous backup of a member while --backup-to names a target. The
// flag can change at run time. Package backup/writer has the spool, the archiver and the test
// restores.
//
//   - Spooler passes the applied entries to the spool, and holds the raft log back until the spool
//     has them. It is opened before consensus.
//   - Job starts and stops the parts of package writer as the settings change.
//
// On a disk that fills up, a test restore ends first. The spool then drops its entries, so that the
// member can still accept writes.
package archiving

import (
	"context"
	"time"

	"github.com/dolmen-io/dolmen/internal/backup/writer"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// Peers asks other members about their backups. peers.Client implements it.
type Peers interface {
	BackupReport(ctx context.Context, m membership.Member, report any) error
	CloseIdleConnections()
}

// Config gives a Job access to a member, besides what its Spooler has.
type Config struct {
	Member              writer.Member
	ClusterID, MemberID uint64
	Peers               Peers
	Roster              membership.Roster

	WasRemoved      func(id uint64) bool
	Leader          func() uint64
	IsOutvoted      func() bool
	OtherRecipients func() (others []writer.Recipients, isComplete bool) // see writer.ArchiverConfig
	OtherKeeps      func() []time.Duration
	SourceLag       func() (time.Duration, error) // see standby.Site

	// RunPart calls run, and stops the member if that fails or panics.
	RunPart func(ctx context.Context, name string, run func(context.Context) error)
}
