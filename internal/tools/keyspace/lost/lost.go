// Package lost finds the changes that only the old one of two sites has. It needs neither watches
// nor a quorum, because a fenced site serves only serializable reads.
package lost

import (
	"context"
	"errors"
	"fmt"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
)

// Kind says what has happened to a key since the fork.
type Kind string

// The kinds of a Write.
const (
	Created Kind = "created"
	Changed Kind = "changed"
	Deleted Kind = "deleted"
)

// Write is the net change of a key. If the fork is compacted, only a deletion has Before.
type Write struct {
	revert.Change
	Kind Kind
}

// Span has the revisions in which a site has changes of its own.
type Span struct {
	Fork int64 `json:"after"` // the last revision that both sites have
	Last int64 `json:"revision"`
	// Compacted is 0 unless the site has compacted Fork. Deletions up to it are then unknown.
	Compacted int64 `json:"deletions_unknown_until,omitempty"`
}

// FindSpan returns the span from the revision fork to the last one of the member.
func (m *Member) FindSpan(ctx context.Context, fork int64) (Span, error) {
	s := Span{Fork: fork, Last: m.revision}
	if fork > s.Last {
		return s, fmt.Errorf("the member at %s is only at revision %d, before revision %d; "+
			"check the revision, or name all members of the old site in --endpoints", m.Endpoint, s.Last, fork)
	}

	// Only a watch would be told the revision of the compaction, so bisect, beginning at the fork.
	low, high := fork, s.Last
	for probe := fork; low < high; probe = low + (high-low)/2 {
		switch _, err := m.ReadHeader(ctx, revert.Keys{Start: m.keys.Start}, probe); {
		case err == nil:
			high = probe
		case errors.Is(err, rpctypes.ErrCompacted):
			low = probe + 1
		default:
			return s, err
		}
	}
	if low > fork {
		s.Compacted = low
	}
	return s, nil
}

// List calls fn for each key that has changed in a span, in the order of the keys.
func (m *Member) List(ctx context.Context, s Span, fn func(Write) error) (err error) {
	from, to := revert.State{Revision: max(s.Fork, s.Compacted)}, revert.State{Revision: s.Last}
	pass := func(c revert.Change) error { return fn(s.classify(c)) }
	if s.Compacted == 0 {
		err = m.Compare(ctx, m.keys, from, to, pass)
	} else {
		err = m.CompareWritten(ctx, m.keys, from, to, s.Fork, pass)
	}

	if errors.Is(err, rpctypes.ErrCompacted) {
		return errors.New("the site has compacted its history while it was read; run the command again")
	}
	return err
}

func (s Span) classify(c revert.Change) Write {
	if c.After == nil {
		return Write{c, Deleted}
	}
	if s.Compacted != 0 {
		c.Before = nil // it may be a lost write itself
	}
	if c.Before == nil && c.After.CreateRevision > s.Fork {
		return Write{c, Created}
	}
	return Write{c, Changed}
}
