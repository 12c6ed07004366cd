// Package alarm stores the alarms that members have raised. While an alarm is raised the whole
// cluster refuses some requests, so alarms are replicated: a Table belongs to the applier and
// changes only by applied entries. Readers on other goroutines use its immutable View.
package alarm

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// ErrCorrupt says that a stored alarm cannot be decoded. The member must stop.
var ErrCorrupt = errors.New("alarm: stored alarm is corrupt")

// Type is the type of an alarm; its values are those of etcdserverpb.AlarmType.
type Type int32

// The types of alarms. None is not an alarm; as a filter it matches every type.
const (
	None Type = iota
	// NoSpace makes the cluster refuse writes that add data.
	NoSpace
	// Corrupt makes the cluster refuse every request that is applied.
	Corrupt
)

// String returns the name of the type in etcd's API, such as "NOSPACE".
func (t Type) String() string { return etcdserverpb.AlarmType(t).String() }

// Alarm is one raised alarm.
type Alarm struct {
	// Member is the ID of the affected member. The cluster need not have a member with this ID.
	Member uint64
	Type   Type
}

func compareAlarms(a, b Alarm) int {
	return cmp.Or(cmp.Compare(a.Member, b.Member), cmp.Compare(a.Type, b.Type))
}

// View is the raised alarms at one applied index. It never changes and may be read from any
// goroutine.
type View struct {
	// Alarms are ordered by member, then type. They must not be modified.
	Alarms []Alarm
	// NoSpace and Corrupt say whether any member has raised an alarm of that type.
	NoSpace, Corrupt bool
}

// ByType returns the alarms of a type by ascending member, or all alarms for None.
func (v *View) ByType(kind Type) []Alarm {
	var found []Alarm
	for _, a := range v.Alarms {
		if kind == None || a.Type == kind {
			found = append(found, a)
		}
	}
	return found
}

// IsRaised reports whether a member's alarm of a type is raised.
func (v *View) IsRaised(member uint64, kind Type) bool {
	_, found := slices.BinarySearchFunc(v.Alarms, Alarm{member, kind}, compareAlarms)
	return found
}

// newView returns a view of alarms, which must be sorted.
func newView(alarms []Alarm) *View {
	v := &View{Alarms: alarms}
	for _, a := range alarms {
		v.NoSpace = v.NoSpace || a.Type == NoSpace
		v.Corrupt = v.Corrupt || a.Type == Corrupt
	}
	return v
}

// Table is the alarms as the applier changes them. It is not safe for concurrent use; its views
// are.
type Table struct {
	view *View
}

// Load reads the table from an engine. Errors: ErrCorrupt or an error of the engine. In both cases
// the member must stop.
func Load(s engine.Snapshot) (*Table, error) {
	var (
		alarms []Alarm
		bad    error
	)
	lo, hi := engine.TableRange(engine.TableAlarm)
	err := s.Scan(lo, hi, false, func(k, _ []byte) bool {
		// The whole alarm is in the key, after the first byte, which names the table.
		var a Alarm
		if a, bad = decodeAlarm(k[1:]); bad != nil {
			return false
		}
		alarms = append(alarms, a)
		return true
	})
	if err != nil {
		return nil, fmt.Errorf("alarm: load: %w", err)
	}
	if bad != nil {
		return nil, bad
	}

	// The keys hold varints, whose order as bytes is not the numeric order that a view needs.
	slices.SortFunc(alarms, compareAlarms)
	return &Table{view: newView(alarms)}, nil
}

// CurrentView returns the currently raised alarms.
func (t *Table) CurrentView() *View { return t.view }

// Activate raises an alarm and reports whether it was already raised. It ignores None.
func (t *Table) Activate(b *engine.Batch, member uint64, kind Type) (already bool) {
	if kind == None {
		return false
	}
	a := Alarm{member, kind}
	i, found := slices.BinarySearchFunc(t.view.Alarms, a, compareAlarms)
	if found {
		return true
	}
	b.Put(engineKey(a), nil)
	t.view = newView(slices.Insert(slices.Clone(t.view.Alarms), i, a))
	return false
}

// Deactivate clears an alarm and reports whether it was raised.
func (t *Table) Deactivate(b *engine.Batch, member uint64, kind Type) (was bool) {
	a := Alarm{member, kind}
	i, found := slices.BinarySearchFunc(t.view.Alarms, a, compareAlarms)
	if !found {
		return false
	}
	b.Delete(engineKey(a))
	t.view = newView(slices.Delete(slices.Clone(t.view.Alarms), i, i+1))
	return true
}

// Field numbers of etcdserverpb.AlarmMember.
const (
	fieldMember = 1
	fieldType   = 2
)

// A stored alarm:
//
//	+------------+----------------------------------------------+
//	| TableAlarm | etcdserverpb.AlarmMember{memberID=1, alarm=2} | -> nothing
//	+------------+----------------------------------------------+
//
// The message is used as a key, so it must have exactly one encoding: fields in order, zero fields
// omitted. A type is always written.
func engineKey(a Alarm) []byte {
	k := []byte{engine.TableAlarm}
	if a.Member != 0 {
		k = protowire.AppendVarint(protowire.AppendTag(k, fieldMember, protowire.VarintType), a.Member)
	}
	k = protowire.AppendTag(k, fieldType, protowire.VarintType)
	return protowire.AppendVarint(k, uint64(int64(a.Type)))
}

// decodeAlarm is the reverse of engineKey. key does not include the byte of the table.
func decodeAlarm(key []byte) (Alarm, error) {
	var m etcdserverpb.AlarmMember
	if err := proto.Unmarshal(key, &m); err != nil {
		return Alarm{}, fmt.Errorf("%w: key %x: %w", ErrCorrupt, key, err)
	}
	a := Alarm{m.GetMemberID(), Type(m.GetAlarm())}
	if a.Type == None {
		return Alarm{}, fmt.Errorf("%w: key %x holds no type of alarm", ErrCorrupt, key)
	}
	return a, nil
}
