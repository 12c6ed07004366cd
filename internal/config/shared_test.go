package config

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/diagnosis"
)

func TestFlagValues(t *testing.T) {
	started, reloaded := Default(), Default()
	started.ClientTLS.ClientCertAuth, started.Backup.To = true, "/old"
	reloaded.ClientTLS.CertFile, reloaded.Backup.To, reloaded.QuotaBackendBytes = "needs a restart",
		"/new", defaultQuota

	values := started.FlagValues(diagnosis.SharedSettings(), reloaded)
	for _, name := range diagnosis.SharedSettings() {
		value, isFlag := values[name]
		require.Equal(t, name != diagnosis.TokenKey, isFlag, name)
		require.Equal(t, map[string]string{"client-cert-auth": "true", "backup-to": "/new"}[name], value, name)
	}
}
