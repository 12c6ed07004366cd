package diagnosis

import (
	"maps"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const revisionMetric = "etcd_debugging_mvcc_current_revision"

// setRevisions gives the members revisions, which are the same at the second reading.
func setRevisions(answers []Answer, revisions ...float64) {
	for i := range answers {
		maps.Copy(answers[i].Metrics, series(revisionMetric, revisions[i]))
		answers[i].LaterMetrics = maps.Clone(answers[i].Metrics)
	}
}

func TestDifferentRevisions(t *testing.T) {
	const applied, committed = "etcd_server_proposals_applied_total", "etcd_server_proposals_committed_total"
	for name, c := range map[string]struct {
		change    func(a *Answer)
		suspected bool
		want      string
	}{
		"settled":           {func(*Answer) {}, true, "a has revision 7, b has revision 7, c has revision 6"},
		"no second reading": {func(a *Answer) { a.LaterMetrics = nil }, true, ""},
		"has moved on":      {func(a *Answer) { maps.Copy(a.LaterMetrics, series(revisionMetric, 7)) }, true, ""},
		"applies an entry":  {func(a *Answer) { maps.Copy(a.LaterMetrics, series(committed, 11)) }, true, ""},
		"behind":            {func(a *Answer) { maps.Copy(a.Metrics, series(applied, 9)) }, false, ""},
		"no revision":       {func(a *Answer) { delete(a.Metrics, revisionMetric) }, false, ""},
	} {
		t.Run(name, func(t *testing.T) {
			cluster := testCluster(func(answers []Answer, _ []*pb.Member) {
				setRevisions(answers, 7, 7, 6)
				c.change(&answers[2])
				require.Equal(t, c.suspected, SuspectsRevisions(answers))
			})
			require.Equal(t, c.want, cluster.describeDifferentRevisions())
		})
	}
}
