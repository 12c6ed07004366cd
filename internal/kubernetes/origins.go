package kubernetes

import (
	"crypto/sha256"
	"fmt"
	"strconv"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// The revision of a copy does not tell when its value was encrypted, and a compaction removes the
// original. So an undo records that revision with each encrypted value that it writes, in a key
// that is no object of Kubernetes. It records 0 if the store did not speak for the value's key.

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

func (r *Recovery) readOrigins(scan ScanFolder) error {
	r.origins = map[string]int64{}
	return scan(r.selection.registry+originPrefix, func(kv *mvccpb.KeyValue) bool {
		r.origins[string(kv.Key)], _ = strconv.ParseInt(string(kv.Value), 10, 64) // a damaged one proves nothing
		return true
	})
}

// findOrigin returns the origin of a wanted object's value.
func (r *Recovery) findOrigin(o *oldObject) origin {
	if findCipherKey(o.value) == "" {
		return origin{revision: o.modified}
	}
	if revision, isRecorded := r.origins[r.originKey(o.value)]; isRecorded {
		return origin{min(revision, o.modified), revision == 0}
	}
	if r.journal != nil && isReusable(findCipherKey(o.value)) {
		if first, ok := r.journal.firstWrites[r.key(o.objectName)+string(o.value)]; ok && first < o.modified {
			return origin{first, true} // another tool has copied it
		}
	}
	return origin{revision: o.modified}
}

// recordOrigin returns the Origins of the write of an object.
func (r *Recovery) recordOrigin(o *oldObject) map[string]string {
	if !isReusable(findCipherKey(o.value)) {
		return nil
	}
	var revision int64
	if status := r.inferKey(o); (status == keyInUse || status == keyAssumed) && r.judgeKey(o) != keyRefuted {
		revision = r.findOrigin(o).revision
	}
	return map[string]string{r.originKey(o.value): strconv.FormatInt(revision, 10)}
}

// DoubtOrigin returns the key and the value that keep later undos from assuming the key of a put.
func (r *Recovery) DoubtOrigin(put Put) (key, value string) { return r.originKey(put.Value), "0" }
