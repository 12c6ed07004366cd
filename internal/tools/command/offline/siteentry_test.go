package offline

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/site"
	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

func TestDumpSiteEntry(t *testing.T) {
	secret := site.AppendPair(nil, []byte("root"), []byte("hash"))
	for want, e := range map[string]site.Entry{
		"site action=users data=(10 bytes) guard=0 request_id=1f": {Kind: site.Users, Body: secret},
		"site action=chunk sequence=2 data=(10 bytes)":            {Kind: site.Chunk, Sequence: 2, Body: secret},

		"leases=[{ID=a TTL=5}]":  {Kind: site.Leases, Body: site.AppendLease(nil, 10, 5)},
		"compact revision=7":     {Kind: site.Compact, Revision: 7},
		`unreadable error="site`: {Kind: site.SetRecord, Body: secret},
		"unreadable":             {Kind: 99},
	} {
		require.Contains(t, formatter{values: true}.decodeNormalEntry(state.EncodeSiteEntry(&e, 31)).String(), want)
	}
}

// loseEngine leaves all data of a stopped member to its raft log, as an early crash does.
func loseEngine(t *testing.T, dir string) {
	at := datadir.NewLayout(files.OS(), dir, "")
	format, err := datadir.ReadFormat(files.OS(), at.Format)
	require.NoError(t, err)
	entries, err := os.ReadDir(at.Member)
	require.NoError(t, err)
	for _, e := range entries {
		stays := e.Name() == "PROGRESS" || e.Name() == "SETTINGS"
		if path := filepath.Join(at.Member, e.Name()); path != at.WAL && !stays {
			require.NoError(t, os.RemoveAll(path))
		}
	}
	format.Format, format.Directory = 1, ""
	require.NoError(t, files.WriteJSON(files.OS(), at.Format, format))
}

func TestToolsAtStandby(t *testing.T) {
	slowtest.Skip(t)
	ctx, dir := t.Context(), t.TempDir()
	connect := func(endpoints []string) *clientv3.Client {
		client, err := clientv3.New(clientv3.Config{Endpoints: endpoints})
		require.NoError(t, err)
		t.Cleanup(func() { client.Close() })
		return client
	}
	must := func(_ any, err error) { t.Helper(); require.NoError(t, err) }

	source := connect(embedtest.Start(t).Endpoints())
	must(source.Put(ctx, "copied", "secret"))
	flags := []string{"--data-dir=" + dir, "--standby-of=" + source.Endpoints()[0], "--backup-to=file://" + t.TempDir()}
	standby := embedtest.Start(t, flags...)
	must(source.Put(ctx, "followed", "secret"))
	must(connect(standby.Endpoints()).Get(ctx, "followed"))

	c := commandtest.New(t, "dolmen", "reset-password", "--bcrypt-cost=4", "--data-dir="+dir)
	reset := ResetPasswordCommand(&c.Process)
	reset.SetIn(strings.NewReader("new"))
	require.Equal(t, command.StatusFailed, c.Run(reset).Status)
	require.Contains(t, c.Errs.String(), "a standby site accepts no changes of users")
	require.NoError(t, standby.Close(ctx))

	dump := call(t, command.StatusOK, "wal", "dump", "--data-dir="+dir, "--kind=site").Out.String()
	require.Regexp(t, `(?s)=set_record.*=chunk.*=install.*=changes revision=3 .*"followed"`, dump)
	require.NotContains(t, dump, "secret")

	for _, isOnlyInLog := range []bool{false, true} {
		if isOnlyInLog {
			loseEngine(t, dir)
		}
		call(t, command.StatusOK, "check", "--data-dir="+dir)
		err := ConvertToEtcd(ctx, &c.Process, DataDirFlags{data: dir}, command.FormatSimple)
		require.ErrorContains(t, err, "two sites")

		into := []string{"--data-dir=" + t.TempDir(), "--storage-engine=memory"}
		call(t, command.StatusOK, append([]string{"snapshot", "restore", dir, "--skip-hash-check"}, into...)...)
		put, err := connect(embedtest.Start(t, into...).Endpoints()).Put(ctx, "own", "")
		require.NoError(t, err, "a restored standby is an ordinary cluster")
		require.EqualValues(t, 4, put.Header.Revision%100_000, "a restore keeps the last digits")
	}

	forced := connect(embedtest.Start(t, append(flags, "--force-new-cluster")...).Endpoints())
	must(source.Put(ctx, "later", ""))
	all, err := forced.Get(ctx, "", clientv3.WithPrefix())
	require.NoError(t, err)
	require.Len(t, all.Kvs, 3, "a forced standby goes on following")
}
