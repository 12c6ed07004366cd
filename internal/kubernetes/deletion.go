package kubernetes

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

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
	versions  versionTable
}

// NewDeletionSearch returns a search without versions. It fails if no single deletion can remove
// the selection.
func NewDeletionSearch(s Selection) (*DeletionSearch, error) {
	isKind := s.kind != "" && s.name == ""
	if isKind && (s.namespace != "" || loadBuiltIns().folders[s.kind] != "") {
		return nil, fmt.Errorf("the objects of %v are deleted one by one; name one of them, or %w", s, ErrNeedsTime)
	}
	return &DeletionSearch{s, versionTable{}}, nil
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
	s := d.selection
	return ok && (s.isHead(n) || s.kind == "" && n.namespace == s.namespace && isWitness(n))
}

// Add adds a version. Versions may come in any order and more than once, but without gaps.
func (d *DeletionSearch) Add(e *mvccpb.Event) {
	if !d.Matches(e.Kv.Key) {
		return
	}
	if n, _ := parseKey(d.selection.registry, e.Kv.Key); d.selection.isHead(n) {
		d.versions[n] = append(d.versions[n], newVersion(e.Kv, e.Type == mvccpb.Event_DELETE))
	} else {
		d.versions.addWitness(n, e)
	}
}

// MayHaveJustBegun reports whether the last update of an encrypted namespace may have marked it.
// Only the versions of the next MarkDelay tell.
func (d *DeletionSearch) MayHaveJustBegun() bool {
	return d.selection.kind == "" && d.versions.mayHaveJustBegun(d.selection.namespace)
}

// AdviseOnChange returns advice if the one selected object was not deleted, but changed. The mark
// of an encrypted object also looks like that.
func (d *DeletionSearch) AdviseOnChange() (found []Advice) {
	for n := range d.versions {
		versions := d.versions.list(n)
		if len(versions) < 2 {
			continue
		}
		if last := versions[len(versions)-1]; d.selection.name != "" && len(d.versions) == 1 && last.isUpdate {
			command := d.selection.narrow(n).undoCommand(strconv.FormatInt(last.revision-1, 10))
			found = append(found, Advice{newRemark(n, OnlyChanged, ""), []Command{command}})
		}
	}
	return found
}

// Find returns the last deletion that the versions show, or ErrNoDeletion.
func (d *DeletionSearch) Find() (found Deletion, err error) {
	var deleted []string
	for n := range d.versions {
		if !d.selection.isHead(n) {
			continue
		}
		versions := d.versions.list(n)
		if n.resource == namespaces {
			versions = d.versions.listNamespace(n.name)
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
