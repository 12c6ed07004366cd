package lease

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/server/v3/lease/leasepb"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// scenario is a table and an Expiry that follows it, as in a member.
type scenario struct {
	t      *testing.T
	store  store
	batch  engine.Batch
	table  *Table
	expiry *Expiry
	start  time.Time
}

func newScenario(t *testing.T) *scenario {
	s := &scenario{t: t, store: store{}, start: time.Unix(1000, 0)}
	s.restart()
	return s
}

func (s *scenario) restart() {
	s.store.commit(&s.batch)
	table, err := Load(s.store, 2)
	if err != nil {
		s.t.Fatal(err)
	}
	s.table = table
	s.expiry = NewExpiry(Options{RevokeRate: 4}, s.start)
	s.expiry.ApplyChanges(table.DrainChanges(), s.start)
}

// now reads the argument now=, in seconds with a fraction.
func (s *scenario) now(d *datadriven.TestData) time.Time {
	sec := 0.0
	if d.HasArg("now") {
		var v string
		d.ScanArgs(s.t, "now", &v)
		if _, err := fmt.Sscanf(v, "%g", &sec); err != nil {
			d.Fatalf(s.t, "now=%s: %v", v, err)
		}
	}
	return s.start.Add(time.Duration(sec * float64(time.Second)))
}

func (s *scenario) arg(d *datadriven.TestData, name string) (v int64) {
	d.ScanArgs(s.t, name, &v)
	return v
}

func (s *scenario) run(d *datadriven.TestData) string {
	switch d.Cmd {
	case "restart":
		s.restart()
		return fmt.Sprintf("%d leases\n", s.table.Len())
	case "grant", "revoke", "checkpoint", "attach", "detach", "get":
		return s.runTable(d)
	case "promote":
		s.expiry.Promote(s.now(d), time.Duration(s.arg(d, "extend"))*time.Second)
		return ""
	case "demote":
		s.expiry.Demote()
		return ""
	}
	return s.runExpiry(d)
}

func (s *scenario) runTable(d *datadriven.TestData) string {
	id := s.arg(d, "id")
	var out string
	var err error
	switch d.Cmd {
	case "grant":
		var ttl int64
		ttl, err = s.table.Grant(&s.batch, id, s.arg(d, "ttl"))
		out = fmt.Sprintf("ttl %d\n", ttl)
	case "revoke":
		var keys []string
		keys, err = s.table.Revoke(&s.batch, id)
		out = fmt.Sprintf("keys %q\n", keys)
	case "checkpoint":
		s.table.Checkpoint(&s.batch, id, s.arg(d, "remaining"))
	case "attach", "detach":
		for _, key := range strings.Fields(d.Input) {
			if d.Cmd == "attach" {
				err = errors.Join(err, s.table.Attach(id, key))
			} else {
				err = errors.Join(err, s.table.Detach(id, key))
			}
		}
	case "get":
		l, ok := s.table.Get(id)
		return fmt.Sprintf("%v ttl %d remaining %d keys %q\n", ok, l.TTL, l.RemainingTTL,
			slices.Sorted(slices.Values(s.table.AttachedKeys(id))))
	}
	if err != nil {
		return err.Error() + "\n"
	}
	for _, c := range s.table.DrainChanges() {
		s.expiry.ApplyChanges([]Change{c}, s.now(d))
	}
	return out
}

func (s *scenario) runExpiry(d *datadriven.TestData) string {
	now := s.now(d)
	switch d.Cmd {
	case "renew":
		r, err := s.expiry.Renew(s.arg(d, "id"), now)
		if err != nil {
			return err.Error() + "\n"
		}
		return fmt.Sprintf("ttl %d clear %v\n", r.TTL, r.ClearCheckpoint)
	case "remaining":
		left, granted, err := s.expiry.RemainingTTL(s.arg(d, "id"), now)
		if err != nil {
			return err.Error() + "\n"
		}
		return fmt.Sprintf("%v of %d\n", left, granted)
	case "expired":
		return fmt.Sprintln(s.expiry.ExpiredLeases(now, int(s.arg(d, "limit"))))
	case "checkpoints":
		return fmt.Sprintln(s.expiry.DueCheckpoints(now, int(s.arg(d, "limit"))))
	case "checkpoint-all":
		return fmt.Sprintln(s.expiry.FinalCheckpoints(now))
	case "all":
		return fmt.Sprintln(s.expiry.IDsByExpiry())
	}
	d.Fatalf(s.t, "unknown command %s", d.Cmd)
	return ""
}

func TestScenarios(t *testing.T) {
	datadriven.Walk(t, "testdata", func(t *testing.T, path string) {
		s := newScenario(t)
		datadriven.RunTest(t, path, func(t *testing.T, d *datadriven.TestData) string { return s.run(d) })
	})
}

// TestStoredLease: a stored lease is etcd's message in protobuf's encoding.
func TestStoredLease(t *testing.T) {
	for _, l := range []Lease{
		{ID: 1, TTL: 2},
		{ID: math.MaxInt64, TTL: MaxTTL, RemainingTTL: MaxTTL},
		{ID: -1, TTL: 300, RemainingTTL: 7},
	} {
		var b engine.Batch
		size := putLease(&b, l)
		want, err := proto.Marshal(&leasepb.Lease{ID: l.ID, TTL: l.TTL, RemainingTTL: l.RemainingTTL})
		require.NoError(t, err)
		op := b.Ops()[0]
		require.Equal(t, engineKey(l.ID), op.Key)
		require.Equal(t, want, op.Value)
		require.Equal(t, len(op.Key)+len(op.Value), size)
		got, err := decodeLease(op.Key, op.Value)
		require.NoError(t, err)
		require.Equal(t, l, got)
	}
}

func TestLoadRefusesCorruptLeases(t *testing.T) {
	good := store{}
	var b engine.Batch
	putLease(&b, Lease{ID: 7, TTL: 10})
	good.commit(&b)
	value := good[string(engineKey(7))]
	for name, s := range map[string]store{
		"short key":   {string(engineKey(7)[:5]): value},
		"other id":    {string(engineKey(8)): value},
		"no protobuf": {string(engineKey(7)): []byte{0xff}},
	} {
		if _, err := Load(s, 2); !errors.Is(err, ErrCorrupt) {
			t.Errorf("%s: got %v, want ErrCorrupt", name, err)
		}
	}
	if _, err := Load(store(nil), 2); !errors.Is(err, engine.ErrClosed) {
		t.Errorf("failing scan: got %v, want ErrClosed", err)
	}
}

// TestManyKeys attaches more keys to a lease than a slice holds, and detaches them again.
func TestManyKeys(t *testing.T) {
	table, err := Load(store{}, 2)
	if err != nil {
		t.Fatal(err)
	}
	var b engine.Batch
	if _, err := table.Grant(&b, 1, 10); err != nil {
		t.Fatal(err)
	}
	const n = 5 * maxSliceKeys
	for round := range 3 {
		for i := n - 1; i >= 0; i-- {
			for range 2 {
				if err := table.Attach(1, fmt.Sprintf("k%03d", i)); err != nil {
					t.Fatal(err)
				}
			}
		}
		keys := slices.Sorted(slices.Values(table.AttachedKeys(1)))
		if len(keys) != n || keys[0] != "k000" || keys[n-1] != fmt.Sprintf("k%03d", n-1) {
			t.Fatalf("round %d: got %q", round, keys)
		}
		for i := range n {
			if err := table.Detach(1, fmt.Sprintf("k%03d", i)); err != nil {
				t.Fatal(err)
			}
			if got := len(table.AttachedKeys(1)); got != n-1-i {
				t.Fatalf("round %d: %d keys left after %d detached", round, got, i+1)
			}
		}
	}
}

// store is an engine.Snapshot over a map; commit applies a batch to it.
type store map[string][]byte

func (s store) commit(b *engine.Batch) {
	for _, op := range b.Ops() {
		switch op.Kind {
		case engine.OpPut:
			s[string(op.Key)] = op.Value
		case engine.OpDelete:
			delete(s, string(op.Key))
		}
	}
	b.Reset()
}

func (s store) Get(key []byte) ([]byte, error) {
	if v, ok := s[string(key)]; ok {
		return v, nil
	}
	return nil, engine.ErrNotFound
}

func (s store) Scan(lo, hi []byte, _ bool, fn func(k, v []byte) bool) error {
	if s == nil {
		return engine.ErrClosed
	}
	var keys []string
	for k := range s {
		if k >= string(lo) && k < string(hi) {
			keys = append(keys, k)
		}
	}
	slices.Sort(keys)
	for _, k := range keys {
		if !fn([]byte(k), s[k]) {
			break
		}
	}
	return nil
}

func (s store) Close() error { return nil }
