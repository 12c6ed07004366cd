package remote

import (
	"crypto/tls"
	"net"
	neturl "net/url"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestExplainMissingCertificate: the alert of a member with --client-cert-auth leads to the flags.
func TestExplainMissingCertificate(t *testing.T) {
	alert := &neturl.Error{Err: &net.OpError{Op: "remote error", Err: tls.AlertError(116)}}
	require.Equal(t, "it requires a client certificate: give --cert and --key", explainSilence(alert))
}
