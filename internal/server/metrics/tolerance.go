package metrics

import (
	"math"
	"os"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
)

// largeFileBytes is more than a segment of the raft log or a table of an engine.
const largeFileBytes = 128 << 20

// addTolerance adds the metrics that say whether the cluster survives the next failure, and how
// near this member is to one.
func (m *metricSet) addTolerance(s *Sources) {
	m.addGaugeFunc("dolmen_failure_tolerance",
		"How many more voters can fail without stopping writes. A voter counts as failed already if this member "+
			"cannot reach it, or if it has a problem with lag, its disk or its certificates. Broken links between "+
			"voters also lower the number. NaN just after the start, and while any voter runs etcd or a Dolmen build "+
			"that predates this metric (before 1.0).",
		func() float64 {
			if voters, isKnown := s.Forwarder.Voters(); isKnown {
				return float64(voters.Tolerance())
			}
			return math.NaN()
		})
	m.addGaugeFunc("dolmen_failure_tolerance_possible",
		"The value of dolmen_failure_tolerance when all voters are healthy: 1 for three voters, 2 for five.",
		func() float64 { return float64(diagnosis.Voters{Count: len(s.Consensus.Status().Voters)}.Possible()) })

	m.add(seriesCollector{
		prometheus.NewDesc("dolmen_disk_fault",
			"1 if the disk has this fault, which the member treats like a lack of space. The faults are "+
				"files-gone (the member's files were deleted or replaced), unwritable (it cannot create files) and "+
				"few-inodes.",
			[]string{"fault"}, nil),
		func(add func(float64, ...string)) {
			cause := s.Disks.Usage().Cause
			for _, fault := range diagnosis.DiskFaults() {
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
