package kubernetes

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// These tests check the decisions. `make test-undelete` checks them against Kubernetes.

const (
	encrypted   = "k8s:enc:aescbc:v1:key:\x01"
	terminating = `,"deletionTimestamp":"2026-01-01T00:00:00Z"`
)

// stored returns an object in JSON. meta and rest are further fields, each after a comma.
func stored(uid, meta, rest string) string {
	return fmt.Sprintf(`{"apiVersion":"v1","kind":"K","metadata":{"uid":%q%s}%s}`, uid, meta, rest)
}

func plain(uid string) string { return stored(uid, "", "") }

func owned(uid, owner string) string {
	return stored(uid, `,"ownerReferences":[{"controller":true,"uid":"`+owner+`"}]`, "")
}

func storedVolume(policy, phase, claimUID string) string {
	return stored("v", "", fmt.Sprintf(`,"status":{"phase":%q},"spec":{"persistentVolumeReclaimPolicy":%q,`+
		`"claimRef":{"namespace":"n","name":"c","uid":%q}}`, phase, policy, claimUID))
}

// store has values by their keys below the registry.
type store map[string]string

func (s store) with(more store) store {
	all := store{}
	maps.Copy(all, s)
	maps.Copy(all, more)
	return all
}

// read is a ReadState.
func (s store) read(isWanted func([]byte) bool, fn func(*mvccpb.KeyValue) error) error {
	for path, value := range s {
		if key := []byte(DefaultRegistry + path); isWanted(key) {
			if err := fn(&mvccpb.KeyValue{Key: key, Value: []byte(value)}); err != nil {
				return err
			}
		}
	}
	return nil
}

// trial runs the plans of a recovery on a store.
type trial struct {
	t        *testing.T
	recovery *Recovery
	old, now store
	progress Progress
}

func newTrial(t *testing.T, selected string, old, now store) *trial {
	r, err := NewRecovery(selection(t, selected), RecoveryOptions{MaxBytes: 1 << 20, StateName: "7"}, old.read)
	require.NoError(t, err)
	return &trial{t, r, old, now.with(nil), Progress{Now: time.Unix(60, 0), Written: map[string]int{}}}
}

func (tr *trial) plan() *Plan {
	keys, prefixes := tr.recovery.Needs()
	var present []*mvccpb.KeyValue
	read := func(isNeeded func(key []byte) bool) {
		for path, value := range tr.now {
			if key := DefaultRegistry + path; isNeeded != nil && isNeeded([]byte(key)) {
				present = append(present, &mvccpb.KeyValue{
					Key: []byte(key), Value: []byte(value),
					CreateRevision: int64(tr.progress.Written[key]), ModRevision: 9,
				})
			}
		}
	}
	read(func(key []byte) bool {
		return slices.Contains(keys, string(key)) ||
			slices.ContainsFunc(prefixes, func(p string) bool { return strings.HasPrefix(string(key), p) })
	})
	read(tr.recovery.NeedsMore(present))
	return tr.recovery.Plan(present, tr.progress)
}

// write applies writes, and returns their keys and the delays of the waves.
func (tr *trial) write(writes []Write) string {
	var words []string
	var delay time.Duration
	for _, w := range writes {
		if w.Delay != delay {
			delay, words = w.Delay, append(words, w.Delay.String())
		}
		for _, r := range w.Reservations {
			path := strings.TrimPrefix(r.Key, DefaultRegistry)
			merged, ok := r.Apply([]byte(tr.now[path]))
			require.True(tr.t, ok)
			tr.now[path], words = string(merged), append(words, r.allocation.String())
		}
		for _, put := range w.Puts {
			require.Contains(tr.t, w.Conditions, put.Key)
			path := strings.TrimPrefix(put.Key, DefaultRegistry)
			tr.now[path], words = string(put.Value), append(words, path)
			if put.Object != "" {
				tr.progress.Written[put.Key]++
			}
		}
	}
	return strings.Join(words, " ")
}

func listReasons(remarks ...[]Remark) (reasons []Reason) {
	for _, r := range slices.Concat(remarks...) {
		reasons = append(reasons, r.Reason)
	}
	return reasons
}

const (
	claimPath, volumePath  = claims + "/n/c", volumes + "/v"
	servicePath, portsPath = services + "/n/s", ranges + "/servicenodeports"
	addressPath, ipsPath   = addresses + "/10.0.0.1", ranges + "/serviceips"
	definitionPath         = definitions + "/ws.a.io"
)

var (
	namespace  = store{"namespaces/n": plain("n")}
	deployment = namespace.with(store{
		"deployments/n/d": plain("d"), "replicasets/n/r": owned("r", "d"), "pods/n/p": owned("p", "r"),
	})
	boundClaim = stored("c", "", `,"spec":{"volumeName":"v"}`)

	portService = stored("s", "",
		`,"spec":{"clusterIP":"10.0.0.1","selector":{"a":"b"},"ports":[{"nodePort":30000},{"nodePort":30000}]}`)
	freePorts  = store{portsPath: stored("", "", `,"range":"30000-30100"`)}
	oldService = store{
		servicePath: portService,
		addressPath: stored("a", "", `,"spec":{"parentRef":{"resource":"services","namespace":"n","name":"s"}}`),
	}
)

func TestPlan(t *testing.T) {
	withPolicy := func(policy string) store {
		return store{claimPath: boundClaim, volumePath: storedVolume(policy, "Bound", "c")}
	}
	widgets := namespace.with(store{
		definitionPath: plain("crd"), "a.io/ws/n/w": stored("w", `,"finalizers":["f"]`, ""),
	})

	for name, c := range map[string]struct {
		selected string
		old, now store
		writes   string
		reasons  []Reason
		contains store // parts of the values afterwards
	}{
		"the namespace is last": {
			selected: "n", old: deployment.with(store{
				"secrets/n/s": encrypted, "events/n/e": plain("e"), "configmaps/other/c": plain("o"),
				"configmaps/n/leaving": stored("l", terminating, ""), "clusterroles/c": owned("c", "n"),
				claims + "/n/ephemeral": owned("eph", "p"),
			}),
			writes: "deployments/n/d replicasets/n/r secrets/n/s namespaces/n clusterroles/c",
		},
		"a chain of owners": {
			selected: "n", now: store{definitionPath: plain("crd")},
			old:     widgets.with(deployment).with(store{"deployments/n/d": owned("d", "w"), "secrets/n/s": encrypted}),
			writes:  "a.io/ws/n/w deployments/n/d 2s replicasets/n/r secrets/n/s namespaces/n",
			reasons: []Reason{FinalizerRan},
		},
		"a kind": {
			selected: "|ws", now: namespace, old: widgets.with(store{
				"a.io/ws/n/child": owned("child", "w"), "configmaps/n/c": owned("c", "child"), "secrets/n/s": encrypted,
			}),
			writes:  definitionPath + " a.io/ws/n/w 2s a.io/ws/n/child 1m7s configmaps/n/c",
			reasons: []Reason{FinalizerRan, OwnerUnknown},
		},
		"an encrypted owner": {
			selected: "n||w/w", old: store{"a.io/ws/n/w": encrypted, "configmaps/n/c": stored("c",
				`,"ownerReferences":[{"apiVersion":"a.io/v1","kind":"W","name":"w","uid":"w"}]`, "")},
			writes: "a.io/ws/n/w 2s configmaps/n/c", reasons: []Reason{MarkUnknown},
		},
		"no definition": {selected: "n", old: widgets, writes: "namespaces/n", reasons: []Reason{ContainerMissing}},
		"a new owner": {
			selected: "n", old: deployment, now: namespace.with(store{"deployments/n/d": plain("new")}),
			reasons: []Reason{Replaced, OwnerMissing},
		},
		"an owner has tidied up": {
			selected: "n", old: deployment, now: namespace.with(store{"deployments/n/d": plain("d")}),
		},
		"pods without a controller": {
			selected: "n", old: store{
				"pods/n/a": stored("a", "", `,"spec":{"nodeName":"gone"},"status":{"podIP":"x","qosClass":"Burstable"}`),
				"pods/n/b": stored("b", "", `,"status":{"phase":"Succeeded"}`),
			},
			writes: "pods/n/a pods/n/b", contains: store{
				"pods/n/a": `"spec":{},"status":{"phase":"Pending","qosClass":"Burstable"}`, "pods/n/b": "Succeeded",
			},
		},

		"a Service": {
			selected: "n", old: oldService.with(store{endpoints + "/n/s": plain("e")}),
			now:      freePorts.with(store{ipsPath: stored("", "", `,"range":"10.0.0.0/24","data":"AQ=="`)}), // stale
			writes:   "30000 " + addressPath + " " + servicePath,
			contains: store{addressPath: "1970-01-01T00:01:00Z", portsPath: "AQ=="},
		},
		"addresses in a bitmap": {
			selected: "n", old: store{servicePath: portService},
			now:    freePorts.with(store{ipsPath: stored("", "", `,"range":"10.0.0.0/24"`)}),
			writes: "10.0.0.1 30000 " + servicePath,
		},
		"a port without a Service yet": {
			selected: "n", old: oldService, reasons: []Reason{PortTaken},
			now: store{portsPath: stored("", "", `,"range":"30000-30100","data":"AQ=="`)},
		},
		"an address without a Service yet": {
			selected: "n", old: oldService, now: freePorts.with(store{addressPath: plain("x")}),
			reasons: []Reason{AddressTaken},
		},
		"another Service": {
			selected: "n", old: oldService, now: freePorts.with(store{services + "/x/s": portService}),
			reasons: []Reason{AddressTaken},
		},
		"no bitmap":            {selected: "n", old: oldService, reasons: []Reason{CannotReserve}},
		"an encrypted Service": {selected: "n", old: store{servicePath: encrypted}, reasons: []Reason{Unreadable}},

		"a reclaimed volume": {
			selected: "n", old: withPolicy("Delete"), writes: claimPath, reasons: []Reason{Reclaimed},
			contains: store{claimPath: `"spec":{}`},
		},
		"a volume that is not yet reclaimed": {
			selected: "n", old: withPolicy("Delete"), now: store{volumePath: storedVolume("Delete", "Released", "c")},
			writes: volumePath + " " + claimPath, reasons: []Reason{Protected, MayBeReclaimed},
			contains: store{volumePath: "Retain", claimPath: boundClaim},
		},
		"a retained volume": {
			selected: "n", old: withPolicy("Retain"), writes: volumePath + " " + claimPath,
			reasons: []Reason{VolumeRemoved},
		},
		"a volume of another claim": {
			selected: "n", old: withPolicy("Retain"), now: store{volumePath: storedVolume("Retain", "Bound", "x")},
			reasons: []Reason{VolumeTaken},
		},
		"a new claim": {
			selected: "n", old: withPolicy("Delete"), now: withPolicy("Delete").with(store{claimPath: plain("new")}),
			writes: volumePath, reasons: []Reason{NewClaim, VolumeLeft, Protected},
		},
		"a volume alone": {
			selected: "||pv/v", old: withPolicy("Delete"), writes: volumePath,
			reasons: []Reason{VolumeRemoved, Protected}, contains: store{volumePath: "Retain"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			tr := newTrial(t, c.selected, c.old, c.now)
			p := tr.plan()
			require.Equal(t, c.reasons, listReasons(p.Holds, p.Skipped, p.Notes))
			require.Equal(t, c.writes, tr.write(slices.Concat(p.Safeguards, p.Writes)))
			for path, part := range c.contains {
				require.Contains(t, tr.now[path], part)
			}
			require.True(t, tr.plan().IsDone())
		})
	}
}

func TestHolds(t *testing.T) {
	old := deployment.with(store{claimPath: boundClaim, volumePath: storedVolume("Delete", "Bound", "c")})
	tr := newTrial(t, "n", old, old.with(store{"namespaces/n": stored("n", terminating, "")}))
	p := tr.plan()
	require.Equal(t, "[Namespace n: it is still terminating]", fmt.Sprint(p.Holds))
	require.Equal(t, volumePath, tr.write(p.Safeguards))
	require.Equal(t, "[{Deployment 1 n/d} {Namespace 1 n} {PersistentVolumeClaim 1 n/c} {ReplicaSet 1 n/r}]",
		fmt.Sprint(CountKinds(p.Objects(), 1)))

	tr.now["namespaces/n"] = stored("n", terminating, `,"status":{"conditions":[{"status":"True"},{"status":"False"}]}`)
	tr.now[claimPath] = stored("c", terminating+`,"finalizers":["f"]`, "")
	tr.now["pods/n/p"] = stored("p", terminating, "")
	require.ElementsMatch(t, []Reason{HeldByFinalizer, HeldByCondition, HeldByNode}, listReasons(tr.plan().Holds))

	tr = newTrial(t, "n||deploy/d", deployment, deployment)
	delete(tr.now, "deployments/n/d")
	require.Equal(t, []Reason{HeldByCollector}, listReasons(tr.plan().Holds))
	tr.progress.IsCollectorIdle = true
	require.Empty(t, tr.plan().Holds)
	require.Equal(t, "deployments/n/d", tr.write(tr.plan().Writes))
}

func TestLateRelease(t *testing.T) {
	tr := newTrial(t, "n", oldService, freePorts)
	tr.write(tr.plan().Writes)
	tr.now = tr.now.with(freePorts)
	delete(tr.now, addressPath)
	require.Equal(t, "30000 "+addressPath, tr.write(tr.plan().Writes))
}

// TestInterruptedPlans: with random owners and interruptions, no object precedes its owner or
// follows the namespace, and all come back.
func TestInterruptedPlans(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	for range 50 {
		old, ownerOf := namespace.with(nil), map[string]string{}
		var paths []string
		for i, name := range random.Perm(12) {
			path := fmt.Sprint([]string{"jobs", "secrets", "a.io/ws"}[random.IntN(3)], "/n/", name)
			old[path] = plain(path)
			if i > 0 && random.IntN(4) > 0 {
				ownerOf[path] = paths[random.IntN(i)]
				old[path] = owned(path, ownerOf[path])
			}
			paths = append(paths, path)
		}

		tr := newTrial(t, "n", old, nil)
		for tr.now["namespaces/n"] == "" {
			writes := tr.plan().Writes
			tr.write(writes[:1+random.IntN(min(len(writes), 3))])
			for path, owner := range ownerOf {
				require.True(t, tr.now[path] == "" || tr.now[owner] != "", path)
			}
		}
		require.Equal(t, old, tr.now)
	}
}
