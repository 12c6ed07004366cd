package diagnosis

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// TestDeadMemberCountsOnce: without a user, the metrics name the member, and --endpoints its
// address.
func TestDeadMemberCountsOnce(t *testing.T) {
	s := newScene(3)
	s.hidesList = true
	s.members[2].stop()

	members := s.report().Cluster.Members
	require.Len(t, members, 3)
	require.Contains(t, members[2].Error, "no member answers at https://c")
}
