package integration

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// TestPastTools deletes a prefix on a cluster of each kind, looks at it with history and diff, and
// takes it back with undo: by time where the members know times, and by revision otherwise.
func TestPastTools(t *testing.T) {
	dolmen, err := harness.DolmenPath()
	must(t, err)
	for _, kind := range []harness.Kind{harness.Dolmen, harness.Etcd} {
		t.Run(kind.String(), func(t *testing.T) {
			t.Parallel()
			const maxRequest = 100_000
			server := harness.Start(t, kind,
				harness.Options{Args: []string{fmt.Sprint("--max-request-bytes=", maxRequest)}})
			client, ctx := newClient(t, server.Endpoint())
			run := func(args ...string) (out, errs string, status int) {
				cmd := exec.CommandContext(ctx, dolmen, append(args, "--endpoints", server.Endpoint())...)
				var stdout, stderr bytes.Buffer
				cmd.Stdout, cmd.Stderr = &stdout, &stderr
				if err := cmd.Run(); cmd.ProcessState == nil {
					t.Fatal(err)
				}
				return stdout.String(), stderr.String(), cmd.ProcessState.ExitCode()
			}
			// awaitSample waits until a member of Dolmen has recorded when a revision was current.
			// A record of TIMES ends with the revision and a checksum.
			awaitSample := func(revision int64) {
				if kind == harness.Etcd {
					return
				}
				require.Eventually(t, func() bool {
					content, err := os.ReadFile(filepath.Join(server.DataDir, "member", "TIMES"))
					return err == nil && len(content) > 20 &&
						binary.BigEndian.Uint64(content[len(content)-12:]) >= uint64(revision)
				}, memberPatience, 20*time.Millisecond)
			}

			const keys = 250
			lease, err := client.Grant(ctx, 600)
			must(t, err)
			for i := range keys {
				_, err := client.Put(ctx, fmt.Sprintf("app/%03d", i), fmt.Sprint("value ", i),
					clientv3.WithLease(lease.ID))
				must(t, err)
			}
			want, err := client.Get(ctx, "app/", clientv3.WithPrefix())
			must(t, err)
			awaitSample(want.Header.Revision)
			good := time.Now()
			_, err = client.Delete(ctx, "app/", clientv3.WithPrefix())
			must(t, err)
			put, err := client.Put(ctx, "app/new", "value")
			must(t, err)
			awaitSample(put.Header.Revision)

			out, errs, status := run("history", "app/007")
			require.Zero(t, status, errs)
			lines := strings.Split(out, "\n")
			require.Len(t, lines, 4, out)
			require.Regexp(t, fmt.Sprintf(`^%d .* 7 B       %016x$`, want.Kvs[7].ModRevision, lease.ID), lines[1])
			require.Regexp(t, fmt.Sprintf(`^%d .* deleted   -$`, want.Header.Revision+1), lines[2])
			require.Equal(t, kind == harness.Dolmen, strings.Contains(lines[2], good.Format(time.DateOnly)), lines[2])

			from := good.Format(time.RFC3339Nano)
			out, errs, status = run("diff", "--prefix", "app/", "--from", from)
			if kind == harness.Etcd {
				require.Equal(t, 1, status)
				require.Contains(t, errs, "only Dolmen members know the times of revisions; give a revision instead")
				from = fmt.Sprint(want.Header.Revision)
				out, errs, status = run("diff", "--prefix", "app/", "--from", from)
			}
			require.Zero(t, status, errs)
			require.True(t,
				strings.HasSuffix(out, fmt.Sprintf("\n+ app/new  5 B\n1 created, 0 changed, %d deleted\n", keys)), out)

			out, errs, status = run("undo", "--prefix", "app/", "--to", from, "--yes", "--include-leased")
			require.Zero(t, status, errs)
			require.Contains(t, out, fmt.Sprintf("Restored %d and deleted 1 key in 3 transactions", keys))
			got, err := client.Get(ctx, "app/", clientv3.WithPrefix())
			must(t, err)
			require.Len(t, got.Kvs, keys)
			for i, kv := range got.Kvs {
				require.Equal(t, want.Kvs[i].Key, kv.Key)
				require.Equal(t, want.Kvs[i].Value, kv.Value)
				require.Equal(t, int64(lease.ID), kv.Lease)
			}
			out, errs, status = run("undo", "--prefix", "app/", "--to", from, "--yes")
			require.Zero(t, status, errs)
			require.Contains(t, out, "There is nothing to write.")

			// A transaction has no room for the largest value that a put takes.
			for n, err := maxRequest, rpctypes.ErrRequestTooLarge; err != nil; n-- {
				require.ErrorIs(t, err, rpctypes.ErrRequestTooLarge)
				_, err = client.Put(ctx, "large/1", strings.Repeat("x", n))
			}
			put, err = client.Put(ctx, "large/2", "value")
			must(t, err)
			_, err = client.Delete(ctx, "large/", clientv3.WithPrefix())
			must(t, err)
			out, errs, status = run("undo", "--prefix", "large/", "--to", fmt.Sprint(put.Header.Revision), "--yes")
			require.Zero(t, status, errs)
			require.Contains(t, out, "Restored 2 and deleted 0 keys")

			// Of three keys that were deleted, two were written again, and one of these was deleted
			// again.
			step := func(prefix string, keys ...string) (revision int64) {
				for _, key := range keys {
					op := clientv3.OpPut("between/"+key, "value")
					if prefix == "-" {
						op = clientv3.OpDelete("between/" + key)
					}
					res, err := client.Txn(ctx).Then(op).Commit()
					must(t, err)
					revision = res.Header.Revision
				}
				return revision
			}
			begin := step("+", "1", "2", "3")
			end := step("-", "1", "2", "3")
			step("+", "2", "3", "new")
			step("-", "2")
			out, errs, status = run("undo", "--prefix", "between/", "--changed-between",
				fmt.Sprintf("%d,%d", begin, end), "--yes")
			require.Zero(t, status, errs)
			require.Contains(t, out,
				"+ between/1  5 B\n! between/2  5 B  skipped: it has changed again since\n1 created, 0 changed, 0 deleted, 1 skipped\n")

			got, err = client.Get(ctx, "app/", clientv3.WithPrefix())
			must(t, err)
			_, err = client.Compact(ctx, got.Header.Revision)
			must(t, err)
			_, errs, status = run("undo", "--prefix", "app/", "--to", "2")
			require.Equal(t, 1, status)
			require.Contains(t, errs,
				fmt.Sprintf(
					"the cluster has its history from revision %d on\nIf the cluster has a continuous backup, add its target", got.Header.Revision))
		})
	}
}

// An undo neither revives a released lock nor deletes a held one.
func TestUndoLeavesLocks(t *testing.T) {
	t.Parallel()
	m := harness.Start(t, harness.Dolmen, harness.Options{NoFsync: true})
	client := clientOf(t, m.Endpoint())
	lock := func() *concurrency.Mutex {
		session, err := concurrency.NewSession(client)
		require.NoError(t, err)
		t.Cleanup(session.Orphan)
		mutex := concurrency.NewMutex(session, "/app/lock")
		require.NoError(t, mutex.Lock(testContext(t)))
		return mutex
	}

	first := lock()
	released := first.Key()
	good, err := client.Put(testContext(t), "/app/color", "red")
	require.NoError(t, err)
	require.NoError(t, first.Unlock(testContext(t)))
	held := lock().Key()
	_, err = client.Put(testContext(t), "/app/color", "blue")
	require.NoError(t, err)

	undo := []string{"undo", "--endpoints=" + m.Endpoint(), "--prefix=/app/",
		fmt.Sprint("--to=", good.Header.Revision), "--yes"}
	out := mustRunDolmen(t, undo...)
	locks, err := client.Get(testContext(t), "/app/lock", clientv3.WithPrefix())
	require.NoError(t, err)
	require.Len(t, locks.Kvs, 1)
	require.Equal(t, held, string(locks.Kvs[0].Key))
	require.Equal(t, 2, strings.Count(out, "skipped: it belongs to the owner of its lease"), out)
	require.Contains(t, out, "Restored 1 and deleted 0 keys")

	out = mustRunDolmen(t, append(undo, "--include-leased")...)
	require.Contains(t, out, "+ "+released+"  0 B  with lease ")
	require.Contains(t, out, "- "+held+"  0 B  taken from the owner of lease ")
}
