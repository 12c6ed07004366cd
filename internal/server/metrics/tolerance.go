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
		"Voters that may fail before writes stop, given the lag, disks, certificates and links of the voters "+
			"that this member reaches. NaN while a voter runs etcd, or a build before 1.0 without this metric.",
		func() float64 {
			if voters, isKnown := s.Forwarder.Voters(); isKnown {
				return float64(voters.Tolerance())
			}
			return math.NaN()
		})
	m.addGaugeFunc("dolmen_failure_tolerance_possible", "The failure tolerance that the number of voters permits.",
		func() float64 { return float64(diagnosis.Voters{Count: len(s.Consensus.Status().Voters)}.Possible()) })

	m.add(seriesCollector{
		prometheus.NewDesc("dolmen_disk_fault",
			"1 for a fault that counts like a full disk: files-gone, unwritable or few-inodes.",
			[]string{"fault"}, nil),
		func(add func(float64, ...string)) {
			cause := s.Disks.Usage().Cause
			for _, fault := range diagnosis.DiskFaults() {
				add(boolValue(fault == cause), fault)
			}
		},
	}, seriesCollector{
		prometheus.NewDesc("dolmen_resource_used_ratio",
			"Used share of a limit that ends the process: memory, address-space, threads, system-files, file-size or "+
				"cpu-time. A resource without a known limit has no series.", []string{"resource"}, nil),
		func(add func(float64, ...string)) {
			// A copy of all data, such as a snapshot of another member, is one file.
			_, dataBytes := s.DatabaseSizes()
			for resource, share := range machine.ReadUsedShares(os.DirFS("/"), max(dataBytes, largeFileBytes)) {
				add(share, resource)
			}
		},
	})
}
