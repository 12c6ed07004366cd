// Package clientcheck checks whether a correct cluster could have given its clients the answers
// that they got. The simulator and the tests with real processes record the answers:
//
//   - History.CheckResponse compares one answer with the revisions of the store.
//   - CheckLinearizable looks for an order of all operations on a key that explains their answers.
//   - Leases checks that no lease ends before the time that its client was promised.
package clientcheck

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
)

// The rules that a Violation can name.
const (
	RuleAnswers         = "answers"         // an answer is what the store held at the revision that it names
	RuleLostWrite       = "lost write"      // the effect of an acknowledged write is in the history
	RuleRealTime        = "real time"       // an answer is not older than what a client saw before the request
	RuleLinearizability = "linearizability" // one order of all operations explains all answers
	RuleLeases          = "leases"          // a lease lives for as long as its client was told
)

// Violation is something that a correct cluster does not do.
type Violation struct {
	Rule string
	Text string
}

func newViolation(rule, format string, args ...any) *Violation {
	return &Violation{Rule: rule, Text: fmt.Sprintf(format, args...)}
}

// Kind is the kind of an operation.
type Kind int

// The kinds of operations.
const (
	Get Kind = iota
	SerializableGet
	Range // reads all keys with a prefix
	Put
	Delete
	Swap // puts a value if the key has the expected one
)

var kindNames = [...]string{"get", "get-serializable", "range", "put", "delete", "swap"}

func (k Kind) String() string { return kindNames[k] }

// Operation is a request with its answer, as the client saw them. Times are since the begin of the
// run.
type Operation struct {
	Client int
	Kind   Kind
	Key    string
	Prefix string // of the keys that a Range reads
	Value  string // that a write puts; never ""
	Expect string // value for which a Swap puts its own, "" for a key that does not exist
	Lease  int64  // of the key that a Put writes
	// Mark is a key under which a Delete puts Value, in one transaction with the deletion. Without
	// one, a Delete of a key that does not exist makes no revision.
	Mark string
	// ReadsKey is set for a write that also asks for the value of its key: a Put for the previous
	// one, a Swap for the one that was not expected.
	ReadsKey bool
	// Seen is the newest revision that any client had seen when the request was sent.
	Seen             int64
	Called, Returned time.Duration

	// Answered is whether the client got an answer. The fields below are the answer.
	Answered bool
	Revision int64  // of the store, as the header says
	Found    string // value of Key, "" if it does not exist
	Mod      int64  // revision that wrote Found
	At       int64  // revision that a Range has read, 0 for that of the header
	Pairs    []Pair // read by a Range
	Swapped  bool
	Removed  bool // a Delete found the key
}

// Pair is a key with its value and the revision that wrote it.
type Pair struct {
	Key, Value string
	Mod        int64
}

// Writes reports whether the operation may change something.
func (op *Operation) Writes() bool { return op.Kind >= Put }

// String returns the request.
func (op *Operation) String() string {
	text := fmt.Sprintf("client %d, %v: %v ", op.Client, op.Called, op.Kind)
	switch op.Kind {
	case Range:
		return text + op.Prefix
	case Put:
		return text + op.Key + "=" + op.Value
	case Swap:
		return text + fmt.Sprintf("%s=%s if %q", op.Key, op.Value, op.Expect)
	}
	return text + op.Key
}

// CheckResponse compares an answer with the history, which must reach up to the newest revision
// that any member has made. It returns nil if they agree or if there is no answer.
func (h *History) CheckResponse(op *Operation) *Violation {
	if !op.Answered {
		return nil
	}
	if op.Revision > h.newest {
		return op.violation(RuleAnswers, "the newest revision is %d", h.newest)
	}
	v := h.checkRead(op)
	if v == nil && op.Writes() {
		v = h.checkWrite(op)
	}
	if v == nil && op.Kind != SerializableGet && op.Revision < op.Seen {
		v = op.violation(RuleRealTime, "a client had seen revision %d before the request", op.Seen)
	}
	return v
}

// violation returns a violation by the answer of op.
func (op *Operation) violation(rule, format string, args ...any) *Violation {
	return newViolation(rule, "%v, answered at revision %d: %s", op, op.Revision, fmt.Sprintf(format, args...))
}

// checkRead checks what an answer says about the state that the operation met.
func (h *History) checkRead(op *Operation) *Violation {
	before, beforeMod := h.ValueAt(op.Key, op.Revision-1)
	value, mod := h.ValueAt(op.Key, op.Revision)
	switch op.Kind {
	case Get, SerializableGet:
		return op.checkFound(value, mod)
	case Range:
		at := op.At
		if at == 0 {
			at = op.Revision
		}
		if want := h.ListPrefix(op.Prefix, at); !slices.Equal(op.Pairs, want) {
			return op.violation(RuleAnswers, "found %v at revision %d, the history has %v", op.Pairs, at, want)
		}
	case Put:
		if op.ReadsKey {
			return op.checkFound(before, beforeMod)
		}
	case Swap:
		switch {
		case op.Swapped && before != op.Expect:
			return op.violation(RuleAnswers, "swapped, but the value was %q", before)
		case !op.Swapped && value == op.Expect:
			return op.violation(RuleAnswers, "did not swap, although the value is the expected one")
		case !op.Swapped && op.ReadsKey:
			return op.checkFound(value, mod)
		}
	case Delete:
		// Without a revision of its own, nothing is known about the one before.
		if ownRevision := op.Removed || op.Mark != ""; ownRevision && op.Removed != (beforeMod != 0) {
			return op.violation(RuleAnswers, "deleted a key: %v, but the value was %q", op.Removed, before)
		}
	}
	return nil
}

func (op *Operation) checkFound(value string, mod int64) *Violation {
	if op.Found == value && op.Mod == mod {
		return nil
	}
	return op.violation(RuleAnswers, "found %q of revision %d, the history has %q of revision %d", op.Found,
		op.Mod, value, mod)
}

// checkWrite checks that the effect of an acknowledged write is at the revision that its answer
// names.
func (h *History) checkWrite(op *Operation) *Violation {
	key := op.Key
	switch op.Kind {
	case Swap:
		if !op.Swapped {
			return nil
		}
	case Delete:
		if value, mod := h.ValueAt(op.Key, op.Revision); mod != 0 {
			return op.violation(RuleLostWrite, "an acknowledged write is lost: the key still has %q of revision %d",
				value, mod)
		}
		if key = op.Mark; key == "" {
			return nil
		}
	}
	if value, mod := h.ValueAt(key, op.Revision); value != op.Value || mod != op.Revision {
		return op.violation(RuleLostWrite, "an acknowledged write is lost: %s has %q of revision %d", key, value, mod)
	}
	return nil
}

// History is the keys of a store at each of its revisions. It is built in the order of the
// revisions.
type History struct {
	newest int64
	keys   map[string][]change
}

// change is the change of a key by one revision.
type change struct {
	revision int64
	value    string
	deleted  bool
}

// NewHistory returns the history of an empty store, which is at revision 1.
func NewHistory() *History { return &History{newest: 1, keys: map[string][]change{}} }

// Put records that a revision put a value.
func (h *History) Put(revision int64, key, value string) {
	h.addChange(key, change{revision: revision, value: value})
}

// Delete records that a revision deleted a key.
func (h *History) Delete(revision int64, key string) {
	h.addChange(key, change{revision: revision, deleted: true})
}

func (h *History) addChange(key string, c change) {
	h.newest = c.revision
	h.keys[key] = append(h.keys[key], c)
}

// NewestRevision returns the newest revision.
func (h *History) NewestRevision() int64 { return h.newest }

// ValueAt returns the value of a key at a revision, and the revision that wrote it. They are "" and
// 0 if the key did not exist.
func (h *History) ValueAt(key string, revision int64) (value string, mod int64) {
	all := h.keys[key]
	n, _ := slices.BinarySearchFunc(all, revision+1, func(c change, r int64) int { return cmp.Compare(c.revision, r) })
	if n == 0 || all[n-1].deleted {
		return "", 0
	}
	return all[n-1].value, all[n-1].revision
}

// ListPrefix returns the keys with a prefix that existed at a revision, in order.
func (h *History) ListPrefix(prefix string, revision int64) []Pair {
	var all []Pair
	for key := range h.keys {
		if strings.HasPrefix(key, prefix) {
			if value, mod := h.ValueAt(key, revision); mod != 0 {
				all = append(all, Pair{key, value, mod})
			}
		}
	}
	slices.SortFunc(all, func(a, b Pair) int { return strings.Compare(a.Key, b.Key) })
	return all
}

// Deletions returns the revisions that deleted a key.
func (h *History) Deletions(key string) []int64 {
	var all []int64
	for _, c := range h.keys[key] {
		if c.deleted {
			all = append(all, c.revision)
		}
	}
	return all
}

// searchTimeout bounds the search for an order of the operations on one key, which usually takes
// milliseconds.
const searchTimeout = 20 * time.Second

// register is the model of a key for porcupine. Its state is the value, "" if the key does not
// exist; the output of an operation is the operation.
var register = porcupine.Model{
	Init: func() any { return "" },
	Step: func(state, _, output any) (bool, any) {
		now, op := state.(string), output.(*Operation)
		found := !op.Answered || !op.ReadsKey || op.Found == now
		switch op.Kind {
		case Put:
			return found, op.Value
		case Delete:
			return !op.Answered || op.Removed == (now != ""), ""
		case Swap:
			fits := now == op.Expect
			switch {
			case op.Answered && op.Swapped != fits:
				return false, now
			case fits:
				return true, op.Value
			}
			return found, now
		}
		return op.Found == now, now
	},
	DescribeOperation: func(_, output any) string { return output.(*Operation).String() },
	DescribeState:     func(state any) string { return fmt.Sprintf("%q", state) },
}

// CheckLinearizable checks that for each key there is an order of its operations that explains all
// responses, with each operation between its call and its return. It skips operations that need not
// fit into such an order, and keys with a lease, which are deleted without an operation.
//
// An operation without a response must have been applied. The caller leaves out the others, and
// sets Returned to a time at which the effect was known. If the caller knows the outcome from
// another source, it sets it as the response.
//
// givenUp is the number of keys for which the search took too long. No violation was found for
// them.
func CheckLinearizable(operations []*Operation) (violations []*Violation, givenUp int) {
	byKey := map[string][]porcupine.Operation{}
	for _, op := range operations {
		if op.Kind != SerializableGet && op.Kind != Range && op.Lease == 0 {
			byKey[op.Key] = append(byKey[op.Key], porcupine.Operation{
				ClientId: op.Client,
				Call:     int64(op.Called),
				Return:   int64(op.Returned),
				Input:    op,
				Output:   op,
			})
		}
	}
	for _, key := range slices.Sorted(maps.Keys(byKey)) {
		switch porcupine.CheckOperationsTimeout(register, byKey[key], searchTimeout) {
		case porcupine.Illegal:
			violations = append(violations,
				newViolation(RuleLinearizability, "no order of the %d operations on %s explains their answers",
					len(byKey[key]), key))
		case porcupine.Unknown:
			givenUp++
		}
	}
	return violations, givenUp
}

// Leases checks that no lease ends before the time that its client was promised. The caller chooses
// the names of leases. The methods may be called in any order of the times that they get. They
// return nil if there is no violation.
type Leases struct{ byName map[string]*lease }

type lease struct {
	until    time.Duration // it was promised to live until then
	released time.Duration // its client asked to revoke it
	ended    time.Duration
}

// never is the time of what has not happened.
const never time.Duration = math.MaxInt64

// NewLeases returns a checker that knows no leases.
func NewLeases() *Leases { return &Leases{byName: map[string]*lease{}} }

func (ls *Leases) get(name string) *lease {
	l := ls.byName[name]
	if l == nil {
		l = &lease{released: never, ended: never}
		ls.byName[name] = l
	}
	return l
}

// RecordPromise records that a member has answered a grant or a renewal, which promises that the
// lease lives until a time.
func (ls *Leases) RecordPromise(name string, until time.Duration) *Violation {
	l := ls.get(name)
	l.until = max(l.until, until)
	return ls.checkEnd(name)
}

// RecordRevoke records that the client is about to revoke the lease.
func (ls *Leases) RecordRevoke(name string, at time.Duration) {
	l := ls.get(name)
	l.released = min(l.released, at)
}

// RecordEnd records that the lease, or a key on it, was deleted.
func (ls *Leases) RecordEnd(name string, at time.Duration) *Violation {
	l := ls.get(name)
	l.ended = min(l.ended, at)
	return ls.checkEnd(name)
}

func (ls *Leases) checkEnd(name string) *Violation {
	l := ls.get(name)
	if !ls.MustLive(name, l.ended) {
		return nil
	}
	return newViolation(RuleLeases, "the lease of %s ended at %v, it was promised until %v", name, l.ended, l.until)
}

// CheckMissing records the response of a member to a client that there is no such lease.
func (ls *Leases) CheckMissing(name string, at time.Duration) *Violation {
	if !ls.MustLive(name, at) {
		return nil
	}
	return newViolation(RuleLeases, "the lease of %s is said to be gone at %v, it was promised until %v", name, at,
		ls.get(name).until)
}

// MustLive reports whether the lease was promised to live at a time and its client had not released
// it by then.
func (ls *Leases) MustLive(name string, at time.Duration) bool {
	l := ls.get(name)
	return at < min(l.until, l.released)
}
