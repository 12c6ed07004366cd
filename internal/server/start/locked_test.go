package start

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/wal"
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
					require.ErrorIs(t, checkPast(s), ErrWouldOpen, flags)
					continue
				}
				require.NoError(t, checkPast(s), flags)
				s.RecordTLS(Result{Reopened: true})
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

	newLockedStarter(t, dir, "").RecordTLS(Result{Reopened: true})
	require.ErrorContains(t, checkPast(open), "whether the member has had TLS")
	require.ErrorContains(t, checkPast(open), "remove the file")
	newLockedStarter(t, dir, "--cluster-key=k").RecordTLS(Result{Reopened: true})
	require.ErrorIs(t, checkPast(open), ErrWouldOpen)
}

func TestCertificateChecksStay(t *testing.T) {
	const (
		clients = "--cert-file=c --key-file=k --advertise-client-urls=https://a:1 --listen-client-urls=127.0.0.1:1"
		peers   = "--peer-cert-file=c --peer-key-file=k --listen-peer-urls=0.0.0.0:2"
		ca      = " --trusted-ca-file=ca"
		refused = "refused "
	)
	for name, starts := range map[string][]string{
		"lost CA":       {clients, clients + ca, refused + clients, clients + ca},
		"lost peer CA":  {peers + " --peer-trusted-ca-file=ca", refused + peers + " --client-cert-auth=false"},
		"lost key":      {"--cluster-key=k", refused + clients, refused + "--peer-auto-tls --listen-peer-urls=[::]:2"},
		"rescue":        {clients + ca, "", refused + clients},
		"explicit word": {clients + ca, clients + " --client-cert-auth=false", clients},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			require.NoError(t, os.Mkdir(datadir.MemberDir(dir), 0o700))
			for _, flags := range starts {
				flags, isRefused := strings.CutPrefix(flags, refused)
				s := newLockedStarter(t, dir, flags)
				if isRefused {
					require.ErrorIs(t, checkPast(s), ErrWouldAdmitAll, flags)
					continue
				}
				require.NoError(t, checkPast(s), flags)
				s.RecordTLS(Result{Reopened: true})
			}
		})
	}
}

// TestJoinOpensNoLocalMember: a member that began on localhost has not "run that way".
func TestJoinOpensNoLocalMember(t *testing.T) {
	dir := t.TempDir()
	require.NoError(t, os.Mkdir(datadir.MemberDir(dir), 0o700))
	log, err := wal.Create(zap.NewNop(), datadir.WALDir(dir, ""), wal.Metadata{NodeID: 1, ClusterID: 1}, wal.Options{})
	require.NoError(t, err)
	defer func() { require.NoError(t, log.Close()) }()
	open := newLockedStarter(t, dir, "--join=a")
	open.Config.Insecure = false

	require.NoError(t, log.Append(&raftpb.HardState{Term: new(uint64(1))}, nil))
	require.ErrorIs(t, checkPast(open), ErrNeedsInsecure, "as after a restore")
	require.NoError(t, log.Append(&raftpb.HardState{Term: new(uint64(2))}, nil))
	require.NoError(t, checkPast(open), "as after a run of 1.4")

	newLockedStarter(t, dir, "").RecordTLS(Result{})
	require.ErrorIs(t, checkPast(open), ErrNeedsInsecure)
	newLockedStarter(t, dir, "--join=a").RecordTLS(Result{Reopened: true})
	require.NoError(t, checkPast(open))
}

func checkPast(s Starter) error { return CheckPast(s.Config, Past{Files: files.OS()}) }

func newLockedStarter(t *testing.T, dir, flags string) Starter {
	cfg, _, err := config.Parse(append(strings.Fields(flags), "--insecure", "--data-dir="+dir), nil, nil)
	require.NoError(t, err, flags)
	cfg.Complete(func() (string, error) { return "", nil })
	return Starter{Config: cfg, Disk: filesOnly{}, Logger: zap.NewNop()}
}
