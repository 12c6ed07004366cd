package undelete

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/kubernetes"
	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/past"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
)

// registry plays the part of Kubernetes on a real member.
type registry struct {
	t *testing.T
	*revert.Client
}

func newRegistry(t *testing.T, flags ...string) registry {
	client, err := clientv3.New(clientv3.Config{Endpoints: embedtest.Start(t, flags...).Endpoints()})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, client.Close()) })
	r := registry{t: t, Client: &revert.Client{Client: client, Timeout: time.Minute}}
	r.put("namespaces/n", "", "")
	return r
}

// put writes an object whose UID is its path. meta and rest are further fields, each after a comma.
func (r registry) put(path, meta, rest string) int64 {
	res, err := r.Put(context.Background(), "/registry/"+path,
		fmt.Sprintf(`{"apiVersion":"v1","kind":"K","metadata":{"uid":%q%s}%s}`, path, meta, rest))
	require.NoError(r.t, err)
	return res.Header.Revision
}

func (r registry) remove(prefixes ...string) {
	for _, prefix := range prefixes {
		_, err := r.Delete(r.t.Context(), "/registry/"+prefix, clientv3.WithPrefix())
		require.NoError(r.t, err)
	}
}

func (r registry) tryPrepare(object string, maxBytes int) (*Undo, error) {
	s, err := kubernetes.ParseSelection("", "n", "", object)
	require.NoError(r.t, err)
	c, err := past.Open(r.t.Context(), past.Config{
		Client: r.Client,
		LogIn:  func() (past.Members, error) { return past.Members{}, errors.New("no login") },
	}, NeededKeys(s))
	require.NoError(r.t, err)
	return Prepare(r.t.Context(), c, Request{Selection: s, MaxBytes: maxBytes})
}

func (r registry) prepare(object string) *Undo {
	_, err := r.tryPrepare(object, 1000)
	require.ErrorIs(r.t, err, kubernetes.ErrTooLarge)
	u, err := r.tryPrepare(object, 1<<20)
	require.NoError(r.t, err)
	_, err = u.Preview(r.t.Context())
	require.NoError(r.t, err)
	return u
}

func (r registry) compact() {
	_, err := r.Compact(r.t.Context(), r.put("health", "", ""))
	require.NoError(r.t, err)
}

func ownedBy(path string) string { return `,"ownerReferences":[{"uid":"` + path + `"}]` }

// instead returns a Sleep that calls fn and does not wait.
func instead(fn func()) func(context.Context, time.Duration) bool {
	return func(context.Context, time.Duration) bool { fn(); return true }
}

func TestWaitsThroughCompaction(t *testing.T) {
	r := newRegistry(t, "--max-txn-ops=16")
	_, err := r.tryPrepare("", 1<<20)
	var missing *NotFoundError
	require.ErrorAs(t, err, &missing)
	require.True(t, missing.Exists)
	for i := range 120 {
		r.put(fmt.Sprint("configmaps/n/", i), "", "")
	}
	r.put("jobs/n/b", ownedBy("configmaps/n/0"), "")
	r.put("jobs/n/a", ownedBy("jobs/n/b"), "")
	r.compact()
	r.put("namespaces/n", `,"deletionTimestamp":"now"`, "")

	u := r.prepare("")
	r.compact()
	_, err = r.tryPrepare("", 1<<20)
	require.ErrorAs(t, err, &missing)
	require.Positive(t, missing.Oldest.Revision)

	var pauses []time.Duration
	result, err := u.Write(t.Context(), Options{
		OnWait:  func([]kubernetes.Remark) { r.remove("configmaps", "jobs", "namespaces") },
		OnPause: func(d time.Duration) { pauses = append(pauses, d) },
		Sleep:   instead(r.compact),
	})
	require.NoError(t, err)
	require.Len(t, result.Restored, 123)
	require.Equal(t, "Namespace n", result.Restored[122].Object)
	require.Equal(t, []time.Duration{kubernetes.WatchDelay}, pauses)
}

func TestObjectThatIsDeletedAgain(t *testing.T) {
	r := newRegistry(t)
	r.put("jobs/n/expired", "", "")
	r.remove("namespaces", "jobs")

	deletions := 0
	result, err := r.prepare("").Write(t.Context(), Options{Sleep: instead(func() { r.remove("jobs"); deletions++ })})
	require.NoError(t, err)
	require.Equal(t, 3, deletions)
	require.Equal(t, []kubernetes.Remark{{Object: "Job n/expired", Reason: kubernetes.DeletedAgain}}, result.Skipped)
	require.Len(t, result.Restored, 1, "only the namespace has stayed")
}

// TestNamespaceThatWaitsForItsOwnServer: the undo ends the deletion itself.
func TestNamespaceThatWaitsForItsOwnServer(t *testing.T) {
	r := newRegistry(t)
	r.put("configmaps/n/c", "", "")
	r.put("namespaces/n", `,"deletionTimestamp":"now"`,
		`,"status":{"conditions":[{"type":"NamespaceDeletionDiscoveryFailure","status":"True"}]}`)

	result, err := r.prepare("").Write(t.Context(), Options{
		OnWait: func(holds []kubernetes.Remark) {
			if len(holds) > 0 {
				r.remove("configmaps")
			}
		},
		Sleep: instead(func() {}),
	})
	require.NoError(t, err)
	require.Len(t, result.Restored, 2)
	require.Equal(t, kubernetes.Stuck, result.Notes[0].Reason)
}

// TestNamespaceThatAppearsMeanwhile: GitOps creates it while the user reads the preview.
func TestNamespaceThatAppearsMeanwhile(t *testing.T) {
	r := newRegistry(t)
	r.put("configmaps/n/c", "", "")
	r.remove("namespaces", "configmaps")
	u := r.prepare("")
	r.put("namespaces/n", `,"uid":"new"`, "")

	result, err := u.Write(t.Context(), Options{Sleep: instead(func() {})})
	require.NoError(t, err)
	require.True(t, result.IsBlocked)
	require.Zero(t, result.Revision)
}

func TestIdleGarbageCollector(t *testing.T) {
	r := newRegistry(t)
	r.put("deployments/n/d", "", "")
	r.put("replicasets/n/r", ownedBy("deployments/n/d"), "")
	r.remove("deployments")

	waits := 0
	result, err := r.prepare("deploy/d").Write(t.Context(),
		Options{Sleep: instead(func() {}), OnWait: func(holds []kubernetes.Remark) { waits += len(holds) }})
	require.NoError(t, err)
	require.Equal(t, 1, waits)
	require.Len(t, result.Restored, 1)
}

// racingKV calls race just before the first transaction with conditions.
type racingKV struct {
	clientv3.KV
	race func()
}

func (kv *racingKV) Do(ctx context.Context, op clientv3.Op) (clientv3.OpResponse, error) {
	if conditions, _, _ := op.Txn(); len(conditions) > 0 && kv.race != nil {
		kv.race()
		kv.race = nil
	}
	return kv.KV.Do(ctx, op)
}

func TestRaceForPorts(t *testing.T) {
	for name, c := range map[string]struct {
		taken, want string // bitmaps
		skipped     int
	}{"another port": {"Ag==", "Aw==", 0}, "the same port": {"AQ==", "AQ==", 1}} {
		r := newRegistry(t)
		setPorts := func(data string) { r.put("ranges/servicenodeports", "", `,"range":"30-39","data":"`+data+`"`) }
		setPorts("")
		r.put("services/specs/n/s", "", `,"spec":{"ports":[{"nodePort":30}]}`)
		r.remove("namespaces", "services")

		r.KV = &racingKV{r.KV, func() { setPorts(c.taken) }}
		result, err := r.prepare("").Write(t.Context(), Options{Sleep: instead(func() {})})
		require.NoError(t, err)
		require.Len(t, result.Skipped, c.skipped, name)
		require.Len(t, result.Restored, 2-c.skipped, name)

		res, err := r.Get(t.Context(), "/registry/ranges/servicenodeports")
		require.NoError(t, err)
		require.Contains(t, string(res.Kvs[0].Value), c.want, name)
	}
}

func TestEachFamilyHasItsTransaction(t *testing.T) {
	r := newRegistry(t)
	for i := range 40 {
		r.put(fmt.Sprint("configmaps/n/", i), "", "")
	}
	r.put("deployments/n/web", "", "")
	r.put("replicasets/n/new", ownedBy("deployments/n/web"), "")
	r.put("jobs/n/last", "", "")
	r.remove("namespaces", "configmaps", "deployments", "replicasets", "jobs")

	result, err := r.prepare("").Write(t.Context(), Options{Sleep: instead(func() {})})
	require.NoError(t, err)

	stored, err := r.Get(t.Context(), "/registry/", clientv3.WithPrefix())
	require.NoError(t, err)
	created, configMaps := map[string]int64{}, map[int64]bool{}
	for _, kv := range stored.Kvs {
		folder := strings.Split(string(kv.Key), "/")[2]
		created[folder] = max(created[folder], kv.CreateRevision)
		if folder == "configmaps" {
			configMaps[kv.CreateRevision] = true
		}
	}
	require.Len(t, configMaps, 40)
	require.Less(t, created["configmaps"], created["deployments"])
	require.Equal(t, created["deployments"], created["replicasets"])
	require.Less(t, created["deployments"], created["namespaces"])
	require.Equal(t, stored.Header.Revision, result.Revision)
}

func TestLargeFamilyIsSplit(t *testing.T) {
	writes := make([]kubernetes.Write, 3*revert.MaxSteps)
	for i := range writes {
		writes[i] = kubernetes.Write{Conditions: map[string]int64{fmt.Sprint(i): 0}}
	}
	require.Equal(t, revert.MaxSteps, measureBatch(writes))
}

// Nothing proves the key of the only Secret. The undo writes it once, and nothing beside it.
func TestUnprovenKey(t *testing.T) {
	const key = "/registry/secrets/n/s"
	r := newRegistry(t)
	_, err := r.Put(t.Context(), key, "k8s:enc:aesgcm:v1:key1:secret")
	require.NoError(t, err)
	r.remove("namespaces", "secrets")

	u := r.prepare("")
	preview, err := u.Preview(t.Context())
	require.NoError(t, err)
	result, err := u.Write(t.Context(), Options{Sleep: instead(func() {})})
	require.NoError(t, err)
	require.Empty(t, result.Skipped)
	for _, advice := range [][]kubernetes.Advice{preview.Advice, result.Advice} {
		checks := map[kubernetes.Reason][]kubernetes.Command{}
		for _, a := range advice {
			if a.IsCheck() {
				checks[a.Reason] = a.Commands
			}
		}
		require.Equal(t, map[kubernetes.Reason][]kubernetes.Command{
			kubernetes.KeyUnknown: {{"kubectl", "get", "secret/s", "-n", "n"}},
			kubernetes.TakeBack:   {{"ctl", "del", key}},
		}, checks)
	}

	stored, err := r.Get(t.Context(), "/registry/", clientv3.WithPrefix())
	require.NoError(t, err)
	require.Len(t, stored.Kvs, 2)
	require.EqualValues(t, 1, stored.Kvs[1].Version)
	require.Zero(t, stored.Kvs[1].Lease)
}
