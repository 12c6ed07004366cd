package integration

import (
	"encoding/binary"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// TestImportFromEtcdctl imports what the real etcdctl prints for a real etcd.
func TestImportFromEtcdctl(t *testing.T) {
	t.Parallel()
	dolmen, err := harness.DolmenPath()
	must(t, err)
	etcdctl, err := harness.EtcdctlPath()
	must(t, err)
	source := harness.Start(t, harness.Etcd, harness.Options{})
	target := harness.Start(t, harness.Dolmen, harness.Options{})
	from, ctx := newClient(t, source.Endpoint())
	to, _ := newClient(t, target.Endpoint())

	want := map[string]string{"color": "blue", "empty": "", "\xff键": "\x00\r\n"}
	for key, value := range want {
		_, err := from.Put(ctx, "/staging/"+key, value)
		must(t, err)
	}
	lease, err := from.Grant(ctx, 600)
	must(t, err)
	_, err = from.Put(ctx, "/staging/lock", "me", clientv3.WithLease(lease.ID))
	must(t, err)

	get := func(flags ...string) []byte {
		args := []string{"--endpoints", source.Endpoint(), "get", "/staging/", "--prefix", "-w", "json"}
		out, err := exec.CommandContext(ctx, etcdctl, append(args, flags...)...).Output()
		must(t, err)
		return out
	}
	importFile := func(content []byte, prefix string) string {
		file := filepath.Join(t.TempDir(), "keys.json")
		must(t, os.WriteFile(file, content, 0o600))
		return runCommand(t, nil, dolmen, "import", file, "--endpoints", target.Endpoint(), "--yes",
			"--prefix=/staging/", "--to-prefix", prefix)
	}
	read := func(prefix string) map[string]string {
		res, err := to.Get(ctx, prefix, clientv3.WithPrefix())
		must(t, err)
		found := map[string]string{}
		for _, kv := range res.Kvs {
			found[strings.TrimPrefix(string(kv.Key), prefix)] = string(kv.Value)
		}
		return found
	}

	require.Regexp(t, `(?s)without --keys-only.*exit status 1`, importFile(get("--keys-only"), "/a/"))
	require.Regexp(t, `(?s)only 1 of 4 keys.*exit status 1`, importFile(get("--limit=1"), "/a/"))
	require.Empty(t, read("/"))

	powerShell := []byte{0xff, 0xfe}
	for _, c := range strings.ReplaceAll(string(get()), "\n", "\r\n") {
		powerShell = binary.LittleEndian.AppendUint16(powerShell, uint16(c))
	}
	for prefix, file := range map[string][]byte{"/plain/": get(), "/hex/": get("--hex"), "/windows/": powerShell} {
		require.Regexp(t, `(?s)does not have their lease: 1.*Wrote 3 keys.*exit status 0`, importFile(file, prefix))
		require.Equal(t, want, read(prefix))
	}
	require.Contains(t, importFile(get(), "/production"), "Only one of --prefix and --to-prefix ends with a slash")
}
