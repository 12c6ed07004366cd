package diagnosis

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/mvcc/retention"
)

// diagnoseSpace returns the problems of a cluster that uses these percentages of its quota.
func diagnoseSpace(used, history int64, change func(*Answer)) map[string]Finding {
	const percent = 1 << 30 / 100
	return diagnosePrefixes(nil, nil, func(answers []Answer) {
		for i := range answers {
			a := &answers[i]
			a.Page.Space = &retention.Space{Quota: 1 << 30, Used: used * percent, History: history * percent}
			a.Page.Compactor = protocol.CompactorNone
			setMetric(a, bytesInUse, float64(a.Page.Space.Used))
			if used >= 100 {
				a.Metrics[alarmsMetric] = series("x", 1, "server_id", "1", "alarm_type", "NOSPACE")["x"]
			}
			if change != nil {
				change(a)
			}
		}
	})
}

func TestAdviceToCompactBySize(t *testing.T) {
	t.Parallel()
	withRetention := func(a *Answer) { a.Page.Compactor = protocol.CompactorRetention }
	for name, tc := range map[string]struct {
		used, history int64
		change        func(*Answer)
		advisedBy     string
	}{
		"much room":                {45, 45, nil, ""},
		"history fills":            {55, 30, nil, "history-fills"},
		"current data fills":       {80, 35, nil, ""},
		"near the quota":           {90, 80, nil, "quota"},
		"at the quota":             {100, 80, nil, "nospace"},
		"a retention bounds it":    {60, 60, withRetention, ""},
		"a retention is too long":  {90, 80, withRetention, "quota"},
		"the mode is on":           {70, 70, func(a *Answer) { a.Page.CompactsBySize = true }, ""},
		"Kubernetes, or a standby": {90, 80, func(a *Answer) { a.Page.Compactor = protocol.CompactorOther }, ""},
		"limits by prefix":         {90, 80, func(a *Answer) { setMetric(a, protocol.PrefixRulesMetric, 1) }, ""},
		"one member runs etcd": {90, 80, func(a *Answer) {
			if a.ID == "3" {
				a.Page = nil
			}
		}, ""},
	} {
		t.Run(name, func(t *testing.T) {
			advisedBy := ""
			for key, f := range diagnoseSpace(tc.used, tc.history, tc.change) {
				if strings.Contains(f.Advice, "--auto-compaction-mode=size") {
					advisedBy += key
				}
			}
			require.Equal(t, tc.advisedBy, advisedBy)
		})
	}
}

// TestFullDespiteCompactionBySize: no advice destroys the rest of the history.
func TestFullDespiteCompactionBySize(t *testing.T) {
	t.Parallel()
	bySize := func(a *Answer) { a.Page.CompactsBySize = true }
	require.Equal(t, disarm, diagnoseSpace(100, 4, bySize)["nospace"].Command)
	near := diagnoseSpace(90, 4, bySize)["quota"]
	require.Contains(t, near.Advice, "Delete keys")
	require.NotContains(t, near.Advice, "compact")
}

// TestStandbyWithoutCompactionBySize: after a failover, its history would soon fill the quota.
func TestStandbyWithoutCompactionBySize(t *testing.T) {
	t.Parallel()
	bySize := protocol.SiteLimits{CompactsBySize: true}
	require.Len(t, protocol.TakeOverRisks(protocol.SiteLimits{}, bySize, 0), 1)
	require.Empty(t, protocol.TakeOverRisks(bySize, bySize, 0))
	require.Empty(t, protocol.TakeOverRisks(bySize, protocol.SiteLimits{}, 0))
}
