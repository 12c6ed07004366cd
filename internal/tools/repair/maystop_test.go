package repair

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// surveyed returns a cluster of the members m1 to mN, with m1 at the endpoint. The last one lags if
// lags is set.
func surveyed(t *testing.T, n int, lags bool, withoutFiles ...int) *diagnosis.Cluster {
	var list []*pb.Member
	page := "# TYPE etcd_network_active_peers gauge\n"
	for id := 1; id <= n; id++ {
		list = append(list, &pb.Member{ID: uint64(id), Name: fmt.Sprint("m", id)})
		page += fmt.Sprintf("etcd_network_active_peers{Remote=\"%d\"} 1\n", id)
	}

	var answers []diagnosis.Answer
	for id := 1; id <= n; id++ {
		fault := ""
		if slices.Contains(withoutFiles, id) {
			fault = "# TYPE dolmen_disk_fault gauge\ndolmen_disk_fault{fault=\"" + protocol.FilesGone + "\"} 1\n"
		}
		parser := expfmt.NewTextParser(model.UTF8Validation)
		metrics, err := parser.TextToMetricFamilies(strings.NewReader(page + fault))
		require.NoError(t, err)
		answers = append(answers, diagnosis.Answer{
			List: list, Metrics: metrics, Serves: true, IsEndpoint: id == 1,
			Page: &protocol.StatusPage{Member: fmt.Sprint(id), Forwards: lags && id == n},
		})
	}
	return diagnosis.NewCluster(answers, time.Now())
}

func TestAwaitMayStop(t *testing.T) {
	const second, never = time.Second, time.Hour
	for _, test := range []struct {
		name, member    string
		members         int
		lagsFrom, until time.Duration
		wait            time.Duration
		want            string
		after           time.Duration
	}{
		{"healthy", "", 3, never, never, 0, StopYes, steadyTime},
		{"another member lags", "", 3, 0, never, 0, StopNo, 0},
		{"the member itself lags", "m3", 3, 0, never, 0, StopYes, steadyTime},
		{"a fault shows late", "m1", 3, 5 * second, never, 0, StopNo, 5 * second},
		{"the fault passes", "", 3, 2 * second, 10 * second, time.Minute, StopYes, 10*second + steadyTime},
		{"the fault stays", "", 3, 0, never, time.Minute, StopNo, time.Minute},
		{"one member", "", 1, never, never, time.Minute, StopOutage, 0},
		{"two members", "m2", 2, never, never, time.Minute, StopOutage, 0},
		{"no answer", "", 0, never, never, 0, StopNo, 0},
	} {
		t.Run(test.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				began := time.Now()
				verdict, err := AwaitMayStop(t.Context(), StopQuestion{
					Member: test.member, Wait: test.wait, OnWait: func(StopVerdict) {},
					Survey: func(context.Context) (*diagnosis.Cluster, error) {
						at := time.Since(began)
						return surveyed(t, test.members, test.lagsFrom <= at && at < test.until), nil
					},
				})
				require.NoError(t, err)
				require.Equal(t, test.want, verdict.Answer, verdict.Text)
				require.Equal(t, test.after, time.Since(began))
			})
		})
	}

	_, err := judgeStop(surveyed(t, 3, false), "m4")
	require.ErrorContains(t, err, `no member is called "m4"`)
}

func TestStopOfLastCopy(t *testing.T) {
	unchecked := surveyed(t, 1, false)
	unchecked.Members[0].Unread = "EOF"
	const rescue = "No: save a snapshot now, do not restart"
	for _, test := range []struct {
		cluster      *diagnosis.Cluster
		answer, text string
	}{
		{surveyed(t, 1, false, 1), StopNo, rescue},
		{surveyed(t, 2, false, 1), StopNo, rescue},
		{surveyed(t, 2, false, 2), StopNo, rescue},
		{surveyed(t, 3, false, 1, 2), StopNo, rescue},
		{surveyed(t, 3, true, 1), StopNo, rescue},
		{surveyed(t, 3, false, 1), StopYes, "Yes"},
		{unchecked, StopNo, "may have lost its files"},
	} {
		verdict, err := judgeStop(test.cluster, "m1")
		require.NoError(t, err)
		require.Equal(t, test.answer, verdict.Answer)
		require.Contains(t, verdict.Text, test.text)
	}
}

func TestStopWithoutReturn(t *testing.T) {
	for name, change := range map[string]func(*diagnosis.Member){
		"expired certificate": func(m *diagnosis.Member) { m.CertificateDays = -1 },
		"refused certificate": func(m *diagnosis.Member) {
			m.Page.Refusals = map[string]protocol.HandshakeFailure{"1": {IsOwn: true}}
		},
		"wrong key": func(m *diagnosis.Member) {
			maps.Copy(m.Metrics, diagnosis.NewMetrics(map[string]float64{"dolmen_tls_file_outdated": 1}))
		},
		"configuration": func(m *diagnosis.Member) { m.Page.ConfigInvalid = true },
	} {
		t.Run(name, func(t *testing.T) {
			const lags = true
			for c, want := range map[*diagnosis.Cluster]string{
				surveyed(t, 3, !lags): StopNo, surveyed(t, 2, !lags): StopNo, surveyed(t, 3, lags): StopYes,
			} {
				last := c.Members[len(c.Members)-1]
				change(last)
				verdict, err := judgeStop(c, last.Name)
				require.NoError(t, err)
				require.Equal(t, want, verdict.Answer, verdict.Text)
				require.Contains(t, verdict.Text, "may not come back")
			}
		})
	}
}
