package kubernetes

import (
	"cmp"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// version is a put or the removal of a key.
type version struct {
	revision  int64
	created   int64 // the revision
	isRemoval bool
	isUpdate  bool // the key existed before
	isTested  bool // see isUnderTest
	size      int
	cipherKey string // see findCipherKey
	objectMeta
}

func newVersion(kv *mvccpb.KeyValue, isRemoval bool) version {
	if isRemoval {
		return version{revision: kv.ModRevision, isRemoval: true}
	}
	return version{
		revision: kv.ModRevision, created: kv.CreateRevision, isUpdate: kv.Version > 1, isTested: isUnderTest(kv),
		size: len(kv.Value), cipherKey: findCipherKey(kv.Value), objectMeta: readMeta(kv.Value),
	}
}

// versionTable has the versions of some objects. They may be added in any order, and more than
// once.
type versionTable map[objectName][]version

// list returns the versions of an object, the oldest first. It leaves out the values that were
// written for a test and taken back.
func (t versionTable) list(n objectName) []version {
	versions := slices.Clone(t[n])
	slices.SortFunc(versions, func(a, b version) int { return cmp.Compare(a.revision, b.revision) })
	versions = slices.CompactFunc(versions, func(a, b version) bool { return a.revision == b.revision })

	kept := versions[:0]
	for _, v := range versions {
		if last := len(kept) - 1; v.isRemoval && last >= 0 && kept[last].isTested {
			kept = kept[:last]
		} else {
			kept = append(kept, v)
		}
	}
	return kept
}

// defaultAccount returns the service account that Kubernetes keeps in each namespace until it
// terminates. So the account shows the deletion of a namespace whose object is encrypted.
func defaultAccount(namespace string) objectName {
	return objectName{serviceAccounts, namespace, "default"}
}

// isWitness reports whether the versions of an object help to date the deletion of its namespace.
func isWitness(n objectName) bool { return n.resource == pods || n == defaultAccount(n.namespace) }

// addWitness adds a version of an object for which isWitness is true. All pods of a namespace share
// one list.
func (t versionTable) addWitness(n objectName, e *mvccpb.Event) {
	if n.resource == pods {
		n.name = ""
	}
	t[n] = append(t[n], version{
		revision: e.Kv.ModRevision, isRemoval: e.Type == mvccpb.Event_DELETE, isUpdate: e.Kv.Version > 1,
	})
}

// MarkDelay is the time in which the deletion of an encrypted namespace shows in the keys. The
// namespace controller begins after 5 seconds.
const MarkDelay = 12 * time.Second

// Encryption does not hide the size of a value. A mark adds about 20 bytes to a namespace, and the
// first report of the namespace controller adds five conditions with more than 500.
const maxMarkBytes, minReportBytes = 100, 400

// listNamespace returns the versions of a namespace, and marks the encrypted ones that were
// terminating.
//
// A version is terminating if the defaultAccount was gone when the version was replaced. But since
// Kubernetes 1.33, the controller first deletes the pods, and reports in the namespace while it
// waits for them. The mark is the version before such a report.
func (t versionTable) listNamespace(name string) []version {
	versions, account := t.list(objectName{resource: namespaces, name: name}), t.list(defaultAccount(name))
	seen := 0 // the versions of the account before the next one of the namespace
	for i := range versions {
		isLast := i == len(versions)-1
		for seen < len(account) && (isLast || account[seen].revision < versions[i+1].revision) {
			seen++
		}

		isCreation := i > 0 && versions[i-1].isRemoval // the account follows a moment later
		if versions[i].isOpaque && !isCreation {
			versions[i].isTerminating = seen == 0 || account[seen-1].isRemoval
		}
	}

	for i := len(versions) - 1; i > 0; i-- {
		v, previous := &versions[i], &versions[i-1]
		if !v.isOpaque || !previous.isOpaque || !previous.isUpdate || v.cipherKey != previous.cipherKey {
			continue
		}
		growth := v.size - previous.size
		if i == len(versions)-1 && growth >= minReportBytes && t.arePodsLeaving(name, *previous, *v) {
			v.isTerminating = true
		}
		if v.isTerminating && max(growth, -growth) > maxMarkBytes {
			previous.isTerminating = true
		}
	}
	return versions
}

// arePodsLeaving reports whether pods were written between two versions of their namespace, and
// none was created since.
func (t versionTable) arePodsLeaving(namespace string, mark, report version) bool {
	versions := t[objectName{resource: pods, namespace: namespace}]
	isBetween := func(v version) bool { return mark.revision < v.revision && v.revision < report.revision }
	isNew := func(v version) bool { return v.revision > report.revision && !v.isUpdate && !v.isRemoval }
	return slices.ContainsFunc(versions, isBetween) && !slices.ContainsFunc(versions, isNew)
}

// mayHaveJustBegun reports whether the last update of an encrypted namespace may have marked it.
// Only the versions of the next MarkDelay tell.
func (t versionTable) mayHaveJustBegun(namespace string) bool {
	versions := t.listNamespace(namespace)
	if len(versions) == 0 {
		return false
	}
	last := versions[len(versions)-1]
	return last.isOpaque && last.isUpdate && !last.isTerminating
}
