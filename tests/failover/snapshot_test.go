//go:build outages

package failover

import (
	"regexp"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// TestSnapshotsBetweenVersions sends a snapshot from each program to each other one. It is packed
// only between two members of Dolmen.
func TestSnapshotsBetweenVersions(t *testing.T) {
	t.Parallel()
	const etcd, released, current = 0, 1, 2
	old := harness.BuildLatestRelease(t)
	options := harness.Options{Program: old, Args: []string{"--snapshot-count=100", "--snapshot-catchup-entries=10"}}
	c := startCluster(t, harness.Dolmen, options, harness.Etcd)
	c.Members[current].Stop()
	c.Members[current].SetProgram("")
	c.Restart(current)

	send := func(from, to int) (isPacked bool) {
		c.missWrites(to, from, 1000) // after a gap above 5,000, etcd serves nobody until the next write
		require.Contains(t, c.Members[to].Log(), "applied snapshot", "from member %d to member %d", from, to)
		sizes := sentBytes.FindAllStringSubmatch(c.Members[from].Log(), -1)
		if len(sizes) == 0 {
			return false // etcd logs another line
		}
		size, err := strconv.Atoi(sizes[len(sizes)-1][1])
		require.NoError(t, err)
		return size < 1<<20 // the store has a value of this size that compresses well
	}

	// A sender retains its log for a while, so each one restarts as a receiver before it sends again.
	for _, pair := range [][2]int{
		{etcd, released}, {released, etcd}, {etcd, current}, {current, released}, {released, current}, {current, etcd},
	} {
		isPacked := pair[0] != etcd && pair[1] != etcd
		require.Equal(t, isPacked, send(pair[0], pair[1]), "from member %d to member %d", pair[0], pair[1])
	}
}

var sentBytes = regexp.MustCompile(`"sending a snapshot to a member .*"total-bytes":(\d+)`)
