package metrics

import (
	"math"
	"os"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// largeFileBytes is more than a segment of the raft log or a table of an engine.
const largeFileBytes = 128 << 20

// addTolerance adds the metrics that say whether the cluster survives the next failure, and how
// near this member is to one.
func (m *metricSet) addTolerance(s *Sources) {
	m.addGaugeFunc("dolmen_failure_tolerance",
		"How many more voters can fail without stopping writes. A voter already counts as failed if this member "+
			"cannot reach it, if it lags, or if it has a disk or certificate problem. Broken links between voters "+
			"also lower the number. NaN just after the member starts, and while any voter runs etcd.",
		func() float64 {
			if voters, isKnown := s.Forwarder.Voters(); isKnown {
				return float64(voters.Tolerance())
			}
			return math.NaN()
		})
	m.addGaugeFunc("dolmen_failure_tolerance_possible",
		"Number of failures that the cluster survives if all voters are healthy: 1 with three voters, 2 with five.",
		func() float64 { return float64(membership.Voters{Count: len(s.Consensus.Status().Voters)}.Possible()) })

	m.add(seriesCollector{
		prometheus.NewDesc("dolmen_disk_fault",
			"1 if the disk has the fault that the label names. The member then acts as if its disk were full. "+
				"files-gone: the member's files were deleted or replaced. unwritable: the member cannot create files. "+
				"few-inodes: the file system is running out of inodes.",
			[]string{"fault"}, nil),
		func(add func(float64, ...string)) {
			cause := s.Disks.Usage().Cause
			for _, fault := range protocol.DiskFaults() {
				add(boolValue(fault == cause), fault)
			}
		},
	}, seriesCollector{
		prometheus.NewDesc("dolmen_resource_used_ratio",
			"Used share of an operating system limit, from 0 to 1. Reaching the limit can crash the member. The "+
				"resources are memory, address-space, threads, system-files, file-size and cpu-time. A resource "+
				"without a known limit has no series.",
			[]string{"resource"}, nil),
		func(add func(float64, ...string)) {
			// A copy of all data, such as a snapshot of another member, is one file.
			_, dataBytes := s.DatabaseSizes()
			for resource, share := range machine.ReadUsedShares(os.DirFS("/"), max(dataBytes, largeFileBytes)) {
				add(share, resource)
			}
		},
	})
}
