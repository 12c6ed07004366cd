package diagnosis

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestExpiredCertificateInTable(t *testing.T) {
	t.Parallel()
	for left, want := range map[Number]string{-2: "expired 2 s ago", -3 * 86400: "expired 3 d ago"} {
		rows := Tabulate([]*Member{{CertificateDays: -1, CertificateSeconds: left}})
		require.Contains(t, rows[1], want)
	}
}
