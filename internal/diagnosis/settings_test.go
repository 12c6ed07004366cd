package diagnosis

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/protocol"
)

// clusterWith has the members a, b and c with these values of a flag. a tells them all.
func clusterWith(flag string, values [3]string, change func([]Answer)) *Cluster {
	return testCluster(func(a []Answer, _ []*pb.Member) {
		a[0].Page = &protocol.StatusPage{Member: "1", Settings: map[string]protocol.Settings{
			"1": {flag: values[0]}, "2": {flag: values[1]}, "3": {flag: values[2]},
		}}
		if change != nil {
			change(a)
		}
	})
}

func TestCorrections(t *testing.T) {
	for _, test := range []struct {
		flag   string
		values [3]string
		want   string
	}{
		{"quota-backend-bytes", [3]string{"8", "", "8"}, "b: DOLMEN_QUOTA_BACKEND_BYTES=8"},
		{"quota-backend-bytes", [3]string{"8", "", ""}, "a: DOLMEN_QUOTA_BACKEND_BYTES="},
		{"client-cert-auth", [3]string{"", "", "true"},
			"a: DOLMEN_CLIENT_CERT_AUTH=true, b: DOLMEN_CLIENT_CERT_AUTH=true"},
		{"backup-recipients", [3]string{"y", "x", "x"}, "a: DOLMEN_BACKUP_RECIPIENTS=x"},
		{"backup-to", [3]string{"/a $b", "/a $b", ""}, `c: DOLMEN_BACKUP_TO="/a \$b"`},
		{"cert-file", [3]string{"/a.crt", "/b.crt", "/c.crt"}, ""},
		{"cert-file", [3]string{"/all/a.crt", "/all/b.crt", ""}, "c: DOLMEN_CERT_FILE=/all/c.crt"},
		{"auth-token", [3]string{"jwt,priv-key=a,sign-method=ES256", "jwt,sign-method=ES256,priv-key=b", ""},
			"c: DOLMEN_AUTH_TOKEN=jwt,priv-key=a,sign-method=ES256"},
		{"listen-client-urls", [3]string{
			"http://127.0.0.1:1,https://0.0.0.0:2", "https://0.0.0.0:2", "http://0.0.0.0:2,https://0.0.0.0:2",
		},
			"c: DOLMEN_LISTEN_CLIENT_URLS=https://0.0.0.0:2"},
		{"election-timeout", [3]string{"500", "", ""}, "a: DOLMEN_ELECTION_TIMEOUT="},
		{"heartbeat-interval", [3]string{"50", "", ""}, ""},
	} {
		c := clusterWith(test.flag, test.values, nil)
		var got []string
		for _, m := range c.Members {
			for _, s := range c.Corrections(m) {
				got = append(got, m.Name+": "+s.Line())
			}
		}
		require.Equal(t, test.want, strings.Join(got, ", "), test.values)

		differs := func(i int) bool {
			first := protocol.Settings{test.flag: test.values[0]}
			return len(first.Differing(protocol.Settings{test.flag: test.values[i]})) > 0
		}
		require.Equal(t, test.want != "", differs(1) || differs(2), test.values)
	}
}

// TestStoppedMemberBreaksATie: the advice must not turn around when a member of the majority stops.
func TestStoppedMemberBreaksATie(t *testing.T) {
	c := clusterWith("quota-backend-bytes", [3]string{"", "8", ""}, func(a []Answer) {
		a[2] = Answer{Address: a[2].Address, Error: "refused"}
	})
	require.Empty(t, c.Corrections(c.Members[0]))
	require.Equal(t, []Setting{NewSetting("quota-backend-bytes", "")}, c.Corrections(c.Members[1]))

	forSuccessor, _ := c.SettingsFor("c", c.Members[2])
	require.Empty(t, forSuccessor)
}

// TestSettingsFor: member c is lost.
func TestSettingsFor(t *testing.T) {
	for values, want := range map[[3]string]string{
		{"/own.crt", "/own.crt", "/old.crt"}: "/own.crt",
		{"/1.crt", "/2.crt", "/3.crt"}:       "/3.crt",
		{"/a.crt", "/b.crt", ""}:             "/c.crt",
	} {
		c := clusterWith("cert-file", values, func(a []Answer) {
			a[2] = Answer{Address: a[2].Address, Error: "refused"}
		})
		require.Empty(t, c.Corrections(c.Members[2]))
		settings, known := c.SettingsFor("c", c.Members[2])
		require.True(t, known)
		require.Equal(t, []Setting{NewSetting("cert-file", want)}, settings)
	}

	_, known := testCluster(nil).SettingsFor("c", nil)
	require.False(t, known)
}

// TestSettingsWithoutFlag: a new member is told about allowed common names of clients, which its
// command line cannot have.
func TestSettingsWithoutFlag(t *testing.T) {
	require.Empty(t, testCluster(nil).SettingsWithoutFlag())

	c := clusterWith("client-cert-allowed-cn", [3]string{"app", "app", "app"}, func([]Answer) {})
	texts := c.SettingsWithoutFlag()
	require.Len(t, texts, 1)
	require.Contains(t, texts[0], "client-transport-security.allowed-cn")
}

// TestBackupKeepAdvice: no advice spreads a number without a unit.
func TestBackupKeepAdvice(t *testing.T) {
	for name, test := range map[string]struct {
		values      [3]string
		corrections string
		successor   string
	}{
		"different ones":  {[3]string{"30", "30s", "30s"}, "a:unit b:unit c:unit", "0s"},
		"no unit":         {[3]string{"30", "30", "30"}, "", "0s"},
		"one corrected":   {[3]string{"48h0m0s", "30s", "30s"}, "b:48h0m0s c:48h0m0s", "48h0m0s"},
		"two corrected":   {[3]string{"30", "0s", ""}, "a:0s c:0s", "0s"},
		"short with unit": {[3]string{"1m0s", "1m0s", ""}, "a: b:", ""},
		"whole hours":     {[3]string{"", "12h0m0s", "12h0m0s"}, "a:12h0m0s", "12h0m0s"},
	} {
		t.Run(name, func(t *testing.T) {
			c := clusterWith("backup-keep", test.values, func([]Answer) {})
			var got []string
			for _, m := range c.Members {
				for _, s := range c.Corrections(m) {
					if strings.Contains(s.Manual, "unit") {
						s.Value = "unit"
					}
					got = append(got, m.Name+":"+s.Value)
				}
			}
			require.Equal(t, test.corrections, strings.Join(got, " "))
			settings, _ := c.SettingsFor("d", nil)
			if test.successor == "" { // the default
				require.Empty(t, settings)
			} else {
				require.Equal(t, []Setting{NewSetting("backup-keep", test.successor)}, settings)
			}
		})
	}
}
