// Package lease stores leases and their keys, and decides when leases expire.
//
// The package has two passive parts. Table is replicated: the applier owns it, it changes only by
// applied entries, it is the same on every member and it has no clock times. Expiry serves the
// leader: it holds the expiry times, receives the table's changes as values, and returns the leases
// that are due. Neither has a goroutine or a clock: the member calls Expiry at intervals and
// proposes the revocations and checkpoints that it returns.
//
//	applied entry -> Table -> []Change -> Expiry -> ExpiredLeases, DueCheckpoints -> proposals -> applied entry
package lease

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/server/v3/lease/leasepb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// MaxTTL is the largest time to live that can be granted, in seconds. Clients of etcd know this
// limit.
const MaxTTL = 9_000_000_000

var (
	// ErrNotFound says that no lease has the ID.
	ErrNotFound = errors.New("lease: not found")

	// ErrExists says that a lease with the ID already exists.
	ErrExists = errors.New("lease: already exists")

	// ErrTTLTooLarge says that the requested time to live is longer than MaxTTL.
	ErrTTLTooLarge = errors.New("lease: time to live is too large")

	// ErrNotPrimary says that this member is not the leader, and therefore has no expiry times.
	ErrNotPrimary = errors.New("lease: this member is not the leader and keeps no expiry times")

	// ErrExpired says that the lease has expired, and that a proposal to revoke it is in flight.
	ErrExpired = errors.New("lease: expired, revocation is pending")

	// ErrClearing says that an older checkpoint of the lease must be cleared before the lease can
	// be renewed, and that this is in progress.
	ErrClearing = errors.New("lease: an older checkpoint is being cleared")

	// ErrCorrupt says that a stored lease cannot be decoded. The member must stop.
	ErrCorrupt = errors.New("lease: stored lease is corrupt")
)

// Lease is the replicated part of a lease without its keys. Times are in seconds.
type Lease struct {
	ID  int64
	TTL int64

	// RemainingTTL is the remaining time at the last checkpoint. The leader checkpoints it
	// periodically, so that the next leader does not restart the whole time to live. 0 means that
	// there is no checkpoint, and TTL applies.
	RemainingTTL int64
}

// TimeToLive describes an existing lease, as the leader sees it.
type TimeToLive struct {
	Remaining time.Duration
	// Granted is the granted time to live in seconds.
	Granted int64
	// Keys is nil unless they were asked for.
	Keys []string
}

// startTTL returns the time to live that a new leader gives the lease: the checkpointed one, if
// there is a checkpoint.
func (l Lease) startTTL() time.Duration {
	if l.RemainingTTL > 0 {
		return ttlDuration(l.RemainingTTL)
	}
	return ttlDuration(l.TTL)
}

// ttlDuration converts seconds without overflow: MaxTTL fits a Duration, but a stored value might
// not.
func ttlDuration(s int64) time.Duration {
	return time.Duration(min(s, MaxTTL)) * time.Second
}

// ChangeKind is the kind of a Change.
type ChangeKind uint8

// The kinds of changes.
const (
	Granted ChangeKind = iota
	Revoked
	Checkpointed
)

// Change is one applied change of the table. For Revoked only the ID is set.
type Change struct {
	Kind  ChangeKind
	Lease Lease
}

// Table holds the granted leases and the keys attached to each.
//
// Only the applier may call the methods that change the table, and DrainChanges and StoredBytes.
// The methods that only read leases or their keys are safe for concurrent use; they may see a part
// of a turn's changes.
//
// The newest version of a key in mvcc records its lease, so the table does not map keys to leases.
// The keys of a lease are not stored either: at a start the owner attaches them again from the
// newest versions.
type Table struct {
	// minTTL is the minimum time to live in seconds. It never changes.
	minTTL int64

	// changes has the changes since the last DrainChanges. Only the applier uses it.
	changes []Change

	// bytes is the sum of leaseEntry.size over all leases. Only the applier uses it.
	bytes int64

	// mu guards the maps, which the applier changes and any goroutine reads. Invariant: every ID in
	// keys is also in leases, and no set in keys is empty.
	//
	// With a million leases, maps with pointers would dominate the work of the garbage collector.
	// So the map of leases has no pointers, and only leases with keys are in the other map.
	mu struct {
		sync.RWMutex
		leases map[int64]leaseEntry
		keys   map[int64]*keySet
	}
}

// leaseEntry is a lease in a Table. Times are in seconds, as in Lease.
type leaseEntry struct {
	ttl          int64
	remainingTTL int64
	size         int // of the stored lease, key and value
}

// Load reads all leases from the engine. minTTL is the shortest time to live that is granted, in
// seconds. A lease must outlive an election, so members use 1.5 election timeouts, rounded up. The
// first call of DrainChanges reports the loaded leases, ordered by ID.
//
// Errors: ErrCorrupt or an error of the engine. In both cases the member must stop.
func Load(s engine.Snapshot, minTTL int64) (*Table, error) {
	t := &Table{minTTL: minTTL}
	t.mu.leases, t.mu.keys = make(map[int64]leaseEntry), make(map[int64]*keySet)

	var bad error
	lo, hi := engine.TableRange(engine.TableLease)
	err := s.Scan(lo, hi, false, func(k, v []byte) bool {
		var l Lease
		if l, bad = decodeLease(k, v); bad != nil {
			return false
		}

		l.TTL = max(l.TTL, minTTL) // as in etcd, the minimum also applies to stored leases
		t.mu.leases[l.ID] = leaseEntry{ttl: l.TTL, remainingTTL: l.RemainingTTL, size: len(k) + len(v)}
		t.bytes += int64(len(k) + len(v))
		t.changes = append(t.changes, Change{Granted, l})
		return true
	})
	if err != nil {
		return nil, fmt.Errorf("lease: load: %w", err)
	}
	if bad != nil {
		return nil, bad
	}
	return t, nil
}

// Grant adds a lease of at least ttl seconds and returns its time to live.
//
// Errors: ErrNotFound for the ID 0, which means "no lease" everywhere; ErrTTLTooLarge; ErrExists.
func (t *Table) Grant(b *engine.Batch, id, ttl int64) (int64, error) {
	if id == 0 {
		return 0, ErrNotFound
	}
	if ttl > MaxTTL {
		return 0, ErrTTLTooLarge
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	if _, exists := t.mu.leases[id]; exists {
		return 0, ErrExists
	}

	l := Lease{ID: id, TTL: max(ttl, t.minTTL)}
	size := putLease(b, l)
	t.mu.leases[id] = leaseEntry{ttl: l.TTL, size: size}
	t.bytes += int64(size)
	t.changes = append(t.changes, Change{Granted, l})
	return l.TTL, nil
}

// Set grants a lease or changes its TTL, as a standby does for the leases of its source.
func (t *Table) Set(b *engine.Batch, l Lease) {
	t.mu.Lock()
	defer t.mu.Unlock()

	l.TTL = t.LimitTTL(l.TTL)
	size := putLease(b, l)
	t.bytes += int64(size - t.mu.leases[l.ID].size)
	t.mu.leases[l.ID] = leaseEntry{ttl: l.TTL, remainingTTL: l.RemainingTTL, size: size}
	t.changes = append(t.changes, Change{Granted, l})
}

// LimitTTL returns the TTL that Set stores for ttl.
func (t *Table) LimitTTL(ttl int64) int64 { return min(max(ttl, t.minTTL), MaxTTL) }

// List returns all leases by ascending ID. Any goroutine may call it.
func (t *Table) List() []Lease {
	t.mu.RLock()
	all := make([]Lease, 0, len(t.mu.leases))
	for id, e := range t.mu.leases {
		all = append(all, Lease{ID: id, TTL: e.ttl, RemainingTTL: e.remainingTTL})
	}
	t.mu.RUnlock()

	slices.SortFunc(all, func(a, b Lease) int { return cmp.Compare(a.ID, b.ID) })
	return all
}

// Revoke removes a lease and returns its keys, which the caller must delete in the same batch. The
// keys are in ascending order, because every member must delete them in the same order. Error:
// ErrNotFound.
func (t *Table) Revoke(b *engine.Batch, id int64) ([]string, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	e, exists := t.mu.leases[id]
	if !exists {
		return nil, ErrNotFound
	}

	keys := t.mu.keys[id].list()
	slices.Sort(keys)
	delete(t.mu.leases, id)
	delete(t.mu.keys, id)
	t.bytes -= int64(e.size)
	b.Delete(engineKey(id))
	t.changes = append(t.changes, Change{Revoked, Lease{ID: id}})
	return keys, nil
}

// Checkpoint records how many seconds a lease had left; 0 clears the record. It ignores a lease
// that does not exist: the lease was revoked after the checkpoint had been proposed.
func (t *Table) Checkpoint(b *engine.Batch, id, remaining int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	e, exists := t.mu.leases[id]
	if !exists {
		return
	}

	l := Lease{ID: id, TTL: e.ttl, RemainingTTL: remaining}
	size := putLease(b, l)
	t.bytes += int64(size - e.size)
	t.mu.leases[id] = leaseEntry{ttl: e.ttl, remainingTTL: remaining, size: size}
	t.changes = append(t.changes, Change{Checkpointed, l})
}

// Attach attaches a key to a lease. The caller must have detached it from any other lease. Error:
// ErrNotFound.
func (t *Table) Attach(id int64, key string) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if _, exists := t.mu.leases[id]; !exists {
		return ErrNotFound
	}

	keys := t.mu.keys[id]
	if keys == nil {
		keys = &keySet{}
		t.mu.keys[id] = keys
	}
	keys.add(key)
	return nil
}

// Detach detaches a key from a lease. It is no error if the key is not attached. Error:
// ErrNotFound.
func (t *Table) Detach(id int64, key string) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if _, exists := t.mu.leases[id]; !exists {
		return ErrNotFound
	}
	if keys := t.mu.keys[id]; keys != nil && keys.remove(key) {
		delete(t.mu.keys, id)
	}
	return nil
}

// DrainChanges returns the changes since the last call, in order. The applier passes them to an
// Expiry after each turn.
func (t *Table) DrainChanges() []Change {
	c := t.changes
	t.changes = nil
	return c
}

// Get returns a lease and whether it exists.
func (t *Table) Get(id int64) (Lease, bool) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	e, exists := t.mu.leases[id]
	if !exists {
		return Lease{}, false
	}
	return Lease{ID: id, TTL: e.ttl, RemainingTTL: e.remainingTTL}, true
}

// Exists reports whether the lease exists.
func (t *Table) Exists(id int64) bool {
	_, ok := t.Get(id)
	return ok
}

// AttachedKeys returns the keys attached to a lease in any order, none for an unknown lease.
func (t *Table) AttachedKeys(id int64) []string {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.mu.keys[id].list()
}

// CountKeys returns the number of keys attached to a lease.
func (t *Table) CountKeys(id int64) int {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.mu.keys[id].count()
}

// CheckKeys returns an error of check for a key of a lease, nil if all pass. check gets a key, or a
// range with an end, and must pass a range only if it would pass each key in it. It must not use the
// table.
//
// If the range from the lowest key to the highest one passes, the cost does not depend on the number
// of keys. Otherwise their order is random, so check should have one error for all.
func (t *Table) CheckKeys(id int64, check func(key, end []byte) error) error {
	t.mu.RLock()
	defer t.mu.RUnlock()
	keys := t.mu.keys[id]
	if keys == nil || keys.many != nil && check([]byte(keys.many.lowest), []byte(keys.many.highest+"\x00")) == nil {
		return nil
	}

	for key := range keys.all() {
		if err := check([]byte(key), nil); err != nil {
			return err
		}
	}
	return nil
}

// StoredBytes returns the size of all stored leases, keys and values. Only the applier may call it.
func (t *Table) StoredBytes() int64 { return t.bytes }

// Len returns the number of leases.
func (t *Table) Len() int {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return len(t.mu.leases)
}

// engineKey returns the key of a lease in the engine. A stored lease has this format:
//
//	+------------+-------------+    +---------------------------------------+
//	| TableLease | ID, 8 B BE  | -> | leasepb.Lease{ID, TTL, RemainingTTL}  |
//	+------------+-------------+    +---------------------------------------+
func engineKey(id int64) []byte { return appendKey(make([]byte, 0, keySize), id) }

const keySize = 1 + 8

func appendKey(b []byte, id int64) []byte {
	return binary.BigEndian.AppendUint64(append(b, engine.TableLease), uint64(id))
}

// putLease stores a lease and returns the size of its key and value. It encodes both by hand into
// one allocation.
func putLease(b *engine.Batch, l Lease) (size int) {
	kv := appendKey(make([]byte, 0, keySize+3*(1+binary.MaxVarintLen64)), l.ID)
	for i, v := range [...]int64{l.ID, l.TTL, l.RemainingTTL} {
		if v != 0 {
			kv = protowire.AppendVarint(protowire.AppendTag(kv, protowire.Number(1+i), protowire.VarintType), uint64(v))
		}
	}
	b.Put(kv[:keySize:keySize], kv[keySize:])
	return len(kv)
}

// decodeLease decodes and checks a stored lease. k and v are its key and value in the engine.
func decodeLease(k, v []byte) (Lease, error) {
	if len(k) != keySize {
		return Lease{}, fmt.Errorf("%w: key %x is not 9 bytes long", ErrCorrupt, k)
	}
	id := int64(binary.BigEndian.Uint64(k[1:]))

	var p leasepb.Lease
	if err := proto.Unmarshal(v, &p); err != nil {
		return Lease{}, fmt.Errorf("%w: lease %016x: %w", ErrCorrupt, uint64(id), err)
	}
	// The value must repeat the ID of the key. Grant never stores the ID 0 or a TTL above MaxTTL.
	if p.ID != id || id == 0 || p.TTL > MaxTTL {
		return Lease{}, fmt.Errorf("%w: lease %016x holds ID %016x and time to live %d s",
			ErrCorrupt, uint64(id), uint64(p.ID), p.TTL)
	}
	return Lease{ID: id, TTL: p.TTL, RemainingTTL: p.RemainingTTL}, nil
}
