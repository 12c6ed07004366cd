package membership

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestRoles(t *testing.T) {
	replica := Member{ID: 7 << 32}.AsReplica()
	require.Equal(t, Replica, replica.Role())
	require.Equal(t, Learner, RoleAmong(7, []uint64{replica.ID}))
	require.Equal(t, Voter, RoleAmong(replica.ID, []uint64{replica.ID}), "a forced start has given it a vote")
}
