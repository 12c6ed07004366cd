package membership

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// TestFaultTable pins the bit of each fault and the uses that it excludes: quorum, keeping data,
// leading, forwarded calls, snapshots and clients. Comments have the answers of version 1.0 where
// they differ; q means that its status and its metric disagreed.
func TestFaultTable(t *testing.T) {
	rows := []struct {
		fault    Faults
		excludes string
	}{
		{Silent, "QKLF.."},
		{CertificateExpired, "Q....."},
		{Unchecked, "Q....."},
		{FilesGone, "QKLF.."}, // Q.LF..
		{Unwritable, "Q.LF.."},
		{DiskFull, "Q.LF.."},
		{DiskLow, "Q....."},
		{DiskStalled, "Q.LF.C"}, // Q..F.C
		{OtherData, "QKLFS."},   // qK..S.
		{DisputedData, ".K...."},
		{BeingReplaced, "Q....."}, // q.....
		{Stopping, "Q.LF.."},      // q..F..
		{NoLeader, "Q....."},
		{NoReads, "Q....."},
		{Lags, "Q.LF.."}, // Q..F..
		{Behind, ".K...."},
		{Starting, "..LF.."}, // ...F..
		{NoVote, "Q.LF.."},
		{LocalLogins, "...F.."},
		{LeftBehind, ".....C"},
		{AppliesLate, ".....C"},
		{AuditBlocks, ".....C"},
		{CannotRenew, ".....C"}, // ......
		{OverQuota, ".K...."},
	}
	require.Len(t, faultTable, len(rows))
	for bit, row := range rows {
		if row.fault >= Starting {
			bit++ // the bit before it is unused
		}
		require.Equal(t, Faults(1<<bit), row.fault)
		for i, use := range []Use{CountsForQuorum, KeepsData, Leads, TakesForwarded, GivesSnapshot, ServesClients} {
			require.Equal(t, row.excludes[i] == '.', row.fault.Allow(use), "fault %d, use %d", bit, i)
		}
	}

	require.Empty(t, Faults(1<<31).Obstacle(CountsForQuorum), "a fault of a later version")
	require.Equal(t, "has lost its files", (Lags | FilesGone.If(true) | Silent.If(false)).Obstacle(Leads))
	require.Less(t, OtherData.Fitness(Leads), Starting.Fitness(Leads))
}
