package state

import (
	"fmt"
	"slices"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"
)

// NewEntry converts an entry of the raft log. It decodes only membership changes. The result
// shares the memory of data.
func NewEntry(index, term uint64, kind raftpb.EntryType, data []byte) (Entry, error) {
	switch kind {
	case raftpb.EntryNormal:
		return Entry{Index: index, Term: term, Data: data}, nil
	case raftpb.EntryConfChange:
		change := &raftpb.ConfChange{}
		if err := proto.Unmarshal(data, change); err != nil {
			return Entry{}, fmt.Errorf("entry %d is no membership change: %w", index, err)
		}
		return Entry{Index: index, Term: term, Data: data, ConfChange: change}, nil
	}
	return Entry{}, fmt.Errorf("entry %d is of type %v, which no member of this kind writes", index, kind)
}

// LogSteps has the caller's part of ApplyLog. Each function may be nil. The argument rest has the
// entries that were not applied before the step.
type LogSteps struct {
	// BeginTurn returns how many of the remaining entries the next turn may take, at least 1.
	BeginTurn func(remaining int) int

	// EndTurn is called when the state after a turn is readable.
	EndTurn func(rest []Entry, turn *ApplyResult) error

	// InstallCopy applies rest[0], which replaces all data. It must fill a new engine with
	// WriteCopy, switch to it, and call Reload. Without it, such an entry is ErrInstallsCopy.
	InstallCopy func(rest []Entry) error
}

// ApplyLog applies consecutive entries of a log, in as many turns as they need. Members and
// restores share it, so that a log has the same effect on both. After an error the state must not
// be used.
func (s *State) ApplyLog(entries []Entry, steps LogSteps) error {
	for rest := entries; len(rest) > 0; {
		if steps.InstallCopy != nil && s.InstallsCopy(&rest[0]) {
			if err := steps.InstallCopy(rest); err != nil {
				return err
			}
			rest = rest[1:]
			continue
		}

		offered := rest
		if steps.BeginTurn != nil {
			offered = rest[:steps.BeginTurn(len(rest))]
		}
		if i := slices.IndexFunc(offered, func(e Entry) bool { return e.ConfChange != nil }); i >= 0 {
			offered = offered[:i+1] // a membership change ends its turn
		}

		turn, err := s.Apply(offered)
		if err == nil && steps.EndTurn != nil {
			err = steps.EndTurn(rest, turn)
		}
		if err != nil {
			return err
		}
		rest = rest[turn.AppliedEntries:]
	}
	return nil
}
