package membership

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// TestFaultTable pins the bit of each fault and the uses that it excludes: quorum, keeping data,
// leading, forwarded calls, snapshots, clients and files. Comments have the answers of version 1.0
// where they differ; q means that its status and its metric disagreed.
func TestFaultTable(t *testing.T) {
	rows := []struct {
		fault    Faults
		excludes string
	}{
		{Silent, "QKLF..."},
		{CertificateExpired, "Q......"},
		{Unchecked, "Q......"},
		{FilesGone, "QKLF..G"}, // Q.LF..
		{Unwritable, "Q.LF..G"},
		{DiskFull, "Q.LF..G"},
		{DiskLow, "Q......"},
		{DiskStalled, "Q.LF.CG"}, // Q..F.C
		{OtherData, "QKLFS.G"},   // qK..S.
		{DisputedData, ".K....G"},
		{BeingReplaced, "Q......"}, // q.....
		{Stopping, "Q.LF..G"},      // q..F..
		{NoLeader, "Q......"},
		{NoReads, "Q......"},
		{Lags, "Q.LF..."}, // Q..F..
		{Behind, ".K....."},
		{Starting, "..LF..."}, // ...F..
		{NoVote, "Q.LF..."},
		{LocalLogins, "...F..."},
		{LeftBehind, ".....C."},
		{AppliesLate, ".....C."},
		{AuditBlocks, ".....C."},
		{CannotRenew, ".....C."}, // ......
		{OverQuota, ".K....."},
		{Damaged, "QKL.S.G"},
		{DamagedLog, "QK....."},
	}
	require.Len(t, faultTable, len(rows))
	for bit, row := range rows {
		if row.fault >= Starting {
			bit++ // the bit before it is unused
		}
		require.Equal(t, Faults(1<<bit), row.fault)
		uses := []Use{CountsForQuorum, KeepsData, Leads, TakesForwarded, GivesSnapshot, ServesClients, GivesFiles}
		for i, use := range uses {
			require.Equal(t, row.excludes[i] == '.', row.fault.Allow(use), "fault %d, use %d", bit, i)
		}
	}

	require.Empty(t, Faults(1<<31).Obstacle(CountsForQuorum), "a fault of a later version")
	require.Equal(t, "has lost its files", (Lags | FilesGone.If(true) | Silent.If(false)).Obstacle(Leads))
	require.Less(t, OtherData.Fitness(Leads), Starting.Fitness(Leads))
}
