package clientcheck

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// run is a few operations that are right, and the history that they made. Tests change one thing in
// it.
type run struct {
	operations map[string]*Operation
	history    *History
}

func newRun() *run {
	h := NewHistory()
	h.Put(2, "k", "a")
	h.Put(3, "k", "b")
	h.Delete(4, "k")
	h.Put(4, "mark", "c")
	h.Put(5, "mark", "d")
	h.Put(6, "k", "e")
	h.Delete(7, "k")
	h.Put(8, "k", "f")
	h.Put(9, "other", "g")
	return &run{history: h, operations: map[string]*Operation{
		"put":     {Kind: Put, Value: "a", Called: 10, Returned: 11, Revision: 2, ReadsKey: true},
		"swap":    {Kind: Swap, Value: "b", Expect: "a", Called: 20, Returned: 21, Revision: 3, Swapped: true},
		"no swap": {Kind: Swap, Value: "x", Expect: "a", Called: 22, Returned: 23, Revision: 3},
		"no swap that reads": {
			Kind:     Swap,
			Value:    "y",
			Expect:   "a",
			Called:   24,
			Returned: 25,
			Revision: 3,
			ReadsKey: true,
			Found:    "b",
			Mod:      3,
		},
		"get": {Kind: Get, Called: 26, Returned: 27, Revision: 3, Found: "b", Mod: 3, Seen: 3},
		"range": {
			Kind:     Range,
			Prefix:   "",
			Called:   28,
			Returned: 29,
			Revision: 3,
			Pairs:    []Pair{{"k", "b", 3}},
		},
		"range in the past": {
			Kind:     Range,
			Prefix:   "k",
			Called:   28,
			Returned: 29,
			Revision: 3,
			At:       2,
			Pairs:    []Pair{{"k", "a", 2}},
		},
		"marked delete": {
			Kind:     Delete,
			Value:    "c",
			Mark:     "mark",
			Called:   30,
			Returned: 31,
			Revision: 4,
			Removed:  true,
		},
		"marked delete again":  {Kind: Delete, Value: "d", Mark: "mark", Called: 32, Returned: 33, Revision: 5},
		"delete of nothing":    {Kind: Delete, Called: 34, Returned: 35, Revision: 5},
		"put after that":       {Kind: Put, Value: "e", Called: 40, Returned: 41, Revision: 6},
		"delete":               {Kind: Delete, Called: 50, Returned: 51, Revision: 7, Removed: true},
		"delete in one's wake": {Kind: Delete, Called: 52, Returned: 53, Revision: 7},
		"get of nothing":       {Kind: Get, Called: 54, Returned: 55, Revision: 7},
		"last put":             {Kind: Put, Value: "f", Called: 60, Returned: 61, Revision: 8},
		"old get": {
			Kind:     SerializableGet,
			Called:   62,
			Returned: 63,
			Revision: 3,
			Found:    "b",
			Mod:      3,
			Seen:     8,
		},
		"last get": {Kind: Get, Called: 64, Returned: 65, Revision: 9, Found: "f", Mod: 8, Seen: 9},
	}}
}

// check returns the rules that the run violates, by operation, and whether its operations have an
// order.
func (r *run) check() (rules map[string]string, linear bool) {
	rules = map[string]string{}
	var all []*Operation
	for name, op := range r.operations {
		if v := r.history.CheckResponse(op); v != nil {
			rules[name] = v.Rule
		}
		all = append(all, op)
	}
	violations, givenUp := CheckLinearizable(all)
	return rules, len(violations) == 0 && givenUp == 0
}

func TestAnswers(t *testing.T) {
	for _, c := range []struct {
		name   string // operation that is changed
		change func(op *Operation)
		rule   string // that the history shows to be violated
		linear bool   // whether the operations still have an order
	}{
		{"get", func(*Operation) {}, "", true},
		{"get", func(op *Operation) { op.Found, op.Mod = "a", 2 }, RuleAnswers, false},
		{"get", func(op *Operation) { op.Mod = 2 }, RuleAnswers, true},
		{"get", func(op *Operation) { op.Revision = 10 }, RuleAnswers, true},
		{"old get", func(op *Operation) { op.Found = "a" }, RuleAnswers, true},
		{"last get", func(op *Operation) { op.Revision, op.Found, op.Mod = 7, "", 0 }, RuleRealTime, false},
		{"last get", func(op *Operation) { op.Revision, op.Found, op.Mod, op.Seen = 7, "", 0, 0 }, "", false},
		{"range", func(op *Operation) { op.Pairs = nil }, RuleAnswers, true},
		{"range in the past", func(op *Operation) { op.Pairs[0].Value = "b" }, RuleAnswers, true},
		{"put", func(op *Operation) { op.Found, op.Mod = "z", 1 }, RuleAnswers, false},
		{"put", func(op *Operation) { op.Value = "z" }, RuleLostWrite, false},
		{"last put", func(op *Operation) { op.Revision = 9 }, RuleLostWrite, true},
		{"swap", func(op *Operation) { op.Expect = "z" }, RuleAnswers, false},
		{"swap", func(op *Operation) { op.Value = "z" }, RuleLostWrite, false},
		{"no swap", func(op *Operation) { op.Expect = "b" }, RuleAnswers, false},
		{"no swap", func(op *Operation) { op.Swapped = true }, RuleLostWrite, false},
		{"no swap that reads", func(op *Operation) { op.Found = "a" }, RuleAnswers, false},
		{"marked delete", func(op *Operation) { op.Removed = false }, RuleAnswers, false},
		{"marked delete again", func(op *Operation) { op.Removed = true }, RuleAnswers, false},
		{"marked delete", func(op *Operation) { op.Mark = "other" }, RuleLostWrite, true},
		{"delete", func(op *Operation) { op.Revision = 9 }, RuleLostWrite, true},
		{"delete of nothing", func(op *Operation) { op.Removed = true }, RuleAnswers, false},
		{"last put", func(op *Operation) { op.Answered = false }, "", true},
		{"last put", func(op *Operation) { op.Answered, op.Called = false, 70 }, "", false},
		{"swap", func(op *Operation) { op.Answered = false }, "", true},
		{"delete", func(op *Operation) { op.Answered = false }, "", true},
	} {
		r := newRun()
		for _, op := range r.operations {
			op.Key, op.Answered = "k", true
		}
		c.change(r.operations[c.name])
		rules, linear := r.check()
		want := map[string]string{}
		if c.rule != "" {
			want[c.name] = c.rule
		}
		require.Equal(t, want, rules, "%+v", *r.operations[c.name])
		require.Equal(t, c.linear, linear, "%+v", *r.operations[c.name])
	}
}

func TestHistory(t *testing.T) {
	h := newRun().history
	require.EqualValues(t, 9, h.NewestRevision())
	for revision, want := range []string{"", "", "a", "b", "", "", "e", "", "f", "f"} {
		value, mod := h.ValueAt("k", int64(revision))
		require.Equal(t, want, value, revision)
		require.Equal(t, want != "", mod != 0, revision)
	}
	require.Equal(t, []int64{4, 7}, h.Deletions("k"))
	require.Equal(t, []Pair{{"k", "f", 8}, {"mark", "d", 5}, {"other", "g", 9}}, h.ListPrefix("", 9))
	require.Equal(t, []Pair{{"mark", "d", 5}}, h.ListPrefix("m", 9))
}

func TestLeases(t *testing.T) {
	const promised = 10 * time.Second
	for name, c := range map[string]struct {
		act  func(c *Leases) *Violation
		want string
	}{
		"ends in time": {func(c *Leases) *Violation { return c.RecordEnd("l", promised) }, ""},
		"ends early": {func(c *Leases) *Violation { return c.RecordEnd("l", promised-1) },
			"ended at 9.999999999s, it was promised until 10s"},
		"is gone": {func(c *Leases) *Violation { return c.CheckMissing("l", promised) }, ""},
		"is said to be gone": {func(c *Leases) *Violation { return c.CheckMissing("l", 6*time.Second) },
			"said to be gone at 6s"},
		"is released, then ends": {func(c *Leases) *Violation {
			c.RecordRevoke("l", 5*time.Second)
			return c.RecordEnd("l", 6*time.Second)
		}, ""},
		"ends, then is released": {func(c *Leases) *Violation {
			c.RecordRevoke("l", 7*time.Second)
			return c.RecordEnd("l", 6*time.Second)
		}, "ended at 6s"},
		"is extended after its end": {func(c *Leases) *Violation {
			if v := c.RecordEnd("l", 11*time.Second); v != nil {
				return v
			}
			return c.RecordPromise("l", 12*time.Second)
		}, "ended at 11s, it was promised until 12s"},
	} {
		t.Run(name, func(t *testing.T) {
			leases := NewLeases()
			require.Nil(t, leases.RecordPromise("l", promised))
			require.Nil(t, leases.RecordPromise("l", promised-time.Second), "the longest promise counts")
			v := c.act(leases)
			if c.want == "" {
				require.Nil(t, v)
				return
			}
			require.NotNil(t, v)
			require.Contains(t, v.Text, c.want)
			require.Equal(t, RuleLeases, v.Rule)
		})
	}
}
