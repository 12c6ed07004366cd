package diagnosis

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/protocol"
)

func TestRefusedPeerCertificate(t *testing.T) {
	const unknownAuthority = "x509: certificate signed by unknown authority"
	refuse := func(a []Answer, _ []*pb.Member) {
		a[0].Page.Refusals = map[string]protocol.HandshakeFailure{"3": {Error: unknownAuthority}}
		own := protocol.HandshakeFailure{Error: "bad certificate", IsOwn: true}
		a[2].Page.Refusals = map[string]protocol.HandshakeFailure{"1": own, "2": own}
	}
	c := linkedCluster("", refuse)
	require.Zero(t, c.Tolerance().Failures)
	require.Empty(t, c.Tolerance().MayStop)
	require.Contains(t, c.ObstacleToReturn(c.Members[2]), "peer certificates first")

	found := new(Caller).Report(linkedCluster("23", func(a []Answer, list []*pb.Member) {
		refuse(a, list)
		a[2].Serves, a[2].Metrics["etcd_server_has_leader"] = false, series("x", 0)["x"]
	})).Problems
	require.Len(t, found, 2)
	require.Equal(t, "c", found[0].Member)
	require.Contains(t, found[0].Sentence, unknownAuthority)
	require.Regexp(t, "--peer-cert-file.*--peer-trusted-ca-file of members a, b", found[0].Advice)
	require.NotContains(t, found[1].Advice, "firewall")
}

func TestClientCertificateOfOtherAuthority(t *testing.T) {
	found := new(Caller).Report(linkedCluster("", func(a []Answer, list []*pb.Member) {
		for i := range a {
			a[i].Address = "https://" + list[i].Name
			list[i].ClientURLs = []string{a[i].Address}
		}
		a[1] = Answer{Address: a[1].Address, Error: UnknownAuthority}
	})).Problems
	require.Len(t, found, 1)
	require.NotContains(t, found[0].Sentence, "give --cacert")
	require.Contains(t, found[0].Advice, "Its --cert-file is probably wrong")
}

func TestRescueNeedsAdministrator(t *testing.T) {
	found := new(Caller).Report(linkedCluster("", func(a []Answer, _ []*pb.Member) {
		for i := range a {
			loseFiles(&a[i])
			a[i].Metrics["dolmen_backup_failing"] = series("x", 1)["x"]
		}
	})).Problems
	require.Len(t, found, 1, "the backup fails only because the files are gone")
	require.Contains(t, found[0].Advice, "needs an administrator")
}
