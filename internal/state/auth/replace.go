package auth

import (
	"bytes"
	"fmt"
	"slices"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// IsRecord reports whether a key of an engine belongs to users, roles or their settings.
func IsRecord(key []byte) bool { return engine.TableAuth <= key[0] && key[0] <= engine.TableAuthRole }

// CheckRecords returns the error that Replace would return.
func CheckRecords(records []engine.Op) error {
	_, err := LoadRecords(records)
	return err
}

// LoadRecords returns the users and roles in the records of an engine, which may have any order.
func LoadRecords(records []engine.Op) (*View, error) {
	for _, r := range records {
		if !IsRecord(r.Key) {
			return nil, fmt.Errorf("%w: key %x", ErrCorrupt, r.Key)
		}
	}
	sorted := slices.SortedFunc(slices.Values(records), func(a, b engine.Op) int { return bytes.Compare(a.Key, b.Key) })
	v := &View{}
	return v, v.load(recordList(sorted))
}

// Replace replaces all users, roles and settings by the records from another cluster's engine. The
// tokens of users with unchanged passwords stay valid.
func (t *Table) Replace(b *engine.Batch, records []engine.Op) error {
	next, err := LoadRecords(records)
	if err != nil {
		return err
	}
	old := t.view

	next.minTokenRevision = old.minTokenRevision
	if old.enabled && !next.enabled {
		next.minTokenRevision = next.revision
		t.changes = append(t.changes, Change{Kind: Reset})
	}
	for _, u := range next.users {
		u.credentialsRevision = next.revision
	}
	for _, was := range old.users {
		b.Delete(was.key())
		if u := next.findUser(was.name); u != nil && bytes.Equal(u.password, was.password) {
			u.credentialsRevision = was.credentialsRevision
		} else {
			t.credentialsChanged(was.name)
		}
	}

	for _, r := range old.roles {
		b.Delete(r.key())
	}
	putEnabled(b, next.enabled)
	putRevision(b, next.revision)
	for _, r := range records {
		b.Put(r.Key, r.Value)
	}
	t.view = next
	return nil
}

// recordList lets View.load read sorted records like an engine.
type recordList []engine.Op

// Get implements engine.Snapshot.
func (l recordList) Get(key []byte) ([]byte, error) {
	for _, r := range l {
		if bytes.Equal(r.Key, key) {
			return r.Value, nil
		}
	}
	return nil, engine.ErrNotFound
}

// Scan implements engine.Snapshot for ascending scans with both limits.
func (l recordList) Scan(lo, hi []byte, _ bool, fn func(key, value []byte) bool) error {
	for _, r := range l {
		if bytes.Compare(lo, r.Key) <= 0 && bytes.Compare(r.Key, hi) < 0 && !fn(r.Key, r.Value) {
			break
		}
	}
	return nil
}

// Close implements engine.Snapshot.
func (recordList) Close() error { return nil }
