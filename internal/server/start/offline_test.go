package start

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/datadir"
)

func TestLostJoin(t *testing.T) {
	remote, local := Candidate{Place: Place{URL: "http://10.0.0.1:2380"}}, Candidate{Place: Place{URL: "http://[::1]:1"}}
	check := func(c Candidate, flags string) error {
		return newLockedStarter(t, t.TempDir(), flags).checkKeepsJoin(c)
	}

	require.ErrorIs(t, check(remote, ""), ErrLostJoin)
	require.NoError(t, check(remote, "--join=10.0.0.2"))
	require.NoError(t, check(remote, "--listen-peer-urls=http://0.0.0.0:2380"))
	require.NoError(t, check(remote, "--force-new-cluster"))
	require.NoError(t, check(local, ""))
	require.NoError(t, check(Candidate{}, ""))
}

func TestPublicKeyIsRefused(t *testing.T) {
	dir := t.TempDir()
	if !isPublic(os.TempDir()) {
		t.Skip("other users cannot reach the temporary directory")
	}
	key := filepath.Join(dir, "key")
	require.NoError(t, os.WriteFile(key, nil, 0o600))
	require.NoError(t, os.Chmod(key, 0o644))
	cfg := newLockedStarter(t, t.TempDir(), "--cluster-key="+key).Config
	const onMachine, inContainer = false, true

	require.NoError(t, CheckKeyIsPrivate(cfg, onMachine), "its directory is private")

	require.NoError(t, os.Chmod(filepath.Dir(dir), 0o755))
	require.NoError(t, os.Chmod(dir, 0o755))
	require.ErrorIs(t, CheckKeyIsPrivate(cfg, onMachine), ErrKeyIsPublic)
	require.NoError(t, CheckKeyIsPrivate(cfg, inContainer))

	require.NoError(t, os.Chmod(key, 0o640))
	require.NoError(t, CheckKeyIsPrivate(cfg, onMachine))
}

func TestLostCertificateChecks(t *testing.T) {
	const (
		tls     = "--cert-file=c --key-file=k --listen-client-urls=https://[::]:1 --advertise-client-urls=https://a:1 "
		ca      = tls + "--trusted-ca-file=ca "
		waived  = " --client-cert-auth=false"
		peers   = "--peer-cert-file=c --peer-key-file=k --peer-trusted-ca-file=ca --listen-peer-urls=https://[::]:2 "
		refused = "refused"
	)
	for name, starts := range map[string][]string{
		"revocation list": {ca + "--client-crl-file=l", refused + ca, ca + "--removed-settings=client-crl-file", ca},
		"names": {
			peers + "--peer-cert-allowed-cn=a", refused + peers, peers + "--peer-cert-allowed-hostname=a",
		},
		"rescue":      {ca + "--client-crl-file=l", "", refused + ca},
		"cluster key": {ca + "--client-crl-file=l", "--cluster-key=k"},
		"a new word":  {ca + "--client-crl-file=l", tls + waived},
		"an old word": {ca + waived, refused + tls + waived, tls + waived + " --removed-settings=trusted-ca-file"},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			require.NoError(t, os.Mkdir(datadir.MemberDir(dir), 0o700))

			for _, flags := range starts {
				flags, isRefused := strings.CutPrefix(flags, refused)
				s := newLockedStarter(t, dir, flags)
				if isRefused {
					require.ErrorIs(t, checkPast(s), ErrWouldAdmitMore, flags)
					continue
				}
				require.NoError(t, checkPast(s), flags)
				s.RecordTLS(Result{Reopened: true})
			}
		})
	}
}
