package kubernetes

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// Deletion is the last deletion of a selection.
type Deletion struct {
	// Selection names exactly what was deleted, even if the user has left out a group or a
	// namespace.
	Selection Selection
	// Before is the last revision before the deletion began.
	Before int64
	// Earlier is the same for the deletion before that, or 0 if the search has seen none.
	Earlier int64
}

// ErrNoDeletion means that a history does not show the beginning of a deletion. An older part of
// the history may show it.
var ErrNoDeletion = errors.New("the history does not show when a deletion began")

// ErrNeedsTime ends the errors of a search that the user can replace by naming a state.
var ErrNeedsTime = errors.New("give a time")

// DeletionSearch finds the moment at which the deletion of a selection began. Kubernetes first
// marks an object as terminating, then deletes what it contains, and then removes it.
type DeletionSearch struct {
	selection Selection
	versions  map[objectName][]version
}

// version is a put or the removal of a key.
type version struct {
	revision  int64
	isRemoval bool
	isUpdate  bool // the key existed before
	objectMeta
}

// NewDeletionSearch returns a search without versions. It fails if no single deletion can remove
// the selection.
func NewDeletionSearch(s Selection) (*DeletionSearch, error) {
	isKind := s.kind != "" && s.name == ""
	if isKind && (s.namespace != "" || loadBuiltIns().folders[s.kind] != "") {
		return nil, fmt.Errorf("the objects of %v are deleted one by one; name one of them, or %w", s, ErrNeedsTime)
	}
	return &DeletionSearch{s, map[objectName][]version{}}, nil
}

// Prefix returns a prefix of the keys whose versions the search needs. It widens if the versions
// turn out to be encrypted. The caller must then read the same history again.
func (d *DeletionSearch) Prefix() string {
	s := d.selection
	head := objectName{resource: namespaces, name: s.namespace}
	switch {
	case s.name != "":
		return s.Prefix()
	case s.kind != "":
		return s.registry + definitions + "/"
	case slices.ContainsFunc(d.versions[head], func(v version) bool { return v.isOpaque }):
		return s.registry
	}
	return s.registry + head.path()
}

// Matches reports whether the search needs the versions of a key.
func (d *DeletionSearch) Matches(key []byte) bool {
	n, ok := parseKey(d.selection.registry, key)
	return ok && (d.selection.isHead(n) || d.selection.kind == "" && n == defaultAccount(d.selection.namespace))
}

// defaultAccount returns the service account that Kubernetes keeps in each namespace until it
// terminates. So the account shows the deletion of a namespace whose object is encrypted.
func defaultAccount(namespace string) objectName {
	return objectName{serviceAccounts, namespace, "default"}
}

// Add adds a version. Versions may come in any order and more than once, but without gaps.
func (d *DeletionSearch) Add(e *mvccpb.Event) {
	if !d.Matches(e.Kv.Key) {
		return
	}
	v := version{revision: e.Kv.ModRevision, isRemoval: e.Type == mvccpb.Event_DELETE, isUpdate: e.Kv.Version > 1}
	if !v.isRemoval {
		v.objectMeta = readMeta(e.Kv.Value)
	}
	n, _ := parseKey(d.selection.registry, e.Kv.Key)
	d.versions[n] = append(d.versions[n], v)
}

// MarkDelay is the time in which the deletion of an encrypted namespace shows in the keys. The
// namespace controller begins after 5 seconds.
const MarkDelay = 12 * time.Second

// MayHaveJustBegun reports whether the newest version is an update of an encrypted namespace. Only
// the versions of the next MarkDelay tell whether that update has marked it.
func (d *DeletionSearch) MayHaveJustBegun() bool {
	var newest version
	var name objectName
	for n, versions := range d.versions {
		for _, v := range versions {
			if v.revision > newest.revision {
				newest, name = v, n
			}
		}
	}
	return name.resource == namespaces && newest.isOpaque && newest.isUpdate
}

// Find returns the last deletion that the versions show, or ErrNoDeletion.
func (d *DeletionSearch) Find() (found Deletion, err error) {
	for n, versions := range d.versions {
		slices.SortFunc(versions, func(a, b version) int { return cmp.Compare(a.revision, b.revision) })
		d.versions[n] = slices.CompactFunc(versions, func(a, b version) bool { return a.revision == b.revision })
	}

	var deleted []string
	for n, versions := range d.versions {
		if !d.selection.isHead(n) {
			continue
		}
		if n.resource == namespaces {
			versions = guessMarks(versions, d.versions[defaultAccount(n.name)])
		}
		first := findLastDeletion(versions)
		if first < 0 {
			continue
		}

		deleted = append(deleted, n.String())
		if first == 0 { // an earlier version may be marked too
			continue
		}
		if n.resource == definitions && versions[first-1].isOpaque {
			return found, fmt.Errorf("%v is encrypted, so the beginning of its deletion is unknown; %w", n, ErrNeedsTime)
		}
		found = Deletion{Selection: d.selection.narrow(n), Before: versions[first].revision - 1}
		if earlier := findLastDeletion(versions[:first]); earlier > 0 {
			found.Earlier = versions[earlier].revision - 1
		}
	}

	switch slices.Sort(deleted); {
	case len(deleted) > 1:
		return Deletion{}, fmt.Errorf("%v may mean %s; add the namespace or the group", d.selection,
			strings.Join(deleted[:min(len(deleted), 5)], " or "))
	case found.Before == 0:
		return found, ErrNoDeletion
	}
	return found, nil
}

// findLastDeletion returns the index of the version with which the last deletion began, or -1.
func findLastDeletion(versions []version) int {
	i := len(versions) - 1
	for i >= 0 && !versions[i].isRemoval && !versions[i].isTerminating {
		i--
	}
	for i > 0 && versions[i-1].isTerminating {
		i--
	}
	return i
}

// guessMarks returns the versions of a namespace, and marks the encrypted ones that were
// terminating. account has the versions of its defaultAccount.
//
// The namespace controller deletes the account in its first pass, and writes the namespace only
// after that pass. So a version is marked if the account was gone when the version was replaced.
func guessMarks(versions, account []version) []version {
	versions = slices.Clone(versions)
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
	return versions
}
