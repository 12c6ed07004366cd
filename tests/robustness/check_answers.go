package robustness

import (
	"fmt"

	"github.com/dolmen-io/dolmen/internal/testkit/clientcheck"
)

// maxComplaints bounds the messages of one checker. The first few are enough to find the fault.
const maxComplaints = 10

// problems are the messages of a checker.
type problems []string

func (p *problems) addf(format string, args ...any) {
	if len(*p) < maxComplaints {
		*p = append(*p, fmt.Sprintf(format, args...))
	}
}

// addViolation adds the text of a violation. v may be nil.
func (p *problems) addViolation(v *clientcheck.Violation) {
	if v != nil {
		p.addf("%s", v.Text)
	}
}

// checkAnswers compares every response with the store's history. The revision of an acknowledged
// write must have all changes of that write.
func checkAnswers(operations []*clientcheck.Operation, p *storeHistory) []string {
	var wrong problems
	for _, op := range operations {
		v := p.CheckResponse(op)
		wrong.addViolation(v)
		writes := op.Writes() && (op.Kind != clientcheck.Swap || op.Swapped)
		if made := p.revisions[op.Revision]; v == nil && op.Answered && writes && (made == nil || !made.matches(op)) {
			wrong.addf("%v, answered at revision %d: an acknowledged write is lost: the revision is %v", op,
				op.Revision, made)
		}
	}
	return wrong
}

// checkLinear looks for an order of the operations that explains all responses. For a write without
// a response, the store's history tells whether it was applied, whether a delete found its key, and
// when a watcher received it. A write that was not applied by the end never is.
func checkLinear(operations []*clientcheck.Operation, p *storeHistory) (wrong problems, givenUp int) {
	happened := map[string]*revisionEvents{}
	for _, t := range p.revisions {
		for _, e := range t.events {
			if !e.deleted {
				happened[e.value] = t
			}
		}
	}
	var applied []*clientcheck.Operation
	for _, op := range operations {
		if !op.Answered {
			t := happened[op.Value]
			if t == nil {
				continue
			}
			known := *op
			known.Answered, known.Returned = true, max(t.at, op.Called)
			known.ReadsKey, known.Swapped, known.Removed = false, true, t.events[0].deleted
			op = &known
		}
		applied = append(applied, op)
	}
	violations, givenUp := clientcheck.CheckLinearizable(applied)
	for _, v := range violations {
		wrong.addViolation(v)
	}
	return wrong, givenUp
}

// matches reports whether a revision has exactly the changes of a write.
func (r *revisionEvents) matches(op *clientcheck.Operation) bool {
	rest := r.events
	if op.Kind == clientcheck.Delete && len(rest) > 1 {
		if !rest[0].deleted || rest[0].key != op.Key {
			return false
		}
		rest = rest[1:]
	}
	if len(rest) != 1 {
		return false
	}
	e := rest[0]
	key := op.Key
	if op.Kind == clientcheck.Delete {
		key = op.Mark
	}
	return !e.deleted && e.key == key && e.value == op.Value && e.lease == op.Lease
}

func (r *revisionEvents) String() string {
	if r == nil {
		return "unknown"
	}
	return fmt.Sprintf("%v, told to %s at %v", r.events, r.by, r.at)
}

// checkWrites checks that each revision is exactly one requested write, as a whole, and that no
// write has two revisions. It skips revisions in which expired leases deleted their keys, and
// writes of the test itself, for which belongs returns true.
func checkWrites(operations []*clientcheck.Operation, p *storeHistory, belongs func(key, value string) bool) []string {
	var wrong problems
	byValue := make(map[string]*clientcheck.Operation, len(operations))
	for _, op := range operations {
		if op.Writes() {
			byValue[op.Value] = op
		}
	}
	made := make(map[string]int64, len(operations))
	for _, revision := range p.order {
		t := p.revisions[revision]
		if allFromLeases(t.events) {
			continue
		}
		last := t.events[len(t.events)-1]
		op := byValue[last.value]
		switch {
		case op == nil && belongs(last.key, last.value):
		case op == nil:
			wrong.addf("revision %d is %v, which nobody asked for", revision, t)
		case !t.matches(op):
			wrong.addf("revision %d is %v, which is not what %v does", revision, t, op)
		case op.Answered && op.Revision != revision:
			wrong.addf("%v happened at revision %d and was answered %d", op, revision, op.Revision)
		case made[op.Value] != 0:
			wrong.addf("%v happened at revisions %d and %d", op, made[op.Value], revision)
		}
		if op != nil {
			made[op.Value] = revision
			if t.at < op.Called {
				wrong.addf("%v: a watcher was told of it at %v", op, t.at)
			}
		}
	}
	return wrong
}
