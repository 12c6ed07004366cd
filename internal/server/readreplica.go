package server

import (
	"context"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// backupSettings returns the present settings of the backup. A read replica takes no part in the
// backup, even if it shares a configuration file with the voters.
func (r *localCopy) backupSettings() *live.Backup {
	if !(membership.Roster{Self: r.id.Member, All: r.appliedMembers}).Role().Can(membership.BacksUp) {
		return new(live.Backup)
	}
	return r.settings.backup()
}

// watchReplicaRole starts the backup if --force-new-cluster at a standby makes this read replica a
// voter.
func (m *Member) watchReplicaRole(ctx context.Context) error {
	for !m.network.roster.Role().Can(membership.BacksUp) {
		if !deadline.Sleep(ctx, time.Second) {
			return nil
		}
	}
	m.archiving.Reload()
	return nil
}
