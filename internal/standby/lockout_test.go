package standby

import (
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/state/site"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

func TestDescribeLockOuts(t *testing.T) {
	const refuses, demands, distrusted = "would refuse the certificate", "demands certificates", "would not trust"
	source, other := servertest.NewAuthority(t, "source"), servertest.NewAuthority(t, "other")
	caFile := func(a *servertest.Authority) string { return servertest.WriteFile(t, t.TempDir(), "ca.crt", a.PEM()) }
	access := remote.Access{CACert: caFile(source)}
	access.Cert, access.Key = source.Issue("reader", nil).WriteFiles(t.TempDir(), "reader")
	reader, err := access.TLSConfig()
	require.NoError(t, err)

	for name, test := range map[string]struct {
		issuer, trusted *servertest.Authority
		sourceDemands   bool
		want            []string
	}{
		"the source's CA":       {source, source, true, nil},
		"another CA":            {other, other, true, []string{refuses, distrusted}},
		"trusts another CA":     {source, other, true, []string{refuses}},
		"issued by another CA":  {other, source, true, []string{distrusted}},
		"only the standby asks": {source, source, false, []string{demands}},
		"neither asks":          {source, nil, false, nil},
	} {
		t.Run(name, func(t *testing.T) {
			cfg := certs.Config{Role: "client", Logger: zap.NewNop(), Now: time.Now, Resolver: net.DefaultResolver}
			cfg.CertFile, cfg.KeyFile = test.issuer.Issue("standby", []string{"b1"}).WriteFiles(t.TempDir(), "own")
			if test.trusted != nil {
				cfg.TrustedCAFile = caFile(test.trusted)
			}
			own, err := certs.Open(cfg)
			require.NoError(t, err)

			risks := describeLockOuts(own, reader, site.Locks{TLS: true, Certificates: test.sourceDemands})
			require.Len(t, risks, len(test.want))
			for i, text := range test.want {
				require.Contains(t, risks[i], text)
			}
		})
	}
}
