package kubernetes

import (
	"crypto/sha256"
	"fmt"
	"strconv"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// The revision of a copy does not tell when its value was encrypted, and a compaction removes the
// original. Version 1.0 has recorded that revision with each encrypted value that it wrote, or 0 if
// the store did not speak for the value's key. A key of the same form marks an encryption key that
// an API server could not use. These records are still read, but no longer written.

const originPrefix = "dolmen-origin-"

// origin tells when a value was encrypted.
type origin struct {
	revision int64
	// isDoubtful is true for a copy that the API server may never have been able to read.
	isDoubtful bool
}

func (r *Recovery) originKey(value []byte) string {
	sum := sha256.Sum256(value)
	return fmt.Sprintf("%s%s%x", r.selection.registry, originPrefix, sum[:16])
}

// testKey returns the key that marks a failed test of an object's encryption key.
func (r *Recovery) testKey(o *oldObject) string { return r.originKey([]byte(findCipherKey(o.value))) }

func (r *Recovery) readOrigins(scan ScanFolder) error {
	r.origins = map[string]*mvccpb.KeyValue{}
	return scan(r.selection.registry+originPrefix, func(kv *mvccpb.KeyValue) bool {
		r.origins[string(kv.Key)] = kv
		return true
	})
}

// findOrigin returns the origin of a wanted object's value.
func (r *Recovery) findOrigin(o *oldObject) origin {
	if !isReusable(findCipherKey(o.value)) {
		return origin{revision: o.modified}
	}
	if record := r.origins[r.originKey(o.value)]; record != nil {
		revision, _ := strconv.ParseInt(string(record.Value), 10, 64) // a damaged one proves nothing
		return origin{min(revision, o.modified), revision == 0}
	}
	if r.journal != nil {
		if first, ok := r.journal.firstWrites[r.key(o.objectName)+string(o.value)]; ok && first < o.modified {
			return origin{first, true} // another tool has copied it
		}
	}
	return origin{revision: o.modified}
}
