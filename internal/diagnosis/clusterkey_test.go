package diagnosis

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/protocol"
)

func TestKeyReplacement(t *testing.T) {
	app := []protocol.ClientCertificate{{Subject: "CN=app", Host: "10.0.0.9"}}
	for name, test := range map[string]struct {
		files      [3]string // "" for a member that tells nothing
		oldClients []protocol.ClientCertificate
		key, text  string
	}{
		"one key":         {[3]string{"old", "old", "old"}, nil, "", ""},
		"half a step":     {[3]string{"old+new", "old", "old"}, app, "keys-differ", "a has old+new; b has old;"},
		"other order":     {[3]string{"old+new", "old+new", "new+old"}, nil, "keys-differ", "c has new+old"},
		"old client":      {[3]string{"old+new", "old+new", "old+new"}, app, "old-key-clients", `|"CN=app" at`},
		"earlier version": {[3]string{"old+new", "old+new", ""}, nil, "keys-unknown", "|member c|"},
		"trusted":         {[3]string{"old+new", "old+new", "old+new"}, nil, "next-key-step", "put the new key first"},
		"signs":           {[3]string{"new+old", "new+old", "new+old"}, nil, "next-key-step", "leave only the new key"},
	} {
		t.Run(name, func(t *testing.T) {
			found := testCluster(func(a []Answer, _ []*pb.Member) {
				for i, file := range test.files {
					a[i].Page = &protocol.StatusPage{Member: a[i].ID}
					if file != "" {
						a[i].Page.ClusterKey = &protocol.KeyUse{
							Keys: strings.Split(file, "+"), Newest: "new", OldClients: test.oldClients,
						}
					}
				}
			}).Diagnose()

			if test.key == "" {
				require.Empty(t, found)
				return
			}
			require.Len(t, found, 1)
			require.Equal(t, test.key, found[0].Key)
			require.Contains(t, "|"+found[0].reason+"|"+found[0].Advice, test.text)
		})
	}
}
