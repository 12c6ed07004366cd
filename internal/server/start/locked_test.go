package start

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
)

func TestTLSRecord(t *testing.T) {
	const (
		clients = " --advertise-client-urls=https://proxy:1 --listen-client-urls="
		peers   = " --listen-peer-urls="
		certs   = "--cert-file=c --key-file=k"
		refused = "refused"
	)
	for name, starts := range map[string][]string{
		"lost certificates": {certs + clients + "0.0.0.0:1", refused + clients + "0.0.0.0:1", refused + " --join=a"},
		"HTTP port":         {certs + clients + "[::]:1", refused + " --listen-client-http-urls=10.0.0.1:2"},
		"image":             {"--auto-tls" + clients + "[::]:1", refused + " --image-defaults=dolmen"},
		"key added later":   {"--join=a", "--join=a --cluster-key=k", refused + " --join=a"},
		"peers":             {"--cluster-key=k" + peers + "0.0.0.0:2", refused + peers + "0.0.0.0:2", peers + "http://[::]:2"},
		"plain peers":       {certs + " --join=a", " --join=a" + clients + "localhost:1"},
		"behind a proxy":    {clients + "0.0.0.0:1", clients + "0.0.0.0:1"},
		"rescue": {
			certs + clients + "0.0.0.0:1", "", clients + "http://127.0.0.1:1", refused + clients + "0.0.0.0:1",
		},
		"TLS turned off": {certs + clients + "0.0.0.0:1", clients + "http://0.0.0.0:1", clients + "0.0.0.0:1"},
		"one of two URLs": {
			certs + clients + "http://10.0.0.1:1,0.0.0.0:2", refused + clients + "http://10.0.0.1:1,0.0.0.0:2",
		},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			require.NoError(t, os.Mkdir(datadir.MemberDir(dir), 0o700))
			for _, flags := range starts {
				flags, isRefused := strings.CutPrefix(flags, refused)
				s := newLockedStarter(t, dir, flags)
				if isRefused {
					require.ErrorIs(t, s.checkTLSRecord(), ErrWouldOpen, flags)
					continue
				}
				require.NoError(t, s.checkTLSRecord(), flags)
				s.RecordTLS()
			}
		})
	}
}

// TestDamagedTLSRecord: such a record is not taken for a missing one, and a start with TLS replaces
// it.
func TestDamagedTLSRecord(t *testing.T) {
	dir := t.TempDir()
	require.NoError(t, os.Mkdir(datadir.MemberDir(dir), 0o700))
	require.NoError(t, os.WriteFile(filepath.Join(datadir.MemberDir(dir), "TLS"), []byte("{"), 0o600))
	open := newLockedStarter(t, dir, "--join=a")

	newLockedStarter(t, dir, "").RecordTLS()
	require.ErrorContains(t, open.checkTLSRecord(), "whether the member has had TLS")
	require.ErrorContains(t, open.checkTLSRecord(), "remove the file")
	newLockedStarter(t, dir, "--cluster-key=k").RecordTLS()
	require.ErrorIs(t, open.checkTLSRecord(), ErrWouldOpen)
}

func newLockedStarter(t *testing.T, dir, flags string) Starter {
	cfg, _, err := config.Parse(append(strings.Fields(flags), "--data-dir="+dir), nil, nil)
	require.NoError(t, err, flags)
	cfg.Complete(func() (string, error) { return "", nil })
	return Starter{Config: cfg, Disk: filesOnly{}, Logger: zap.NewNop()}
}
