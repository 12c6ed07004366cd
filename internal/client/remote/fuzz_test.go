package remote

import (
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// fixedPages answers each request with the page of its path.
type fixedPages map[string]string

func (p fixedPages) RoundTrip(r *http.Request) (*http.Response, error) {
	return &http.Response{StatusCode: http.StatusOK, Body: io.NopCloser(strings.NewReader(p[r.URL.Path]))}, nil
}

// FuzzMemberPages: any metrics and any status page give a report. A member's console reads the
// pages of other members, so a panic would end that member.
func FuzzMemberPages(f *testing.F) {
	const metrics = "# TYPE etcd_server_id gauge\netcd_server_id{server_id=\"a1\"} 1\netcd_server_has_leader 1\n" +
		"etcd_server_is_leader 1\netcd_server_quota_backend_bytes 0\netcd_mvcc_db_total_size_in_use_in_bytes NaN\n" +
		"dolmen_member_disk_level{server_id=\"b2\",name=\"b\"} 2\n"
	for _, page := range []string{
		`{"cluster":"c","member":"a1","leader":"a1","members":[{"id":161,"name":"a","client_urls":["http://a:1"]},{"id":178}]}`,
		`{"member":"a1","move":{},"force":{},"site":{},"samples":[{}],"settings":{"a1":{},"b2":null},"top":{},"security":{}}`,
		`{"site":{"role":"standby","other":{},"standbys":[{}]},"members":[null]}`,
		`null`,
	} {
		f.Add(metrics, page)
	}
	f.Add("a{", "{")

	f.Fuzz(func(t *testing.T, metrics, page string) {
		access := &Access{Endpoints: []string{"http://a:1"}}
		client := &Client{Access: access, HTTP: &http.Client{
			Transport: fixedPages{"/metrics": metrics, protocol.StatusPath: page},
		}}
		s := &surveyor{client: client, anonymous: client, logIn: func() string { return "" }}
		a := diagnosis.Answer{Address: access.Endpoints[0], IsEndpoint: true, Serves: true}
		if client.readMetrics(t.Context(), a.Address, &a) != nil || s.readStatusPage(t.Context(), &a) != nil {
			return
		}

		survey := Survey{Cluster: diagnosis.NewCluster([]diagnosis.Answer{a}, time.Unix(1e9, 0)), access: access}
		require.NotEmpty(t, survey.Members)
		require.NotNil(t, survey.Report(""))
	})
}
