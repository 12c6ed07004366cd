package revert_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
)

// tenant is a prefix whose name does not tell that it has Kubernetes objects.
const tenant = "/tenant/"

// newObject returns an object whose kind is its folder, and whose UID is its path. rest has further
// fields, each after a comma.
func newObject(path, owner, rest string) string {
	kind, _, _ := strings.Cut(path, "/")
	if owner != "" {
		owner = fmt.Sprintf(`,"ownerReferences":[{"uid":%q}]`, owner)
	}
	return fmt.Sprintf(`{"apiVersion":"v1","kind":%q,"metadata":{"uid":%q%s}%s}`, kind, path, owner, rest)
}

// newPlan returns a plan that creates keys below tenant.
func newPlan(t *testing.T, c *revert.Client, pathsAndValues ...string) *revert.Plan {
	p := &revert.Plan{Client: c}
	t.Cleanup(func() { require.NoError(t, p.Close()) })
	for i := 0; i < len(pathsAndValues); i += 2 {
		kv := &mvccpb.KeyValue{Key: []byte(tenant + pathsAndValues[i]), Value: []byte(pathsAndValues[i+1])}
		require.NoError(t, p.Add(t.Context(), revert.Step{Change: revert.Change{After: kv}},
			func(revert.Step) error { return nil }))
	}
	return p
}

func listConfigMaps(n, padding int) (pathsAndValues []string) {
	for i := range n {
		path := fmt.Sprint("configmaps/n/", i)
		pathsAndValues = append(pathsAndValues, path, newObject(path, "absent", "")+strings.Repeat(" ", padding))
	}
	return pathsAndValues
}

// listRevisions returns the paths that each revision after since has changed.
func listRevisions(t *testing.T, c *revert.Client, since int64) (revisions []string) {
	_, err := c.ListVersions(t.Context(), revert.WithPrefix(tenant), revert.VersionOptions{},
		func(e *clientv3.Event) error {
			if n := int(e.Kv.ModRevision - since); n > len(revisions) {
				revisions = append(revisions, string(e.Kv.Key[len(tenant):]))
			} else if n > 0 {
				revisions[n-1] += " " + string(e.Kv.Key[len(tenant):])
			}
			return nil
		})
	require.NoError(t, err)
	return revisions
}

func mustNotSkip(t *testing.T) func(revert.Step) {
	return func(s revert.Step) { t.Errorf("%s is skipped: %s", s.Key(), s.Skipped) }
}

func TestObjectsComeInFamiliesAndTurns(t *testing.T) {
	t.Parallel()
	c := newClient(t)
	all := []string{"a", "plain", "secrets/n/s", "k8s:enc:aesgcm:v1:key1:x", "z", `{"kind":"no object"}`}
	for _, o := range [][3]string{
		{"apiextensions.k8s.io/customresourcedefinitions/w.a.io"},
		{"ipaddresses/10.0.0.1"},
		{"namespaces/n", "serviceaccounts/n/a"},
		{"persistentvolumeclaims/n/0", "statefulsets/n/db"},
		{"persistentvolumeclaims/n/1", "statefulsets/n/db"},
		{"persistentvolumes/v", "", `,"spec":{"claimRef":{"uid":"persistentvolumeclaims/n/0"}}`},
		{"serviceaccounts/n/a"},
		{"services/specs/n/web", "", `,"spec":{"clusterIP":"10.0.0.1"}`},
		{"statefulsets/n/db"},
	} {
		all = append(all, o[0], newObject(o[0], o[1], o[2]))
	}

	result, err := newPlan(t, c, all...).Write(t.Context(), mustNotSkip(t))
	require.NoError(t, err)
	require.Equal(t, revert.Result{Restored: 12, Transactions: 7, Previous: 1, Revision: 8}, result)

	revisions := listRevisions(t, c, 1)
	require.Equal(t, []string{
		"a z",
		"apiextensions.k8s.io/customresourcedefinitions/w.a.io",
		"serviceaccounts/n/a",
	}, revisions[:3])
	require.ElementsMatch(t, []string{
		"ipaddresses/10.0.0.1 services/specs/n/web",
		"statefulsets/n/db persistentvolumeclaims/n/0 persistentvolumeclaims/n/1 persistentvolumes/v",
	}, revisions[3:5])
	require.Equal(t, []string{"secrets/n/s", "namespaces/n"}, revisions[5:])
}

// A tenant that was copied has the same UIDs as its original.
func TestCopiesFollowTheirOwnOwner(t *testing.T) {
	t.Parallel()
	c := newClient(t)
	claim := newObject("persistentvolumeclaims/n/0", "statefulsets/n/db", "")
	owner := newObject("statefulsets/n/db", "", "")

	_, err := newPlan(t, c, "a/claim", claim, "a/owner", owner, "b/claim", claim, "b/owner", owner).
		Write(t.Context(), mustNotSkip(t))
	require.NoError(t, err)
	require.Equal(t, []string{"a/owner b/owner a/claim b/claim"}, listRevisions(t, c, 1))
}

// The values exceed the memory of a plan. The way back covers all revisions, and deletes each
// object alone too.
func TestEachObjectHasItsRevision(t *testing.T) {
	t.Parallel()
	const n = 90
	c := newClient(t)
	p := newPlan(t, c, append(listConfigMaps(n, 100<<10), "namespaces/n", newObject("namespaces/n", "", ""))...)
	put(t, c, tenant+"configmaps/n/7", "of another client")

	var skipped []string
	result, err := p.Write(t.Context(), func(s revert.Step) { skipped = append(skipped, string(s.Key())) })
	require.NoError(t, err)
	require.Equal(t, []string{tenant + "configmaps/n/7"}, skipped)
	require.Equal(t, revert.Result{Restored: n, Skipped: 1, Transactions: n, Previous: 2, Revision: 2 + n}, result)

	back, _ := undo(t, &revert.Undo{
		Client: c, Keys: revert.WithPrefix(tenant), Preview: result.Revision,
		Target: revert.State{Revision: result.Previous},
	})
	require.Equal(t, n, back.Deleted)
	revisions := listRevisions(t, c, result.Revision)
	require.Len(t, revisions, n)
	require.Equal(t, "namespaces/n", revisions[0])
}

// cancellingKV ends a context during the nth request.
type cancellingKV struct {
	clientv3.KV
	n      atomic.Int32
	cancel func()
}

func (kv *cancellingKV) Do(ctx context.Context, op clientv3.Op) (clientv3.OpResponse, error) {
	if kv.n.Add(-1) == 0 {
		kv.cancel()
	}
	return kv.KV.Do(ctx, op)
}

func TestInterruptionCountsObjectsInFlight(t *testing.T) {
	t.Parallel()
	c := newClient(t)
	p := newPlan(t, c, listConfigMaps(100, 0)...)
	ctx, cancel := context.WithCancel(t.Context())
	kv := &cancellingKV{KV: c.KV, cancel: cancel}
	kv.n.Store(20)
	c.KV = kv

	result, err := p.Write(ctx, mustNotSkip(t))
	require.ErrorIs(t, err, context.Canceled)
	n := len(listRevisions(t, c, 1))
	require.Equal(t, revert.Result{Restored: n, Transactions: n, Previous: 1, Revision: int64(1 + n)}, result)
}

func TestObjectsWithinLimitOnKeys(t *testing.T) {
	t.Parallel()
	c := newClient(t, "--prefix-limits="+tenant+"=3keys")
	var target int64
	for i := range 3 {
		target = put(t, c, fmt.Sprint(tenant, "configmaps/n/", i), newObject(fmt.Sprint("configmaps/n/", i), "", ""))
	}
	now := remove(t, c, tenant, clientv3.WithPrefix())
	for i := range 3 {
		now = put(t, c, fmt.Sprint(tenant, "jobs/n/", i), newObject(fmt.Sprint("jobs/n/", i), "", ""))
	}

	result, _ := undo(t, &revert.Undo{
		Client: c, Keys: revert.WithPrefix(tenant), Preview: now, Target: revert.State{Revision: target},
	})
	require.Equal(t, revert.Result{Restored: 3, Deleted: 3, Transactions: 6, Previous: now, Revision: now + 6}, result)
}

// If all requests in flight competed for the rate, the last would wait for three seconds.
func TestObjectsAtRate(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	c := newClient(t, "--prefix-limits="+tenant+"=5/s")
	c.Timeout = 1500 * time.Millisecond

	result, err := newPlan(t, c, listConfigMaps(25, 0)...).Write(t.Context(), mustNotSkip(t))
	require.NoError(t, err)
	require.Equal(t, 25, result.Restored)
}

func TestWriteInTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		errUnknown := errors.New("no answer")
		var begun atomic.Int32
		results, done := make(chan error), make(chan error)
		go func() {
			done <- revert.WriteInTurns(t.Context(), 9, func(i int) bool { return i%3 > 0 },
				func(context.Context, int) error { begun.Add(1); return <-results })
		}()
		finish := func(err error, want int) {
			results <- err
			synctest.Wait()
			require.EqualValues(t, want, begun.Load())
		}

		// The fourth family waits for the first three.
		finish(nil, 3)
		finish(nil, 3)
		finish(nil, 6)

		// A refusal must not hide that the outcome of another write is unknown.
		finish(rpctypes.ErrGRPCPermissionDenied, 6)
		finish(errUnknown, 6)
		finish(rpctypes.ErrGRPCPermissionDenied, 6)
		require.ErrorIs(t, <-done, errUnknown)
	})
}
