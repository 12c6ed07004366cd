package standby

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

func TestDescribeOpening(t *testing.T) {
	const (
		clientTLS = " --cert-file=c --key-file=k"
		clientCA  = clientTLS + " --trusted-ca-file=ca"
		peerCA    = " --peer-cert-file=c --peer-key-file=k --peer-trusted-ca-file=ca"
		secured   = "--join=b1" + clientCA + peerCA

		client, plain = "its client port needs no certificate", "its client port has no TLS"
		peer          = "its peer port, which exposes all data, needs no certificate"
	)
	kubeadm := site.Locks{TLS: true, Certificates: true}

	for name, test := range map[string]struct {
		source      site.Locks
		hasUsers    bool
		flags, want string
	}{
		"open source":        {site.Locks{TLS: true}, false, "--join=b1", ""},
		"defaults":           {kubeadm, false, "", client + "; " + peer},
		"accepted":           {kubeadm, false, "--standby-accept-open", ""},
		"secured":            {kubeadm, false, secured, ""},
		"files without URLs": {kubeadm, false, clientCA + peerCA, client + "; " + peer},
		"system's CAs":       {kubeadm, false, "--join=b1 --client-cert-auth" + clientTLS + peerCA, client},
		"second port":        {kubeadm, false, secured + " --listen-client-http-urls=http://[::1]:7", client},
		"generated":          {kubeadm, false, "--join=b1 --peer-auto-tls" + clientCA, peer},
		"generated, with CA": {kubeadm, false, "--join=b1 --auto-tls --trusted-ca-file=ca" + peerCA, client},
		"socket":             {kubeadm, false, "--join=b1 --listen-peer-urls=unix://peers:0" + clientCA, ""},

		"users, equal ports":  {site.Locks{Peers: site.Network}, true, "--join=b1", ""},
		"users, local peers":  {site.Locks{Peers: site.ThisMachine}, true, "", ""},
		"users, wider peers":  {site.Locks{Peers: site.ThisMachine}, true, "--join=b1", peer},
		"users, without TLS":  {site.Locks{TLS: true}, true, "--join=b1" + peerCA, plain},
		"users, local client": {site.Locks{TLS: true, Peers: site.Network}, true, "", ""},
	} {
		t.Run(name, func(t *testing.T) {
			own, _, err := config.Parse(strings.Fields(test.flags), nil, engines.DescribeAll())
			require.NoError(t, err)
			own.Complete(func() (string, error) { return "", nil })
			require.Equal(t, test.want, describeOpening(own, test.source, test.hasUsers))
		})
	}
}
