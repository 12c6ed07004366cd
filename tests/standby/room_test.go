//go:build outages

package standby

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// A copy of data that does not compress fits into the room that the standby asks for.
func TestRoomForCopy(t *testing.T) {
	t.Parallel()
	e := newPlainEtcdTrial(t, harness.EtcdPath)
	e.write("/data/", 2000, 1, 100_000)
	size := int64(e.source().mustMetric("etcd_mvcc_db_total_size_in_bytes"))

	e.b.add(dolmenProgram(t), 1, e.b.standbyFlags()...)
	volume := e.b.members[0].dir
	require.NoError(t, os.Mkdir(volume, 0o700))
	require.NoError(t, unix.Mount("tmpfs", volume, "tmpfs", 0, fmt.Sprint("mode=700,size=", 2*size)))
	t.Cleanup(func() { require.NoError(t, unix.Unmount(volume, unix.MNT_DETACH)) })
	e.b.launch()
	var missing int64
	e.b.awaitPages("lacks room", func(p *protocol.SitePage) bool {
		if p.Standby != nil {
			_, rest, _ := strings.Cut(p.Standby.Error, "the copy needs ")
			fmt.Sscanf(rest, "%d MiB more", &missing)
		}
		return missing > 0
	})
	require.Zero(t, e.source().mustMetric(closedSnapshotsMetric))

	// The reserve grows with the volume.
	enough := 2*size + (missing+64)<<20
	require.Less(t, enough, 4*size+600<<20, "the page's figure")
	require.NoError(t, unix.Mount("", volume, "", unix.MS_REMOUNT, fmt.Sprint("size=", enough)))
	e.b.start()
	e.a.put("/later", "v")
	e.b.awaitFollowing()
	require.Equal(t, 1, e.b.countLogged(copyLine))
}
