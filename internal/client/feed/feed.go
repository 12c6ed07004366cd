// Package feed reads all changes of a cluster through etcd's API, measures how far a copy is behind,
// and stops the cluster's writes for a switch. The mirror and the standby share it.
package feed

import (
	"errors"
	"fmt"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
)

// ErrUnusable is the error for a missing or oversized revision. Only a snapshot leads past it.
var ErrUnusable = errors.New("the changes of the source cannot be copied")

// CanceledError is the error for a watch that the cluster has canceled.
type CanceledError struct {
	Reason    string
	Compacted int64 // the oldest revision, if the cluster has compacted the requested one
}

// Error implements error.
func (e *CanceledError) Error() string { return "the source ended the watch: " + e.Reason }

// maxRevisionBytes bounds the memory for the events of one revision. By default a member accepts
// requests up to 1.5 MiB, but a small request can delete many keys, and the watch sends an event
// for each.
const maxRevisionBytes = 256 << 20

// Revision has all events of one revision, in their order.
type Revision struct {
	Number int64
	Events []*mvccpb.Event
}

// Size returns the encoded size of the events.
func (r Revision) Size() (bytes int) {
	for _, e := range r.Events {
		bytes += proto.Size(e)
	}
	return bytes
}

// Gatherer joins the events from a watch of all keys to complete revisions. The last revision of a
// response may continue in the next response if the response is a fragment.
type Gatherer struct {
	Next int64 // the next revision that the watch has to send

	// MayMiss allows the watch to begin at Next+1. The revision at which the watch starts may have
	// no events, because they were compacted or the store was empty. All later revisions have
	// events, so the first event clears MayMiss.
	MayMiss bool

	// Term is that of the watches. If it is nil, each call of Watch begins with the shortest one.
	Term *Term

	partial Revision // the revision that is being gathered; it has no events between revisions
	bytes   int      // the encoded size of the events in partial
}

// Add takes the events of a watch response and returns the revisions that are now complete. If
// fragment is set, the last revision may continue in the next response, so it stays in g.partial.
//
// Add fails if a revision is missing or too large, which no retry would change. It then still
// returns the revisions that were complete before the error.
func (g *Gatherer) Add(events []*mvccpb.Event, fragment bool) (complete []Revision, err error) {
	for _, e := range events {
		number := e.GetKv().GetModRevision()
		if endsPartial := len(g.partial.Events) > 0 && number != g.partial.Number; endsPartial {
			complete = append(complete, g.takeRevision())
		}
		if beginsRevision := len(g.partial.Events) == 0; beginsRevision {
			if g.MayMiss && number == g.Next+1 {
				g.Next++ // the first revision of the watch had no events
			}
			if number != g.Next {
				return complete, fmt.Errorf("%w: it sent revision %d instead of %d", ErrUnusable, number, g.Next)
			}
			g.MayMiss = false
		}

		g.partial.Number, g.partial.Events = number, append(g.partial.Events, e)
		if g.bytes += proto.Size(e); g.bytes > maxRevisionBytes {
			return complete, fmt.Errorf("%w: revision %d changes more than %d MiB at once",
				ErrUnusable, number, maxRevisionBytes>>20)
		}
	}

	if !fragment && len(g.partial.Events) > 0 {
		complete = append(complete, g.takeRevision())
	}
	return complete, nil
}

func (g *Gatherer) takeRevision() Revision {
	r := g.partial
	g.Next, g.partial, g.bytes = r.Number+1, Revision{}, 0
	return r
}
