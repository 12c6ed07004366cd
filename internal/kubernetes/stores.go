package kubernetes

import (
	"maps"
	"slices"
	"strings"
	"time"
)

// findForeignKinds fills r.foreignKinds. With --etcd-servers-overrides, the API server keeps some
// kinds in another store. The only sign is that this store has no object of a kind that it should
// have. folders has those of all keys of the earlier state.
func (r *Recovery) findForeignKinds(folders map[string]bool) {
	if r.selection.kind != "" || r.old[objectName{resource: namespaces, name: "kube-system"}] == nil {
		return
	}

	hasRBAC := r.old[objectName{resource: "clusterroles", name: "cluster-admin"}] != nil
	expected := map[string]bool{
		configMaps: true, secrets: true, serviceAccounts: true, services: true,
		"roles": hasRBAC, "rolebindings": hasRBAC,
	}
	made := map[string]string{"deployments": replicaSets, replicaSets: pods, "statefulsets": controllerRevisions}
	for _, o := range r.wanted {
		expected[made[o.resource]] = true
		for _, ref := range o.owners {
			expected[loadBuiltIns().folders[qualifyKind(ref.APIVersion, ref.Kind)]] = true
		}
	}
	for n, o := range r.old {
		if n.resource == volumes && !folders[claims] {
			v, _ := readFields[volume](o.value)
			expected[claims] = expected[claims] || v.claimName().namespace == r.selection.namespace
		}
	}

	for _, folder := range slices.Sorted(maps.Keys(expected)) {
		if folder != "" && expected[folder] && !folders[folder] {
			r.foreignKinds = append(r.foreignKinds, describeResource(folder))
		}
	}
}

// adviseOnOtherStore names the kinds that another store may have.
func (p *planner) adviseOnOtherStore() {
	if len(p.foreignKinds) == 0 {
		return
	}
	var to string // revisions mean nothing in another store. Without a time, the command lists deletions
	if !p.Time.IsZero() {
		to = p.Time.UTC().Format(time.RFC3339)
	}
	command := slices.Concat(Command{"dolmen"}, p.selection.undoCommand(to), Command{"--endpoints=OTHER-STORE"})
	p.plan.Advice = append(p.plan.Advice,
		Advice{Remark{Object: strings.Join(p.foreignKinds, ", "), Reason: OtherStore}, []Command{command}})
}
