// Package objects generates values that have the size, the structure and the redundancy of the
// objects that kube-apiserver stores. Random bytes would not compress at all, and constant ones far
// too well.
//
// A value is a copy of its workload's template in which the identifiers and times are replaced, so
// it takes few microseconds to generate. Equal arguments give equal values.
package objects

import (
	"fmt"
	"math/rand/v2"
	"sync"
)

// The prefixes of the keys.
const (
	PodPrefix   = "/registry/pods/"
	LeasePrefix = "/registry/leases/"
)

// NamespacePods is the number of consecutive pods in a namespace.
const NamespacePods = 2000

const (
	// replicas is the number of consecutive pods that have the same template.
	replicas = 10
	// workloads is the number of templates, after which they repeat.
	workloads = 500
	// The range of the sizes of pods, in bytes.
	smallestPod, largestPod = 4 << 10, 12 << 10
)

// Placeholders in a template, which become hexadecimal digits. Neither occurs in text. Lengths of
// fields may have these values, which does no harm: no benchmark decodes the objects.
const (
	identity = "\xfe" // stays the same in all versions of an object
	changing = "\xff" // differs in each version
)

// template is an object with placeholders.
type template struct {
	text               []byte
	identity, changing []int // offsets of the placeholders
}

func newTemplate(text string) *template {
	t := &template{text: []byte(text)}
	for i := range len(text) {
		switch text[i] {
		case identity[0]:
			t.identity = append(t.identity, i)
		case changing[0]:
			t.changing = append(t.changing, i)
		}
	}
	return t
}

// appendObject appends a version of the object with number n to b.
func (t *template) appendObject(b []byte, n, version int) []byte {
	b = append(b, t.text...)
	object := b[len(b)-len(t.text):]
	fillDigits(object, t.identity, rand.NewPCG(uint64(n), 0))
	fillDigits(object, t.changing, rand.NewPCG(uint64(n), uint64(version)+1))
	return b
}

func fillDigits(object []byte, offsets []int, random *rand.PCG) {
	var bits uint64
	for i, at := range offsets {
		if i%16 == 0 {
			bits = random.Uint64()
		}
		object[at] = "0123456789abcdef"[bits&15]
		bits >>= 4
	}
}

var podTemplates = sync.OnceValue(func() (all [workloads]*template) {
	for i := range all {
		random := rand.New(rand.NewPCG(uint64(i), 2))
		all[i] = newTemplate(encodePod(random, smallestPod+random.IntN(largestPod-smallestPod-sizeStep)))
	}
	return all
})

var leaseTemplate = sync.OnceValue(func() *template { return newTemplate(encodeLease()) })

// AppendPod appends a version of the pod with number n to b. Pods have 4 to 12 KiB, and 8 KiB on
// average. All versions of a pod have the same size.
func AppendPod(b []byte, n, version int) []byte {
	return podTemplates()[n/replicas%workloads].appendObject(b, n, version)
}

// AppendPods appends exactly size bytes to b, for values of another size than that of a pod. They
// are a version of pods of different workloads, of which the last is cut off.
func AppendPods(b []byte, size, n, version int) []byte {
	end := len(b) + size
	for ; len(b) < end; n += 100_000_070 {
		b = AppendPod(b, n, version)
	}
	return b[:end]
}

// AppendLease appends a version of the lease of node n to b. It has about 500 bytes.
func AppendLease(b []byte, n, version int) []byte { return leaseTemplate().appendObject(b, n, version) }

// PodKey returns the key of the pod with number n. Keys ascend with their numbers.
func PodKey(n int) []byte {
	return fmt.Appendf(nil, "%sweb-%06d-7d4b9c6f58-%05d", NamespacePrefix(n), n/replicas, n%replicas)
}

// NamespacePrefix returns the prefix of the keys in the namespace of the pod with number n.
func NamespacePrefix(n int) string { return fmt.Sprintf("%steam-%04d/", PodPrefix, n/NamespacePods) }

// LeaseKey returns the key of the lease of node n.
func LeaseKey(n int) []byte { return fmt.Appendf(nil, "%skube-node-lease/node-%06d", LeasePrefix, n) }
