// Package past finds earlier states of the keys of a running cluster: in its history, or in the
// archive of its continuous backup. It also tells when revisions were written, and by which users.
package past

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/dolmen-io/dolmen/internal/backup/replay"
	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
)

// Config says where a Client reads.
type Config struct {
	*revert.Client
	// Members tell the times of revisions, which needs no login.
	Members Members
	// LogIn returns the members with the rights of the user. It is called only when they are
	// needed, but may be called several times.
	LogIn func() (Members, error)

	Archive *Archive // nil if none is read
	// RequiresOwnCluster refuses what the archive has of another cluster, so that an undo does not
	// write the keys of one cluster into another by mistake.
	RequiresOwnCluster bool
}

// Client reads earlier states of a cluster for one command or page. It is not safe for concurrent
// use.
type Client struct {
	Config
	// Current is the cluster's revision when the client was opened, or when a state was last read
	// from the archive.
	Current int64

	clusterID uint64                 // the ID that raft uses for the cluster
	backup    *protocol.BackupStatus // nil until chooseHistory has asked for it
}

// currentRevision is the revision that stands for the current one in a read.
const currentRevision = 0

// Open reads the current revision of a cluster from the response to a read of k, because the user
// may have permission for these keys only. An archive checks no permissions, so a caller that reads
// it for other users must ask the client only for keys within k.
func Open(ctx context.Context, cfg Config, k revert.Keys) (*Client, error) {
	now, err := cfg.ReadHeader(ctx, k, currentRevision)
	if err != nil {
		return nil, err
	}
	return &Client{Config: cfg, Current: now.Revision, clusterID: now.ClusterId}, nil
}

// Query names a state of the cluster.
type Query struct {
	When when.When
	// IsCurrent is true for the newest state, whatever its revision is when it is read: for "now",
	// for "latest", and for the second of two states if its time is still to come.
	IsCurrent bool

	// The other fields are for errors, which speak of the flag that names the state in a command.
	Flag, Text            string
	TextBefore, TextAfter string    // the rest of the value if the flag names two states
	ParsedAt              time.Time // the time that when.Parse took for now
}

// At returns the query for an earlier time or revision, as "undo --to" would name it.
func At(w when.When) Query { return Query{When: w, Flag: "to", Text: w.String(), ParsedAt: time.Now()} }

// State is a state that was found, in the cluster or in an archive. Saved is set in the second
// case.
type State struct {
	revert.State
	Time time.Time // zero if it is not known

	point   string // the ID of an archived state
	cluster string // the name and the ID of the archived cluster
}

// LiveState returns the state of the running cluster at a revision.
func LiveState(revision int64) *State { return &State{State: revert.State{Revision: revision}} }

// String says where the state is from, and names it.
func (s *State) String() string {
	text := RevisionTime{Revision: s.Revision, Time: s.Time}.String()
	if s.Saved != nil {
		return text + " in the archive of cluster " + s.cluster
	}
	return text
}

// ExactName returns the value of a flag that names the same state again.
func (s *State) ExactName() string {
	if s.Saved != nil {
		return s.point
	}
	return fmt.Sprint(s.Revision)
}

// Close removes the temporary file of an archived state.
func (s *State) Close() error {
	if s.Saved == nil {
		return nil
	}
	return s.Saved.Close()
}

// unknownTimeError says that the cluster does not know the revision at a time.
type unknownTimeError struct{ error }

// IsMissing reports whether an error means that the cluster does not have a state. An archive may
// have it.
func IsMissing(err error) bool {
	return errors.As(err, new(*revert.CompactedError)) || errors.As(err, new(unknownTimeError))
}

// Find returns the state of the keys k that q names. It looks in the running cluster first, and in
// the archive if the cluster lacks the state. After reading the archive, it updates c.Current. The
// caller must close the state.
func (c *Client) Find(ctx context.Context, q Query, k revert.Keys) (_ *State, err error) {
	defer func() { err = when.ExplainDay(err, q.Text, q.ParsedAt) }()
	if c.mayBeLive(ctx, q) {
		live, err := c.findLive(ctx, q, k)
		if mayBeArchived := c.Archive != nil && IsMissing(err); !mayBeArchived {
			return live, err
		}
	}

	s, err := c.readArchivedState(ctx, q, k)
	if err != nil {
		return nil, err
	}

	// Reading the archive may have taken minutes. The revision c.Current may be compacted by now,
	// so it is replaced by the cluster's present one.
	now, err := c.ReadHeader(ctx, k, currentRevision)
	if err != nil {
		return nil, errors.Join(err, s.Close())
	}
	c.Current = now.Revision
	return s, nil
}

// mayBeLive reports whether to look for a state in the running cluster.
func (c *Client) mayBeLive(ctx context.Context, q Query) bool {
	if q.When.Point != "" { // only archives have point IDs
		return false
	}

	// "latest" means the end of the history that the user has chosen. "now" always means the
	// running cluster, and an end time in the future counts as "now".
	isNow := q.IsCurrent && q.When != when.When{}
	if isNow || c.Archive == nil || !c.Archive.history.HasChoice() {
		return true
	}

	// The revisions of a history that the user has chosen may differ from the running cluster's.
	h := c.chooseHistory(ctx)
	return h.Timeline != "" && h.Timeline == h.RunningTimeline
}

// findLive returns the state that q names, if the running cluster still has it.
func (c *Client) findLive(ctx context.Context, q Query, k revert.Keys) (*State, error) {
	resolved, err := c.resolve(ctx, q)
	if err != nil {
		return nil, err
	}
	// An earlier revision may be compacted. A read at that revision then fails.
	if resolved.Revision != c.Current {
		if _, err := c.ReadHeader(ctx, k, resolved.Revision); err != nil {
			return nil, err
		}
	}
	return &State{State: revert.State{Revision: resolved.Revision}, Time: resolved.Time}, nil
}

// resolve translates a query into a revision of the running cluster, at most c.Current. The query
// must not be a point ID. For a time, unless q.IsCurrent is set, resolve asks the members which
// revision was current then. It returns an unknownTimeError if they cannot tell.
func (c *Client) resolve(ctx context.Context, q Query) (RevisionTime, error) {
	switch {
	case q.When.Revision > c.Current:
		return RevisionTime{}, fmt.Errorf("--%s: revision %d does not exist yet; the current one is %d", q.Flag,
			q.When.Revision, c.Current)
	case q.When.Revision != 0:
		return RevisionTime{Revision: q.When.Revision}, nil
	case q.IsCurrent:
		return RevisionTime{Revision: c.Current, Time: time.Now()}, nil
	}
	at := []string{q.When.Time.Format(time.RFC3339Nano)}
	found, err := c.Members.findRevisions(ctx, at)
	if err != nil {
		return RevisionTime{}, unknownTimeError{
			fmt.Errorf("--%s=%q: only Dolmen members know the times of revisions; give a revision instead, "+
				"which `dolmen history` lists: %w", q.Flag, q.Text, err),
		}
	}
	if found[0].Candidates != nil {
		others := c.Members
		others.URLs = c.listOtherURLs(ctx, others.URLs)
		settled, err := others.findRevisions(ctx, at)
		if err != nil || settled == nil || settled[0].Error != "" {
			// This is no unknownTimeError, because the same clock may have dated the archive.
			return RevisionTime{}, fmt.Errorf("--%s=%q: %s", q.Flag, q.Text, found[0].Error)
		}
		found = settled
	}
	if found[0].Error != "" {
		return RevisionTime{}, unknownTimeError{fmt.Errorf("--%s=%q: %s", q.Flag, q.Text, found[0].Error)}
	}
	// The member may know newer revisions, but the client treats c.Current as the present.
	found[0].Revision = min(found[0].Revision, c.Current)
	return found[0], nil
}

// ListDeletedSince calls fn for the keys that were deleted after a state, up to the revision
// c.Current. It may call fn several times for a key.
//
// If the cluster has compacted some of these deletions, it reads them from the archive.
// In that case it fails if the archive lacks them too, or if the state was found in the cluster.
func (c *Client) ListDeletedSince(ctx context.Context, k revert.Keys, after *State, fn func(key []byte)) error {
	compacted, err := c.ListDeleted(ctx, k, after.Revision, c.Current, fn)
	if err != nil {
		return err
	}
	if compacted == 0 { // the cluster had all deletions
		return nil
	}

	// The cluster has compacted the first deletions. List the later ones now, because reading the
	// archive may take so long that the next compaction removes them too. If ListDeleted reports
	// yet another compaction, start again from the revision of that one.
	for {
		newerCompaction, err := c.ListDeleted(ctx, k, compacted, c.Current, fn)
		if err != nil {
			return err
		}
		if newerCompaction == 0 {
			break
		}
		compacted = newerCompaction
	}

	// A state that was found in the cluster has no saved copy. The cluster has compacted its
	// revision since then, so its keys can no longer be read.
	if after.Saved == nil {
		return fmt.Errorf("the history was compacted while it was read: %w",
			&revert.CompactedError{Revision: after.Revision, First: compacted})
	}

	// The archive must supply all deletions from the state up to the compaction.
	versions := Versions{Keys: k, Since: when.When{Revision: after.Revision}, Until: compacted}
	found, err := c.ReadArchivedVersions(ctx, versions, func(v replay.Version) error {
		if v.Type == mvccpb.Event_DELETE && v.Kv.ModRevision > after.Revision {
			fn(v.Kv.Key)
		}
		return nil
	})
	if err != nil {
		return err
	}
	if found.Begin.Revision > after.Revision || found.End.Revision < compacted {
		return fmt.Errorf(
			"neither the archive, which has the changes from %v to %v, nor the cluster has all changes from revision %d to %d, so it is unknown which keys "+
				"were deleted again; restore the keys one by one with --to", found.Begin, found.End,
			after.Revision, compacted)
	}
	return nil
}
