package inplace

import (
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/embed"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/server"
	"github.com/dolmen-io/dolmen/internal/server/start"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/tools/migration/inplace/launch"
)

// newEtcdDirectory returns a data directory in etcd's format. tests/swap uses the real etcd.
func newEtcdDirectory(t *testing.T) string {
	cfg := embed.NewConfig()
	cfg.DataDir = t.TempDir()
	m, err := embed.Start(t.Context(), cfg)
	require.NoError(t, err)
	require.EventuallyWithT(t, func(t *assert.CollectT) {
		response, err := http.Get(m.Endpoints()[0] + "/version")
		require.NoError(t, err)
		defer response.Body.Close()
		body, _ := io.ReadAll(response.Body)
		require.Contains(t, string(body), `"etcdcluster":"3.7`)
	}, time.Minute, 10*time.Millisecond)
	require.NoError(t, m.Close(t.Context()))

	o := datadir.Options{Files: files.OS(), Logger: zap.NewNop(), DataDir: cfg.DataDir}
	o.Engines = engines.Opener{Logger: o.Logger, Free: o.FreeBytes}
	_, err = datadir.ConvertToEtcd(t.Context(), o, datadir.ConvertOptions{})
	require.NoError(t, err)
	return cfg.DataDir
}

func TestPlan(t *testing.T) {
	dir, conf := newEtcdDirectory(t), t.TempDir()
	servertest.WriteFile(t, conf, "etcd.yaml", []byte("name: from-file\ndata-dir: /data"))
	servertest.WriteFile(t, conf, "password", []byte("hunter2"))

	flags := func(args ...string) launch.Sources { return launch.Sources{Args: append(args, "--data-dir="+dir)} }
	env := func(dataDir string, environ ...string) launch.Sources {
		mounts := []launch.Mount{{Host: dir, Container: dataDir}, {Host: conf, Container: "/conf"}}
		return launch.Sources{Environ: environ, InheritsEnviron: true, Mounts: mounts}
	}
	pod := func(fields string) launch.Sources {
		from := env("/data")
		text := "{kind: Pod, spec: {containers: [{" + fields + "}]}}"
		from.Manifest = servertest.WriteFile(t, t.TempDir(), "pod.yaml", []byte(text))
		return from
	}
	validFor := func(d time.Duration) launch.Sources {
		expire := func(c *x509.Certificate) { c.NotAfter = time.Now().Add(d) }
		cert, key := servertest.NewAuthority(t, "ca").Issue("a", nil, expire).WriteFiles(t.TempDir(), "a")
		return flags("--peer-cert-file="+cert, "--peer-key-file="+key)
	}
	const bitnami, rke2 = config.BitnamiDataDir, "/var/lib/rancher/rke2/server/db/etcd"

	for _, c := range []struct {
		from    launch.Sources
		verdict Result
		pattern string
	}{
		{flags(), OK, "stop etcd and start dolmen"},
		{flags("--nickname=a"), Failed, "flags +failed .*nickname"},
		{flags("--auth-token=jwt,sign-method=RS256,priv-key=" + conf + "/password"), Failed, "flags +failed"},
		{flags("--wal-dir=" + t.TempDir()), Failed, "v2-data +unchecked"},
		{flags("--peer-cert-file=missing", "--peer-key-file=missing"), Failed, "members +unchecked"},
		{flags("--name=a", "--initial-advertise-peer-urls=http://127.0.0.1:1",
			"--initial-cluster=a=http://127.0.0.1:1,b=http://127.0.0.1:2"), Failed, "flags +failed .*only this member"},
		{validFor(time.Hour), OK, "have not expired"},
		{validFor(-time.Minute), Failed, "certificates +failed .*renew it"},
		{launch.Sources{ConfigFile: "missing"}, Unchecked, "no such file"},
		{launch.Sources{Manifest: "missing"}, Unchecked, "no such file"},
		{env("/data"), Unchecked, "would start empty"},
		{env("/data", "ETCD_CONFIG_FILE=/conf/etcd.yaml"), OK, "from-file"},
		{env("/data", "ETCD_DATA_DIR=/data", "ETCD_API_KEY=hunter2"), OK, "unrecognized .*ETCD_API_KEY"},
		{env(rke2, "ETCD_DATA_DIR="+rke2), Failed, "Do not swap"},

		{env(bitnami, "ETCD_ROOT_PASSWORD=hunter2"), OK, "image to dolmen-bitnami"},
		{env(bitnami, "ETCD_ROOT_PASSWORD_FILE=/conf/password"), OK, "image to dolmen-bitnami"},
		{env(bitnami, "ALLOW_NONE_AUTHENTICATION=yes", "ETCD_CFG_NAME=a"), Failed, "rename it to ETCD_NAME"},
		{env("/opt/bitnami/etcd/conf", "ALLOW_NONE_AUTHENTICATION=yes"), Unchecked, "may refuse the configuration"},
		{env("/data", "ETCD_DATA_DIR=/data", "ETCD_ROOT_PASSWORD=hunter2"), Failed, "flags +failed .*lock out"},
		{flags("--audit-rules=/s/*=all"), Failed, "flags +failed .*write /s/=all"},

		{pod("command: [etcd, --config-file, /conf/etcd.yaml]"), OK, "original to dolmen-etcd"},
		{pod("command: [etcd, --data-dir=/other]"), Failed, "not on a persistent volume"},
		{pod("command: [etcd]"), Unchecked, "working directory of the image"},
		{pod("command: [etcd, --name=a], env: [{name: ETCD_NAME, value: b}]"), Failed, "ETCD_NAME differs"},
		{pod("command: [sh, -c, etcd]"), Failed, "starts no member"},
		{pod("args: [--data-dir=/data]"), Failed, "starts no member"},
		{pod("args: [etcd, --data-dir=/data], livenessProbe: {exec: {command: [curl]}}"), Failed, "runs curl"},
	} {
		r := Plan(t.Context(), c.from, time.Now())
		require.Equal(t, c.verdict, r.Verdict, "%v\n%s", c.from, r)
		require.Regexp(t, c.pattern, r.String())
		require.NotContains(t, r.String(), "hunter2")
	}
}

func TestFindingsOfTheStartNeverPass(t *testing.T) {
	type check = server.ConversionCheck
	problem := func(err error) func(*check) { return func(c *check) { c.Problems = []error{err} } }
	for pattern, change := range map[string]func(*check){
		"version +failed":                problem(start.ErrOldPeer),
		"version +failed +the file":      problem(etcdfile.ErrVersion),
		"v2-data +failed":                problem(etcdfile.ErrV2Keys),
		"disk-space +failed":             problem(files.ErrNoRoom),
		"\ndata +failed +new":            problem(errors.New("new")),
		"certificates +unchecked":        problem(&server.StartError{Part: server.PartCertificates, Err: fs.ErrPermission}),
		"disk-space +unchecked +the":     func(c *check) { c.FreeBytes = -1 },
		"disk-space +unchecked .*1000 B": func(c *check) { c.NeededBytes = 1000 },
		"version +unchecked":             func(c *check) { c.ClusterVersion = "" },
		"flags +failed +conflict":        func(c *check) { c.Conflicts = []error{errors.New("conflict")} },
		"version +failed .*install etcd 3.6.11": func(c *check) {
			enabled := engine.Op{Key: engine.TableKey(engine.TableAuth, []byte("authEnabled")), Value: []byte{1}}
			c.Accounts, _ = auth.LoadRecords([]engine.Op{enabled})
			c.Peers = []start.PeerVersion{{Server: "3.6.5", Cluster: "3.6.0"}}
		},
		"members +unchecked": func(c *check) { c.Peers = []start.PeerVersion{{Err: errors.New("down")}, {}} },
	} {
		found := &check{EtcdDirectory: datadir.EtcdDirectory{MemberID: 1, ClusterVersion: "3.6.0"}}
		change(found)
		r := newReport()
		r.record(checkFlags, OK, "fine")
		r.recordConversion(config.Default(), found, time.Now())
		r.conclude("")
		require.NotEqual(t, OK, r.Verdict, pattern)
		require.Regexp(t, pattern, r.String())
	}
}

func TestProgramsAreThoseOfTheImages(t *testing.T) {
	program, err := os.Executable() // the script reads the modules of a Go program
	require.NoError(t, err)
	roots := map[string]string{imageEtcd: t.TempDir(), imageBitnami: t.TempDir()}
	for image, root := range roots {
		out, err := exec.Command("../../../../tools/layout.sh",
			strings.TrimPrefix(image, "dolmen-"), program, root).Output()
		require.NoError(t, err, "%s", out)
		require.NoError(t, filepath.Walk(root, func(path string, info fs.FileInfo, err error) error {
			if err != nil || info.IsDir() {
				return err
			}
			program := path[len(root):]
			if hasProgram(image, program) != (info.Mode()&0o100 != 0 && program != "/bin/sh") {
				return fmt.Errorf("hasProgram is wrong about %s", path)
			}
			return nil
		}))
	}
}

type forbiddenDisk struct{ files.System }

func (forbiddenDisk) Stat(string) (fs.FileInfo, error) { return nil, fs.ErrPermission }

func TestUnreadableDirectoryDoesNotCountAsSwapped(t *testing.T) {
	_, err := datadir.InspectEtcd(t.Context(), datadir.Options{Files: forbiddenDisk{files.OS()}, DataDir: t.TempDir()})
	require.ErrorIs(t, err, fs.ErrPermission)

	r := Plan(t.Context(), launch.Sources{Args: []string{"--data-dir=swap.go"}}, time.Now())
	require.Equal(t, Unchecked, r.Verdict)
	require.NotContains(t, r.String(), "already")
}
