package diagnosis

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/protocol"
)

func TestClientCertificateNote(t *testing.T) {
	const metric = "dolmen_tls_client_certificate_expiry_seconds"
	const expires = "a client's certificate expires in less than 30 days"
	soon := time.Unix(24*60*60, 0)
	app := protocol.ClientCertificate{Subject: "CN=app", Host: "192.0.2.1", Expires: soon}
	var many []protocol.ClientCertificate
	for i := range 20 {
		many = append(many, protocol.ClientCertificate{Subject: fmt.Sprint("CN=", i), Expires: soon})
	}

	// report returns the problems if the members b and c tell these certificates.
	report := func(value float64, ofB, ofC []protocol.ClientCertificate) []Reported {
		return (&Caller{}).Report(testCluster(func(a []Answer, _ []*pb.Member) {
			for i, told := range map[int][]protocol.ClientCertificate{1: ofB, 2: ofC} {
				a[i].Metrics[metric] = series("x", value)["x"]
				a[i].Page = &protocol.StatusPage{Member: a[i].ID, ClientCertificates: told}
			}
		})).Problems
	}
	require.Empty(t, report(0, nil, nil))

	for name, tc := range map[string]struct {
		ofB, ofC []protocol.ClientCertificate
		want     string
	}{
		"names are withheld": {want: "^" + expires + "$"},
		"members are combined": {
			[]protocol.ClientCertificate{app}, []protocol.ClientCertificate{{Expires: soon.Add(-time.Hour)}, app},
			"^" + expires + ` \(one without a name, valid until 1970-01-01 23:00 UTC; ` +
				`"CN=app" at 192.0.2.1, valid until 1970-01-02 00:00 UTC\)$`,
		},
		"expired": {ofC: []protocol.ClientCertificate{app, {Expires: time.Unix(-1, 0)}}, want: "has expired"},
		"many":    {ofB: many, want: `\(("CN=\d+"[^;]*; ){5}and others\)$`},
		"a name stays text": {
			ofB:  []protocol.ClientCertificate{{Subject: "CN={member}\x1b[2J\n\"", Expires: soon}},
			want: `\("CN=\{member\}\\x1b\[2J\\n\\"", valid`,
		},
	} {
		t.Run(name, func(t *testing.T) {
			found := report(float64(soon.Unix()), tc.ofB, tc.ofC)
			require.Len(t, found, 1)
			require.Equal(t, Note, found[0].Severity)
			require.Regexp(t, tc.want, found[0].Sentence)
		})
	}
}
