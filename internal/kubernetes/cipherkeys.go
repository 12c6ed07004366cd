package kubernetes

import (
	"bytes"
	"math"
	"slices"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/dolmen-io/dolmen/internal/base/display"
)

// A value has only the name of its encryption key, and operators reuse names. But they cannot give
// a name a new secret without rewriting or removing every object that has it. So an object that has
// not been written since a value was encrypted vouches for its key. Without such an object or a
// Keyring, a value is written only if nothing hints at a rotation. The user must then check it.

const kmsV2 = "kms:v2:"

// findCipherKey names the key with which a value is encrypted. It returns "" for a plain value.
func findCipherKey(value []byte) string {
	label := FindEncryption(value)
	if envelope, isKMS := bytes.CutPrefix(value, []byte("k8s:enc:"+label+":")); isKMS &&
		strings.HasPrefix(label, kmsV2) {
		const keyID = 2 // the field of EncryptedObject
		return label + ":" + display.QuoteUnprintable(string(findBytes(envelope, keyID)))
	}
	return label
}

// isReusable reports whether the result of findCipherKey can stand for several secrets. A KMS must
// not reuse the ID of a key.
func isReusable(cipherKey string) bool {
	return cipherKey != "" && !strings.HasPrefix(cipherKey, kmsV2)
}

// isUnderTest reports whether an undo of version 1.0 has written a value only to test its key.
// Kubernetes itself gives leases only to kinds that no undo brings back.
func isUnderTest(kv *mvccpb.KeyValue) bool { return kv.Lease != 0 && FindEncryption(kv.Value) != "" }

// keyUse is a key, or no encryption, in one folder.
type keyUse struct{ resource, cipherKey string }

// keyStatus is what the store says about the key of an old value.
type keyStatus int

const (
	keyInUse    keyStatus = iota // an object or the Keyring proves the key
	keyAssumed                   // there is no proof, but nothing hints at a rotation
	keyRetired                   // no object has its name, and another key was used after it
	keyUnproven                  // the name may be gone, or have a new secret
	keyRefuted                   // the Keyring cannot read the value
)

// never is the revision of an object that does not exist.
const never = math.MaxInt64

// minRewritten is the number of objects from which it is no accident that all were rewritten.
const minRewritten = 3

// keyEvidence is what Survey has found for a keyUse. "Since" refers to the earlier state.
type keyEvidence struct {
	keyUse
	firstUse, lastUse int64 // the revisions at which the wanted values were encrypted

	// The revisions of the oldest present objects with the key's name: in the folder, and in all
	// folders. The second is only searched if the first was written since.
	oldest, oldestAnywhere int64
	newestOther            int64 // the revision of the newest object in the folder with another key
	rewritten              int   // the objects with the name that were there with a wanted value, and updated later

	isRetiredElsewhere bool
	hadOtherKey        bool // the folder has been written with another key since
	hasRestarted       bool // an API server may have started since
}

func (e *keyEvidence) isRetired() bool { return e.oldest == never && e.newestOther > e.lastUse }

// proves reports whether a present object of one revision proves the key of a value of another.
func (e *keyEvidence) proves(present, value int64) bool {
	return present <= value || present != never && !isReusable(e.cipherKey)
}

// judge returns the status of the key for a value of the state at a revision.
func (e *keyEvidence) judge(value origin, state int64) keyStatus {
	looksRotated := isReusable(e.cipherKey) && (e.hadOtherKey || e.rewritten >= minRewritten)

	// Kinds usually share their keys, so the others speak for a kind whose objects tell nothing.
	switch {
	case e.isRetired():
		return keyRetired
	case e.cipherKey == "", e.proves(e.oldest, value.revision),
		e.proves(e.oldestAnywhere, value.revision) && (!looksRotated || e.oldest <= state):
		return keyInUse
	case min(e.oldest, e.oldestAnywhere) == never && e.isRetiredElsewhere:
		return keyRetired
	case looksRotated, e.hasRestarted, value.isDoubtful:
		return keyUnproven
	}
	return keyAssumed
}

// judgeKey returns the status of the key of a wanted object.
func (r *Recovery) judgeKey(o *oldObject) keyStatus {
	switch isReadable, isKnown := r.Keyring.reads(o.resource, r.key(o.objectName), o.value); {
	case isReadable:
		return keyInUse
	case isKnown:
		return keyRefuted
	}
	return r.inferKey(o)
}

// inferKey is judgeKey without the Keyring.
func (r *Recovery) inferKey(o *oldObject) keyStatus {
	e := r.keys[keyUse{o.resource, findCipherKey(o.value)}]
	if e == nil {
		return keyInUse
	}
	switch status := e.judge(r.findOrigin(o), r.Revision); {
	case status != keyAssumed:
		return status
	case r.origins[r.testKey(o)].GetModRevision() > r.findOrigin(o).revision: // the key has failed a test since
		return keyUnproven
	}
	return r.assumed
}

// ScanFolder calls fn for the present keys with a prefix, until fn returns false.
type ScanFolder func(prefix string, fn func(*mvccpb.KeyValue) (more bool)) error

// Survey finds out whether the API server still has the keys with which the wanted objects are
// encrypted. It normally reads only the first objects of each kind. It fails for an exclusion that
// matches no object.
func (r *Recovery) Survey(scan ScanFolder) error {
	if err := r.checkExclusions(scan); err != nil {
		return err
	}

	if err := r.readOrigins(scan); err != nil {
		return err
	}

	// No object of a kind that returns is left, which could show a rotation.
	r.assumed = keyAssumed
	if slices.ContainsFunc(r.wanted, func(o *oldObject) bool { return o.resource == definitions }) {
		r.assumed = keyUnproven
	}

	r.keys = map[keyUse]*keyEvidence{}
	byFolder := map[string][]*keyEvidence{}
	for _, o := range r.wanted {
		if o.isDerived {
			continue
		}
		use := keyUse{o.resource, findCipherKey(o.value)}
		e := r.keys[use]
		if e == nil {
			e = &keyEvidence{keyUse: use, firstUse: never, oldest: never, oldestAnywhere: never}
			r.keys[use], byFolder[o.resource] = e, append(byFolder[o.resource], e)
		}
		at := r.findOrigin(o).revision
		e.firstUse, e.lastUse = min(e.firstUse, at), max(e.lastUse, at)
	}
	for resource, keys := range byFolder {
		if err := r.surveyFolder(scan, resource, keys); err != nil {
			return err
		}
	}

	var open []*keyEvidence
	for _, e := range r.keys {
		if e.cipherKey != "" && !e.isRetired() && !e.proves(e.oldest, e.firstUse) {
			open = append(open, e)
		}
	}
	if len(open) == 0 {
		return nil
	}
	if err := r.surveyRegistry(scan, open); err != nil {
		return err
	}
	return r.surveyRotation(scan, open)
}

// isCopy reports whether an undo has written a present value. Such a value proves nothing.
func (r *Recovery) isCopy(kv *mvccpb.KeyValue) bool {
	o := r.findOld(kv.Key)
	return o != nil && o.modified != kv.ModRevision && bytes.Equal(o.value, kv.Value)
}

// surveyFolder reads the present objects of a folder, until they prove its keys.
func (r *Recovery) surveyFolder(scan ScanFolder, resource string, keys []*keyEvidence) error {
	return scan(r.selection.registry+resource+"/", func(kv *mvccpb.KeyValue) (more bool) {
		if r.isCopy(kv) {
			return true
		}
		key, old := findCipherKey(kv.Value), r.findOld(kv.Key)
		isWanted := old != nil && old.isWanted // its deletion may have rewritten it
		for _, e := range keys {
			if key != e.cipherKey {
				e.newestOther = max(e.newestOther, kv.ModRevision)
			} else {
				e.oldest = min(e.oldest, kv.ModRevision)
				spans := func(at int64) bool { return kv.CreateRevision <= at && at < kv.ModRevision }
				if !isWanted && (spans(e.firstUse) || spans(r.Revision)) {
					e.rewritten++
				}
			}
			more = more || !e.proves(e.oldest, e.firstUse)
		}
		return more
	})
}

// surveyRegistry reads the present objects of all kinds, until they prove some keys.
func (r *Recovery) surveyRegistry(scan ScanFolder, keys []*keyEvidence) error {
	return scan(r.selection.registry, func(kv *mvccpb.KeyValue) (more bool) {
		key := findCipherKey(kv.Value)
		for _, e := range keys {
			if key == e.cipherKey && !r.isCopy(kv) {
				e.oldestAnywhere = min(e.oldestAnywhere, kv.ModRevision)
			}
			more = more || !e.proves(e.oldestAnywhere, e.firstUse)
		}
		return more
	})
}

// surveyRotation looks for the signs that some keys were rotated.
func (r *Recovery) surveyRotation(scan ScanFolder, keys []*keyEvidence) error {
	hasRestarted, err := r.findRestart(scan)
	for _, e := range keys {
		e.hasRestarted = hasRestarted
		e.hadOtherKey = e.newestOther > r.Revision || r.journal != nil && r.journal.hasOtherKey(e.keyUse, r.Revision)
		for _, other := range r.keys {
			e.isRetiredElsewhere = e.isRetiredElsewhere || other.cipherKey == e.cipherKey && other.isRetired()
		}
	}
	return err
}

// findRestart reports whether an API server may have started since the state. It then creates its
// entry in serverLeases anew. A server that has made its Lease or Service but has no such entry is
// stopped, or hides its restarts.
func (r *Recovery) findRestart(scan ScanFolder) (found bool, _ error) {
	hasEntry := false
	err := scan(r.selection.registry+serverLeases+"/", func(kv *mvccpb.KeyValue) bool {
		hasEntry, found = true, kv.CreateRevision > r.Revision
		return !found
	})
	for _, trace := range []objectName{{leases, "kube-system", "apiserver-"}, {services, "default", "kubernetes"}} {
		if err == nil && !hasEntry {
			err = scan(r.key(trace), func(*mvccpb.KeyValue) bool {
				found = true
				return false
			})
		}
	}
	return found, err
}

// hasOtherKey reports whether a folder was written with another key after a revision.
func (j *Journal) hasOtherKey(use keyUse, revision int64) bool {
	for other, last := range j.lastWrites {
		if other.resource == use.resource && other != use && last > revision {
			return true
		}
	}
	return false
}
