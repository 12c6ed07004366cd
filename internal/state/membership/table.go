package membership

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"

	"github.com/coreos/go-semver/semver"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// Keys in engine.TableCluster, and the value that marks a removed member. All are etcd's except
// sealKey, which etcd does not know.
const (
	versionKey   = "clusterVersion"
	downgradeKey = "downgrade"
	sealKey      = "sealed"
	removedMark  = "removed"
)

// Table is the membership as the applier changes it. It is not safe for concurrent use; its views
// are.
//
// A method that takes a batch adds its writes to the batch. If it returns an error, neither the
// table nor the batch has changed.
type Table struct {
	maxLearners int

	// view is the current membership, never nil. Readers may hold it, so each change replaces it
	// with a modified copy.
	view *View
}

// Load reads the table from an engine. maxLearners is the maximum number of learners in the
// cluster.
//
// Errors: ErrCorrupt or an error of the engine. In both cases the member must stop.
func Load(s engine.Snapshot, maxLearners int) (*Table, error) {
	v := &View{}
	if err := scan(s, engine.TableMember, func(id uint64, value []byte) error {
		var m Member
		if err := json.Unmarshal(value, &m); err != nil {
			return fmt.Errorf("%w: member %x: %w", ErrCorrupt, id, err)
		}
		if m.ID != id {
			return fmt.Errorf("%w: the record of member %x holds member %x", ErrCorrupt, id, m.ID)
		}
		v.members = append(v.members, m)
		return nil
	}); err != nil {
		return nil, err
	}

	if err := scan(s, engine.TableMemberRemoved, func(id uint64, _ []byte) error {
		v.removed = append(v.removed, id)
		return nil
	}); err != nil {
		return nil, err
	}

	if err := v.loadCluster(s); err != nil {
		return nil, err
	}
	return newTable(maxLearners, v), nil
}

// NewTable returns a table with the given members, removed members and cluster version, without
// reading an engine. The lists may have any order: NewTable sorts them in place and keeps them.
// version may be empty. Error: ErrCorrupt if version is not a valid version.
func NewTable(maxLearners int, members []Member, removed []uint64, version string) (*Table, error) {
	v := &View{members: members, removed: removed}
	if version != "" {
		var err error
		if v.version, err = parseVersion(version); err != nil {
			return nil, err
		}
	}
	return newTable(maxLearners, v), nil
}

// newTable returns a table with a view whose lists need not be sorted yet.
func newTable(maxLearners int, v *View) *Table {
	slices.SortFunc(v.members, func(a, b Member) int { return byID(a, b.ID) })
	slices.Sort(v.removed)
	return &Table{maxLearners: maxLearners, view: v}
}

// WriteToBatch adds the records of the members, the removed members and the cluster version to a
// batch. It is for an import into an engine without such records, so it deletes none. It does not
// write the seal or a downgrade in progress.
func (v *View) WriteToBatch(b *engine.Batch) error {
	for _, m := range v.members {
		value, err := encode(m)
		if err != nil {
			return err
		}
		b.Put(memberKey(engine.TableMember, m.ID), value)
	}

	for _, id := range v.removed {
		b.Put(memberKey(engine.TableMemberRemoved, id), []byte(removedMark))
	}

	if v.version != "" {
		b.Put(clusterKey(versionKey), []byte(v.version))
	}
	return nil
}

// loadCluster reads the cluster version, the seal and the downgrade in progress from an engine.
func (v *View) loadCluster(s engine.Snapshot) error {
	version, err := get(s, versionKey)
	if err != nil {
		return err
	}
	if version != nil {
		if v.version, err = parseVersion(string(version)); err != nil {
			return err
		}
	}

	sealed, err := get(s, sealKey)
	if err != nil {
		return err
	}
	v.sealed = sealed != nil

	downgrade, err := get(s, downgradeKey)
	if err != nil {
		return err
	}
	if downgrade == nil {
		return nil
	}
	if err := json.Unmarshal(downgrade, &v.downgrade); err != nil {
		return fmt.Errorf("%w: downgrade: %w", ErrCorrupt, err)
	}
	return v.downgrade.check()
}

// get reads a value of TableCluster. It returns nil if the key does not exist.
func get(s engine.Snapshot, key string) ([]byte, error) {
	value, err := s.Get(clusterKey(key))
	if errors.Is(err, engine.ErrNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("membership: load %s: %w", key, err)
	}
	return value, nil
}

// scan calls fn for each record of a table of member IDs. The value is valid only within the call.
func scan(s engine.Snapshot, table byte, fn func(id uint64, value []byte) error) error {
	var recordErr error // the error with which a record has ended the scan
	lo, hi := engine.TableRange(table)
	err := s.Scan(lo, hi, false, func(key, value []byte) bool {
		hexID := key[1:] // the first byte names the table, see memberKey
		id, err := strconv.ParseUint(string(hexID), 16, 64)
		if err != nil {
			recordErr = fmt.Errorf("%w: key %q is not a member's ID: %w", ErrCorrupt, hexID, err)
			return false
		}
		recordErr = fn(id, value)
		return recordErr == nil
	})
	if err != nil {
		return fmt.Errorf("membership: load: %w", err)
	}
	return recordErr
}

// CurrentView returns the current view of the table.
func (t *Table) CurrentView() *View { return t.view }

// Check returns an error if the change is impossible with the current members. The request is then
// rejected, with the same error on every member: ErrRemoved, ErrExists, ErrNotFound,
// ErrPeerURLExists, ErrNotLearner, ErrTooManyLearners or ErrLastVoter.
func (t *Table) Check(c Change) error {
	if t.view.Removed(c.ID) {
		return ErrRemoved
	}

	m, found := t.view.Member(c.ID)
	changesExisting := c.Promote || c.Kind == RemoveNode || c.Kind == UpdateNode
	switch {
	case changesExisting && !found:
		return ErrNotFound
	case c.Kind == RemoveNode:
		if !m.IsLearner && t.view.isLastVoter(c.ID) {
			return ErrLastVoter // raft cannot remove the last voter either
		}
		return nil
	case c.Kind == UpdateNode:
		return t.checkPeerURLs(c.Member)
	case c.Promote:
		if !m.IsLearner {
			return ErrNotLearner
		}
		return nil
	case found: // the change adds a member under an ID that is in use
		return ErrExists
	}

	// The change adds a member.
	if err := t.checkPeerURLs(c.Member); err != nil {
		return err
	}
	// As in etcd, the limit applies only if both the kind of the change and its member say learner.
	addsLearner := c.Kind == AddLearnerNode && c.Member.IsLearner
	if addsLearner && NeededLearnerLimit(t.view.members, c.Member) > cmp.Or(c.MaxLearners, t.maxLearners) {
		return ErrTooManyLearners
	}
	return nil
}

// checkPeerURLs fails if a member other than m has one of m's peer URLs.
func (t *Table) checkPeerURLs(m Member) error {
	for _, other := range t.view.members {
		if other.ID == m.ID {
			continue
		}
		for _, u := range m.PeerURLs {
			if slices.Contains(other.PeerURLs, u) {
				return ErrPeerURLExists
			}
		}
	}
	return nil
}

// Apply applies a committed change. It returns the same errors as Check.
func (t *Table) Apply(b *engine.Batch, c Change) error {
	if err := t.Check(c); err != nil {
		return err
	}

	switch {
	case c.Kind == RemoveNode:
		t.remove(b, c.ID)
		return nil
	case c.Promote:
		return t.update(b, c.ID, func(m *Member) { m.IsLearner = false })
	case c.Kind == UpdateNode:
		// An UpdateNode changes only the peer URLs. The other fields of c.Member are ignored.
		return t.update(b, c.ID, func(m *Member) { m.PeerURLs = slices.Clone(c.Member.PeerURLs) })
	}
	return t.put(b, c.Member) // the change adds a member
}

// SetAttributes stores the name and client URLs that a member publishes when it starts. It ignores
// a removed member. Error: ErrNotFound for an ID that was never that of a member. No member writes
// such an entry, so this member must stop.
func (t *Table) SetAttributes(b *engine.Batch, id uint64, name string, clientURLs []string) error {
	if t.view.Removed(id) {
		return nil
	}
	if _, found := t.view.Member(id); !found {
		return fmt.Errorf("%w: attributes of %x", ErrNotFound, id)
	}
	return t.update(b, id, func(m *Member) {
		m.Name, m.ClientURLs = name, slices.Clone(clientURLs)
	})
}

// SetVersion sets the cluster version, such as "3.7.0". Error: ErrCorrupt if version is not a valid
// version.
func (t *Table) SetVersion(b *engine.Batch, version string) error {
	version, err := parseVersion(version)
	if err != nil {
		return err
	}
	b.Put(clusterKey(versionKey), []byte(version))

	next := *t.view
	next.version = version
	t.view = &next
	return nil
}

// SetDowngrade begins a downgrade, or ends it if d is the zero value. Error: ErrCorrupt if the
// target is not a valid version.
func (t *Table) SetDowngrade(b *engine.Batch, d Downgrade) error {
	if err := d.check(); err != nil {
		return err
	}

	value, err := encode(d)
	if err != nil {
		return err
	}
	b.Put(clusterKey(downgradeKey), value)

	next := *t.view
	next.downgrade = d
	t.view = &next
	return nil
}

// SealMark represents Seal in the log: a request that ends a downgrade has it in place of the
// target version. etcd ignores the mark and only ends the downgrade.
const SealMark = "sealed"

// Seal records permanently that no etcd member may join the cluster any more.
func (t *Table) Seal(b *engine.Batch) {
	b.Put(clusterKey(sealKey), []byte{1})
	next := *t.view
	next.sealed = true
	t.view = &next
}

// check returns ErrCorrupt if the downgrade has no valid target version.
func (d Downgrade) check() error {
	if !d.Enabled {
		return nil
	}
	_, err := parseVersion(d.TargetVersion)
	return err
}

// parseVersion checks a stored version, and returns it in the usual form, such as "3.7.0".
func parseVersion(text string) (string, error) {
	v, err := semver.NewVersion(text)
	if err != nil {
		return "", fmt.Errorf("%w: cluster version %q: %w", ErrCorrupt, text, err)
	}
	return v.String(), nil
}

// update changes an existing member and stores it.
func (t *Table) update(b *engine.Batch, id uint64, change func(*Member)) error {
	m, _ := t.view.Member(id)
	change(&m)
	return t.put(b, m)
}

// put adds or replaces a member.
func (t *Table) put(b *engine.Batch, m Member) error {
	value, err := encode(m)
	if err != nil {
		return err
	}
	b.Put(memberKey(engine.TableMember, m.ID), value)

	next := *t.view
	next.members = slices.Clone(next.members)
	i, found := slices.BinarySearchFunc(next.members, m.ID, byID)
	if found {
		next.members[i] = m
	} else {
		next.members = slices.Insert(next.members, i, m)
	}
	t.view = &next
	return nil
}

// remove removes a member, and records its ID as one that can never be used again.
func (t *Table) remove(b *engine.Batch, id uint64) {
	b.Delete(memberKey(engine.TableMember, id))
	b.Put(memberKey(engine.TableMemberRemoved, id), []byte(removedMark))

	next := *t.view
	next.members = slices.DeleteFunc(slices.Clone(next.members), func(m Member) bool { return m.ID == id })
	i, _ := slices.BinarySearch(next.removed, id)
	next.removed = slices.Insert(slices.Clone(next.removed), i, id)
	t.view = &next
}

func memberKey(table byte, id uint64) []byte {
	return strconv.AppendUint([]byte{table}, id, 16)
}

func clusterKey(name string) []byte { return engine.TableKey(engine.TableCluster, []byte(name)) }
