package undelete

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/kubernetes"
)

const secretKey = "/registry/secrets/n/s"

// loseOnlySecret returns a registry whose namespace and only Secret were deleted, so that nothing
// proves the key. Its members count the ended watches with count.
func loseOnlySecret(t *testing.T, count func(hasSecret bool) (int64, error), servers ...string) registry {
	r := newRegistry(t)
	for _, server := range servers {
		r.renew(server)
	}
	r.members.CountEndedWatches = func(context.Context, []*pb.Member) (int64, error) { return count(r.hasSecret()) }
	_, err := r.Put(t.Context(), secretKey, "k8s:enc:aesgcm:v1:key1:secret")
	require.NoError(t, err)
	r.remove("namespaces", "secrets")
	return r
}

// renew writes the entry of an API server.
func (r registry) renew(server string) {
	_, err := r.Put(r.t.Context(), "/registry/masterleases/"+server, "")
	require.NoError(r.t, err)
}

func (r registry) hasSecret() bool {
	res, err := r.Get(r.t.Context(), secretKey)
	require.NoError(r.t, err)
	return res.Count > 0
}

// findLease returns the lease of the Secret, which must exist.
func (r registry) findLease() clientv3.LeaseID {
	res, err := r.Get(r.t.Context(), secretKey)
	require.NoError(r.t, err)
	require.Len(r.t, res.Kvs, 1)
	return clientv3.LeaseID(res.Kvs[0].Lease)
}

func noSleep(ctx context.Context, _ time.Duration) bool { return ctx.Err() == nil }

func TestAssumedKey(t *testing.T) {
	const silent = -1
	for name, c := range map[string]struct {
		without, with int64 // the ended watches without and with the Secret
		want          kubernetes.Reason
	}{
		"readable":               {9, 9, ""},
		"unreadable":             {9, 10, kubernetes.KeyFailed},
		"a member restarts":      {9, 0, kubernetes.KeyFailed},
		"silent after the write": {9, silent, kubernetes.KeyUntestable},
		"silent":                 {silent, silent, kubernetes.KeyUntestable},
	} {
		t.Run(name, func(t *testing.T) {
			r := loseOnlySecret(t, func(hasSecret bool) (int64, error) {
				n := c.without
				if hasSecret {
					n = c.with
				}
				if n == silent {
					return 0, errors.New("no metrics")
				}
				return n, nil
			})

			result, err := r.prepare("").Write(t.Context(), Options{Sleep: noSleep})
			require.NoError(t, err)
			again, err := r.prepare("").Preview(t.Context())
			require.NoError(t, err)
			isUndecided := c.with == silent
			require.Equal(t, isUndecided, !again.IsDone(), "a second undo repeats only a test without a result")
			require.Equal(t, c.want == "", r.hasSecret())
			if c.want == "" {
				require.Len(t, result.Restored, 2)
				require.Empty(t, again.Skipped)
				require.Zero(t, r.findLease())
				return
			}

			require.Len(t, result.Restored, 1)
			require.Equal(t, []kubernetes.Remark{{Object: "Secret n/s", Reason: c.want, Detail: "aesgcm:v1:key1"}},
				result.Skipped)
			require.False(t, slices.ContainsFunc(result.Advice,
				func(a kubernetes.Advice) bool { return a.Reason == kubernetes.KeyUnknown }))
		})
	}
}

// TestKeyTestNeedsEachServer: a stalled API server ends no watch, whatever it can read.
func TestKeyTestNeedsEachServer(t *testing.T) {
	for _, working := range [][]string{{"a"}, {"a", "b"}} {
		r := loseOnlySecret(t, func(bool) (int64, error) { return 0, nil }, "a", "b")
		result, err := r.prepare("").Write(t.Context(), Options{Sleep: func(context.Context, time.Duration) bool {
			for _, server := range working {
				r.renew(server)
			}
			return true
		}})
		require.NoError(t, err)
		require.Equal(t, len(working) == 2, r.hasSecret())
		require.Len(t, result.Skipped, 2-len(working))
	}
}

// TestKeyTestWithoutServer: the API server stops after the preview, or restarts during the test.
func TestKeyTestWithoutServer(t *testing.T) {
	for name, restarts := range map[string]bool{"stopped": false, "restarted": true} {
		t.Run(name, func(t *testing.T) {
			r := loseOnlySecret(t, func(bool) (int64, error) { return 0, nil }, "a")
			r.put("services/specs/default/kubernetes", "", "")
			u := r.prepare("")
			if !restarts {
				r.remove("masterleases")
			}
			result, err := u.Write(t.Context(), Options{Sleep: instead(func() {
				if restarts && r.hasSecret() {
					r.remove("masterleases")
					r.renew("a")
				}
			})})
			require.NoError(t, err)
			require.False(t, r.hasSecret())
			require.Len(t, result.Skipped, 1)
		})
	}
}

func TestKeyTestOutlastsInterruption(t *testing.T) {
	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()
	r := loseOnlySecret(t, func(hasSecret bool) (int64, error) {
		if hasSecret {
			interrupt()
			return 1, nil
		}
		return 0, nil
	})

	result, err := r.prepare("").Write(ctx, Options{Sleep: noSleep})
	require.ErrorIs(t, err, context.Canceled)
	require.False(t, r.hasSecret())
	require.Len(t, result.Restored, 1)
}

func TestEndingWatches(t *testing.T) {
	for name, c := range map[string]struct {
		ends   func(counts, writes int) bool // whether a watch ends before a count
		writes int
		want   kubernetes.Reason
	}{
		"before the test":   {func(counts, _ int) bool { return counts < 9 }, 1, ""},
		"once in the test":  {func(counts, _ int) bool { return counts == 9 }, 2, ""},
		"from the write on": {func(_, writes int) bool { return writes > 0 }, 1, kubernetes.KeyFailed},
		"all the time":      {func(int, int) bool { return true }, 0, kubernetes.KeyUntestable},
	} {
		t.Run(name, func(t *testing.T) {
			counts, writes, ended, hadSecret := 0, 0, int64(0), false
			r := loseOnlySecret(t, func(hasSecret bool) (int64, error) {
				if hasSecret && !hadSecret {
					writes++
				}
				counts, hadSecret = counts+1, hasSecret
				if c.ends(counts, writes) {
					ended++
				}
				return ended, nil
			})

			result, err := r.prepare("").Write(t.Context(), Options{Sleep: noSleep})
			require.NoError(t, err)
			require.Equal(t, c.writes, writes)
			require.Equal(t, c.want == "", r.hasSecret())
			if c.want == "" {
				require.Len(t, result.Restored, 2)
				require.Empty(t, result.Skipped)
				return
			}
			require.Len(t, result.Skipped, 1)
			require.Equal(t, c.want, result.Skipped[0].Reason)
		})
	}
}

// TestKilledKeyTest: the value expires, and the next undo waits for that and tests it again.
func TestKilledKeyTest(t *testing.T) {
	const killed = "killed"
	isFirst := true
	r := loseOnlySecret(t, func(hasSecret bool) (int64, error) {
		if hasSecret && isFirst {
			isFirst = false
			panic(killed)
		}
		return 0, nil
	})
	require.PanicsWithValue(t, killed, func() { _, _ = r.prepare("").Write(t.Context(), Options{Sleep: noSleep}) })

	again, err := r.prepare("").Preview(t.Context())
	require.NoError(t, err)
	require.Equal(t, []kubernetes.Remark{{Object: "Secret n/s", Reason: kubernetes.HeldByTest}}, again.Holds)

	_, err = r.Revoke(t.Context(), r.findLease())
	require.NoError(t, err)
	require.False(t, r.hasSecret())
	search, err := r.tryPrepare("secret/s", 1<<20)
	require.NoError(t, err)
	result, err := search.Write(t.Context(), Options{Sleep: noSleep})
	require.NoError(t, err)
	require.Len(t, result.Restored, 1, "the expiry is not the last deletion")
	require.Zero(t, r.findLease())
}

func TestCountEndedWatches(t *testing.T) {
	r := newRegistry(t)
	c, err := remote.NewClient(&remote.Access{Endpoints: r.Endpoints(), Timeout: time.Minute})
	require.NoError(t, err)
	defer c.Close()
	ending, end := context.WithCancel(t.Context())
	for _, ctx := range []context.Context{t.Context(), ending, ending} {
		require.True(t, (<-r.Watch(ctx, "a", clientv3.WithCreatedNotify())).Created)
	}
	end()

	list, err := r.MemberList(t.Context())
	require.NoError(t, err)
	require.Eventually(t, func() bool {
		n, err := c.CountEndedWatches(t.Context(), list.Members)
		return err == nil && n == 2
	}, time.Minute, 10*time.Millisecond)

	_, err = c.CountEndedWatches(t.Context(), []*pb.Member{{ID: 0xabc, ClientURLs: c.URLs}})
	require.ErrorContains(t, err, "member abc", "another member answers at its URL")
}
