package console

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/diagnosis"
)

func TestOverviewWithReplicas(t *testing.T) {
	member := func(name string, role diagnosis.Role, quota float64) *diagnosis.Member {
		return &diagnosis.Member{Name: name, Role: role, Answer: diagnosis.Answer{Metrics: diagnosis.NewMetrics(
			map[string]float64{"etcd_mvcc_db_total_size_in_bytes": 100, "etcd_server_quota_backend_bytes": quota})}}
	}
	dead := &diagnosis.Member{Name: "r2", Role: diagnosis.ReplicaRole, Answer: diagnosis.Answer{Error: "refused"}}
	members := []*diagnosis.Member{member("r1", diagnosis.ReplicaRole, 10), dead, member("a", "leader", 1000)}
	problems := []Problem{{Key: memberDown, Severity: diagnosis.Warning, Member: "r2"}}

	body := new(reader).newOverview(&Status{
		Cluster: &diagnosis.Cluster{Members: members}, Problems: problems, Findings: problems, Unlisted: members[:1],
	}, time.Now()).Body.(*overviewPage)
	require.Equal(t, "1 of 2 read replicas down", body.Health.Headline)
	require.Equal(t, levelWarning, body.Members[0].Level)
	require.Contains(t, body.Unlisted, "Read replicas not shown: 1 healthy")
	require.Equal(t, levelGood, body.Data.Level)
}
