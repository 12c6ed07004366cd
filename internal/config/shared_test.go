package config

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/protocol"
)

func TestFlagValues(t *testing.T) {
	started, reloaded := Default(), Default()
	started.ClientTLS.ClientCertAuth, started.Backup.To = true, "/old"
	reloaded.ClientTLS.CertFile, reloaded.Backup.To, reloaded.QuotaBackendBytes = "needs a restart",
		"/new", defaultQuota

	values := started.FlagValues(protocol.SharedSettings(), reloaded)
	for _, name := range protocol.SharedSettings() {
		value, isFlag := values[name]
		require.Equal(t, name != protocol.TokenKey, isFlag, name)
		require.Equal(t, map[string]string{"client-cert-auth": "true", "backup-to": "/new"}[name], value, name)
	}
}
