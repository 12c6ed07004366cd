package kubernetes

import (
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// rewind passes the differences of two stores to a guard.
func rewind(t *testing.T, now, target store) (refused []string, _ []Warning) {
	const registry = "/a.b/registry/"
	find := func(s store, path string) *mvccpb.KeyValue {
		if s[path] == "" {
			return nil
		}
		return &mvccpb.KeyValue{Key: []byte(registry + path), Value: []byte(s[path])}
	}
	read := func(key string) (values [][]byte, _ error) {
		for path, value := range now {
			if registry+path == key || strings.HasSuffix(key, "/") && strings.HasPrefix(registry+path, key) {
				values = append(values, []byte(value))
			}
		}
		return values, nil
	}

	var g RewindGuard
	for _, path := range slices.Sorted(maps.Keys(now.with(target))) {
		if now[path] == target[path] {
			continue
		}
		refusal, err := g.Check(find(now, path), find(target, path), read)
		require.NoError(t, err)
		if refusal != "" {
			refused = append(refused, path)
		}
	}
	return refused, g.Warnings
}

func TestRewindWarnings(t *testing.T) {
	refused, warnings := rewind(t, nil, oldService.with(freePorts).with(store{
		"minions/a": plain("a"), "leases/kube-node-lease/a": encrypted, "leases/kube-system/scheduler": plain("s"),
		"configmaps/leases/a": plain("c"), "leases/of/another-program": "text",
	}))
	require.Empty(t, refused)
	require.Equal(t, []Warning{{Allocations, 3}, {Heartbeats, 2}, {Elections, 1}}, warnings)
}

func TestRewindReclaimsNothing(t *testing.T) {
	claim := store{claimPath: boundClaim}
	deleting := store{volumePath: storedVolume("Delete", "Bound", "c")}
	retained := store{volumePath: storedVolume("Retain", "Bound", "c")}
	database := deleting.with(store{"statefulsets/n/s": owned("s", "top"), claimPath: stored("c",
		`,"namespace":"n","ownerReferences":[{"apiVersion":"apps/v1","kind":"StatefulSet","name":"s","uid":"s"}]`,
		`,"spec":{"volumeName":"v"}`)})
	jobs := store{"jobs/n/top": plain("top"), "jobs/n/other": plain("other")}
	ending := store{"namespaces/n": stored("n", terminating, "")}
	for name, c := range map[string]struct {
		now, target store
		refused     []string
	}{
		"both come back":           {nil, claim.with(deleting), nil},
		"only the volume":          {nil, deleting, []string{volumePath}},
		"the old policy":           {retained, deleting, []string{volumePath}},
		"the namespace terminates": {ending, ending.with(claim).with(deleting), []string{volumePath}},
		"both are new":             {claim.with(deleting), nil, []string{claimPath, volumePath}},
		"an earlier claim":         {claim.with(deleting), deleting.with(store{claimPath: plain("x")}), []string{claimPath}},
		"an owner is new":          {database.with(jobs), database, []string{"jobs/n/top"}},
		"a terminating version":    {namespace, ending, []string{"namespaces/n"}},
		"a retained volume":        {claim.with(retained), nil, nil},
	} {
		refused, _ := rewind(t, c.now, c.target)
		require.Equal(t, c.refused, refused, name)
	}
}

func TestRewindKeepsStoredVersions(t *testing.T) {
	crd := func(versions, storedVersions string) *mvccpb.KeyValue {
		return &mvccpb.KeyValue{Key: []byte(DefaultRegistry + definitionPath), Value: []byte(stored("crd", "",
			`,"spec":{"versions":[`+versions+`]},"status":{"storedVersions":[`+storedVersions+`]}`))}
	}
	const one, both = `{"name":"v1"}`, `{"name":"v1"},{"name":"v2"}`
	for name, c := range map[string]struct{ stored, rewound, want string }{
		"a stored version":        {`"v1","v2"`, "", WouldDropVersion},
		"an unused version":       {`"v1"`, "", ""},
		"the objects are rewound": {`"v1","v2"`, "/registry/a.io/ws/", ""},
	} {
		g := RewindGuard{MayDropVersions: func(folder string) bool { return folder == c.rewound }}
		refusal, err := g.Check(crd(both, c.stored), crd(one, `"v1"`), nil)
		require.NoError(t, err)
		require.Equal(t, c.want, refusal, name)
	}
}
