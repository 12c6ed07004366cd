package backup

import (
	"encoding/binary"
	"fmt"
	"maps"
	"math"
	"slices"

	"go.etcd.io/bbolt"
	"google.golang.org/protobuf/proto"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// contents is what a snapshot file holds. It is read without our code.
type contents struct {
	index     uint64 // of the last raft entry
	compacted int64  // the revision of the last compaction
	// changes is the history of the keys, in order.
	changes []change
	// tables are the other buckets: leases, users, roles, members and alarms.
	tables map[string]map[string]string
}

// keys returns the newest state of the keys.
func (c *contents) keys() map[string]change { return findKeys(c.changes, math.MaxInt64) }

func readContents(path string) (c *contents, err error) {
	db, err := bbolt.Open(path, 0o400, &bbolt.Options{ReadOnly: true})
	if err != nil {
		return nil, err
	}
	defer db.Close()
	c = &contents{tables: map[string]map[string]string{}}
	return c, db.View(func(tx *bbolt.Tx) error {
		return tx.ForEach(func(name []byte, b *bbolt.Bucket) error {
			switch string(name) {
			case "key":
				return b.ForEach(c.addRevision)
			case "meta":
				c.index = binary.BigEndian.Uint64(b.Get([]byte("consistent_index")))
				if scheduled := b.Get([]byte("scheduledCompactRev")); scheduled != nil {
					c.compacted = int64(binary.BigEndian.Uint64(scheduled))
				}
				return nil
			}
			table := map[string]string{}
			c.tables[string(name)] = table
			return b.ForEach(func(key, value []byte) error { table[string(key)] = string(value); return nil })
		})
	})
}

// tombstoneBytes is the length of a revision that has deleted a key: main, '_', sub and 't'.
const tombstoneBytes = 8 + 1 + 8 + 1

func (c *contents) addRevision(revision, value []byte) error {
	kv := &mvccpb.KeyValue{}
	if err := proto.Unmarshal(value, kv); err != nil {
		return err
	}
	main := int64(binary.BigEndian.Uint64(revision))
	if len(revision) == tombstoneBytes {
		c.changes = append(c.changes, change{key: string(kv.Key), revision: main, isDeletion: true})
		return nil
	}
	if kv.ModRevision != main {
		return fmt.Errorf("the key %q of revision %d is stored at revision %d", kv.Key, kv.ModRevision, main)
	}
	c.changes = append(c.changes, change{
		key:      string(kv.Key),
		value:    string(kv.Value),
		created:  kv.CreateRevision,
		revision: main,
		version:  kv.Version,
		lease:    kv.Lease,
	})
	return nil
}

// compareWith compares a live snapshot with a restored one.
func (c *contents) compareWith(restored *contents) error {
	if c.index != restored.index {
		return fmt.Errorf("entry %d is restored instead of %d", restored.index, c.index)
	}
	if err := compareKeys(c.keys(), restored.keys()); err != nil {
		return err
	}
	for _, name := range slices.Sorted(maps.Keys(c.tables)) {
		if want, got := c.tables[name], restored.tables[name]; !maps.Equal(want, got) {
			return fmt.Errorf("the bucket %s differs: %q is restored, the member had %q", name, got, want)
		}
	}
	return nil
}
