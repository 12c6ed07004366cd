package server

import (
	"crypto/x509"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// TestStatusWithRefusedCertificate: the cluster is healthy, so the advice concerns the certificate.
func TestStatusWithRefusedCertificate(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	r := startRevoking(t, func(*config.Config) {})
	revoked := r.ca.Issue("alice", nil)
	rewrite(t, r.cfg.ClientTLS.CRLFile, r.ca.RevocationList(revoked))
	expired := r.ca.Issue("alice", nil, func(c *x509.Certificate) { c.NotAfter = time.Now().Add(-time.Minute) })

	for pair, want := range map[*servertest.Pair]string{
		revoked: diagnosis.RefusedCertificate, expired: diagnosis.ExpiredCertificate,
	} {
		access := &remote.Access{Endpoints: r.ClientURLs()[:1], SkipVerify: true}
		access.Cert, access.Key = pair.WriteFiles(t.TempDir(), "client")
		client, err := remote.NewClient(access)
		require.NoError(t, err)
		defer client.Close()

		var report *diagnosis.Report
		require.Eventually(t, func() bool { // the member reads the list soon
			report = client.Survey(r.ctx, remote.SurveyOptions{Timeout: remote.QuickTimeout}).Report("")
			return report.Cluster.Members[0].Error == want
		}, testPatience, time.Millisecond)
		require.Len(t, report.Problems, 1)
		require.Contains(t, report.Problems[0].Advice, "new certificate")
	}
}

// TestCommandWithoutQuorum: a restarted member answers only "dolmen status" until it has a leader.
func TestCommandWithoutQuorum(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newFleet(t, config.EngineMemory, 3)
	for i := range 3 {
		f.stopClean(i)
	}
	f.open(0)

	access := &remote.Access{Endpoints: f.members[0].ClientURLs()[:1]}
	require.ErrorContains(t, access.CheckEndpoints(t.Context()), "until a majority of the members runs")
}
