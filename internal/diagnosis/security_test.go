package diagnosis

import (
	"fmt"
	"maps"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/protocol"
)

// withSecurityChecks returns the text of docs/security.md with the present table of checks.
func withSecurityChecks(text string) string {
	const head = "| check | open if |\n|---|---|\n"
	before, rest, _ := strings.Cut(text, head)
	_, after, _ := strings.Cut(rest, "\n## ")

	var rows strings.Builder
	for _, c := range SecurityChecks() {
		fmt.Fprintf(&rows, "| [`%s`](%s) | %s |\n", c.Key, strings.TrimPrefix(c.Page, "security.md"), c.Sentence)
	}
	return before + head + rows.String() + "\n## " + after
}

// hardenedCluster has three members that pass all checks with these further settings. change alters
// the answer and the entry of member b.
func hardenedCluster(settings protocol.Settings, change func(*Answer, *pb.Member)) *Cluster {
	return testCluster(func(answers []Answer, list []*pb.Member) {
		for i := range answers {
			a := &answers[i]
			own := protocol.Settings{
				"listen-client-urls": "https://0.0.0.0:1,unix:///run/s", "listen-peer-urls": "https://0.0.0.0:2",
				"cert-file": "c", "peer-cert-file": "p", "peer-trusted-ca-file": "m", "strict-security": "true",
				"audit-level": "write", "audit-policy": "block", "audit-rules": "/a=b/=all", "max-txn-ops": "",
			}
			maps.Copy(own, settings)
			a.Address = "https://" + list[i].Name
			list[i].ClientURLs = []string{a.Address}
			a.Page = &protocol.StatusPage{
				Member:   a.ID,
				Settings: map[string]protocol.Settings{a.ID: own},
				Security: &protocol.SecurityFacts{Authentication: true, ClearBackup: protocol.Open},
			}
		}
		if change != nil {
			change(&answers[1], list[1])
		}
	})
}

// checksWith returns the keys of the checks that have a state.
func checksWith(c *Cluster, state protocol.Exposure) string {
	var keys []string
	for _, r := range c.CheckSecurity() {
		if r.State == state {
			keys = append(keys, r.Key)
		}
	}
	return strings.Join(keys, " ")
}

func TestSecurityOfSettings(t *testing.T) {
	for _, test := range []struct {
		settings protocol.Settings
		open     string
	}{
		{nil, ""},
		{protocol.Settings{"listen-client-urls": "https://0.0.0.0:1,http://127.0.0.1:1"}, "client-tls"},
		{protocol.Settings{"auto-tls": "true", "cert-file": ""}, "client-tls"},
		{protocol.Settings{"listen-peer-urls": "https://0.0.0.0:1,http://0.0.0.0:2"}, "peer-tls peer-certificates"},
		{protocol.Settings{"peer-trusted-ca-file": "", "peer-client-cert-auth": "true"}, "peer-certificates"},
		{protocol.Settings{"peer-auto-tls": "true", "peer-cert-file": ""}, "peer-certificates"},
		{protocol.Settings{"strict-security": ""}, "debug-paths empty-passwords lasting-access"},
		{protocol.Settings{"audit-level": "auth"}, "audit-off"},
		{protocol.Settings{"audit-rules": "/a=all,/=none"}, "audit-exceptions"},
		{protocol.Settings{"audit-policy": ""}, "audit-drops"},
		{protocol.Settings{"backup-to": "/b"}, "backup-encryption"},
		{protocol.Settings{"backup-to": "/b", "backup-recipients": "age1"}, "backup-clear-text"},
	} {
		c := hardenedCluster(test.settings, nil)
		require.Equal(t, test.open, checksWith(c, protocol.Open), test.settings)
		require.Empty(t, checksWith(c, protocol.Unknown), test.settings)
	}
}

func TestSecurityOfOneMember(t *testing.T) {
	for want, change := range map[string]func(*Answer, *pb.Member){
		"client-tls":       func(a *Answer, _ *pb.Member) { a.Page.Security.HTTPURLs = []string{"http://b:1"} },
		"metrics-tls":      func(a *Answer, _ *pb.Member) { a.Page.Security.MetricsURLs = []string{"http://b:1"} },
		"shared-authority": func(a *Answer, _ *pb.Member) { a.Page.Security.SharedAuthority = true },
		"settings-differ":  func(a *Answer, _ *pb.Member) { a.Page.Settings["2"]["max-txn-ops"] = "5" },

		"authentication debug-paths": func(a *Answer, _ *pb.Member) { a.Page.Security.Authentication = false },

		"debug-paths empty-passwords lasting-access": func(a *Answer, _ *pb.Member) { a.Page = nil },
		"peer-tls peer-certificates debug-paths empty-passwords lasting-access audit-off": func(
			a *Answer, l *pb.Member,
		) {
			a.Page, a.Build, l.PeerURLs = nil, "etcd 3.7.3", []string{"http://b:2"}
		},
	} {
		c := hardenedCluster(nil, change)
		require.Equal(t, want, checksWith(c, protocol.Open))
		for _, r := range c.CheckSecurity() {
			require.Subset(t, []string{"b"}, r.Open)
		}
	}
}

// A member that does not tell its settings itself closes no check, even if the others know them.
func TestUnseenMemberIsNeverClosed(t *testing.T) {
	for reason, change := range map[string]func(*Answer, *pb.Member){
		"does not answer (refused)": func(a *Answer, _ *pb.Member) {
			*a = Answer{Address: a.Address, Error: "refused"}
		},
		"pages cannot be read": func(a *Answer, _ *pb.Member) { a.Page, a.Unread = nil, "EOF" },
		"did not accept":       func(a *Answer, _ *pb.Member) { a.Page = &protocol.StatusPage{Member: "2"} },
		"it runs v1.0.0":       func(a *Answer, _ *pb.Member) { a.Page.Security = nil },
	} {
		c := hardenedCluster(nil, change)
		c.Members[0].Page.Settings["2"] = c.Members[0].Page.Settings["1"]
		require.Empty(t, checksWith(c, protocol.Closed), reason)
		require.Contains(t, c.ExplainUnknown(c.Members[1]), reason)
	}

	cutOff := hardenedCluster(nil, func(a *Answer, _ *pb.Member) { a.Serves = false })
	require.Equal(t, "authentication", checksWith(cutOff, protocol.Unknown))
}

func TestSharedAuthorityIsANote(t *testing.T) {
	require.Empty(t, hardenedCluster(nil, nil).Diagnose())

	found := hardenedCluster(nil, func(a *Answer, _ *pb.Member) { a.Page.Security.SharedAuthority = true }).Diagnose()
	require.Len(t, found, 1)
	require.Equal(t, Note, found[0].Severity)
}

func TestSecurityOfKeyFile(t *testing.T) {
	for told, want := range map[protocol.Exposure]protocol.Exposure{
		protocol.Open: protocol.Open, protocol.Closed: protocol.Closed, "": protocol.Unknown,
	} {
		c := hardenedCluster(protocol.Settings{"cluster-key": "k"}, nil)
		for _, m := range c.Members {
			m.Page.Security.KeyFile = told
		}
		require.Contains(t, checksWith(c, want), "key-file")
		if want == protocol.Unknown {
			require.Contains(t, c.ExplainUnknown(c.Members[0]), "mode of its cluster key")
		}
	}
}
