package kubernetes

import (
	"bytes"
	"maps"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// recordPrefix begins the name of each Secret in which Helm records a revision of a release, as in
// sh.helm.release.v1.shop.v2.
const recordPrefix = "sh.helm.release.v1."

// parseRecord returns the release and the revision that a Secret records. release is empty for
// other objects.
func parseRecord(n objectName) (release string, revision int) {
	name, isRecord := strings.CutPrefix(n.name, recordPrefix)
	at := strings.LastIndex(name, ".v")
	if !isRecord || n.resource != secrets || at < 0 {
		return "", 0
	}
	revision, _ = strconv.Atoi(name[at+len(".v"):]) // 0 sorts first
	return name[:at], revision
}

// findRelease returns "NAMESPACE/RELEASE" for a record of Helm, and "" for other objects.
func findRelease(n objectName) string {
	if release, _ := parseRecord(n); release != "" {
		return n.namespace + "/" + release
	}
	return ""
}

// recordUpdate is a change of the status in a record.
type recordUpdate struct {
	objectName
	revision                    int64
	isUninstalling, isEncrypted bool
}

func newRecordUpdate(n objectName, kv *mvccpb.KeyValue) recordUpdate {
	// The status is also a label. The rest of a record is compressed.
	isUninstalling := bytes.Contains(decompress(kv.Value), []byte("uninstalling"))
	return recordUpdate{n, kv.ModRevision, isUninstalling, readMeta(kv.Value).isOpaque}
}

// maxUninstallTime is Helm's default --timeout.
const maxUninstallTime = 5 * time.Minute

// backdateUninstalls moves the departures of each "helm uninstall" to its beginning. Helm first
// sets the newest record to "uninstalling", then runs hooks, deletes the objects, and last deletes
// or updates the records. A state in between has a release that Helm can no longer upgrade.
func (j *Journal) backdateUninstalls(all []departure) {
	began := map[int]recordUpdate{} // by the index in all
	for _, namespace := range slices.Sorted(maps.Keys(j.records)) {
		for _, u := range j.records[namespace] {
			for _, i := range j.findUninstalled(all, u) {
				began[i] = u
			}
		}
	}
	for i, u := range began {
		all[i].revision, all[i].record = u.revision, u.objectName
	}
}

// findUninstalled returns the indexes of the departures that belong to an uninstallation which
// begins with an update. An encrypted update counts if a deletion in its namespace follows at once,
// and the record is soon written again.
func (j *Journal) findUninstalled(all []departure, u recordUpdate) (found []int) {
	if !u.isUninstalling && !u.isEncrypted {
		return nil
	}
	end := int64(math.MaxInt64) // the next write of the record
	for _, other := range j.records[u.namespace] {
		if other.objectName == u.objectName && other.revision > u.revision {
			end = min(end, other.revision)
		}
	}
	for _, d := range all {
		if d.objectName == u.objectName && d.revision > u.revision {
			end = min(end, d.revision)
		}
	}

	isSure := u.isUninstalling
	for i, d := range all {
		switch since := j.measure(u.revision, d.revision); {
		case d.revision <= u.revision || since > maxUninstallTime:
		case findRelease(d.objectName) == findRelease(u.objectName):
			if j.measure(end, d.revision) <= commandGap {
				found = append(found, i)
			}
		case d.revision < end && findRelease(d.objectName) == "" && d.resource != namespaces &&
			(d.namespace == u.namespace || d.namespace == ""):
			found = append(found, i)
			followsAtOnce := d.namespace != "" && since <= commandGap
			isSure = isSure || followsAtOnce && j.measure(u.revision, end) <= maxUninstallTime
		}
	}
	if !isSure {
		return nil
	}
	return found
}

// checkReleases blocks a plan that would add old records to a release that was installed anew. Helm
// would take them for its latest revisions.
func (p *planner) checkReleases() {
	newest := map[string]int{} // of the records to write
	for _, o := range p.wanted {
		if release := findRelease(o.objectName); release != "" && p.fates[o] == returns {
			_, revision := parseRecord(o.objectName)
			newest[release] = max(newest[release], revision)
		}
	}
	if len(newest) == 0 {
		return
	}

	isFirst := true
	for _, n := range p.listPresent() {
		name, revision := parseRecord(n)
		if name == "" || revision > newest[findRelease(n)] || p.isDoomed(n) || !p.isNew(n) {
			continue
		}
		delete(newest, findRelease(n))
		if isFirst { // the other remarks are about parts of this conflict
			p.plan.Skipped, p.plan.Advice, isFirst = nil, nil, false
		}
		p.block(newRemark(n, NewRelease, name))
		p.adviseRetainAll(n.namespace)
		p.advise(n, ReplaceRelease, name, Command{"helm", "uninstall", name, "-n", n.namespace}, p.repeatCommand())
	}
}

// adviseOnRecord leads back to a record that has changed. If there is a newer one, a rewind would
// leave two revisions deployed.
func (p *planner) adviseOnRecord(o *oldObject, rewind Command) {
	name, revision := parseRecord(o.objectName)
	isNewer := func(n objectName) bool {
		_, other := parseRecord(n)
		return findRelease(n) == findRelease(o.objectName) && other > revision
	}
	if !slices.ContainsFunc(p.listPresent(), isNewer) {
		p.advise(o.objectName, RewindRecord, name, rewind)
		return
	}
	p.adviseRetainAll(o.namespace)
	p.advise(o.objectName, RollBack, name, Command{"helm", "rollback", name, strconv.Itoa(revision), "-n", o.namespace})
}

// adviseOnUninstalls names, once, each release of which only some objects come back.
func (p *planner) adviseOnUninstalls() {
	isNamed := map[objectName]bool{}
	for _, d := range p.uninstalled {
		if p.fates[p.old[d.objectName]] == returns && !isNamed[d.record] {
			isNamed[d.record] = true
			name, _ := parseRecord(d.record)
			whole := Selection{registry: p.selection.registry, namespace: d.record.namespace}
			p.advise(d.objectName, Uninstalled, name, whole.undoCommand(strconv.FormatInt(d.revision-1, 10)))
		}
	}
}
