package online

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/replay"
	"github.com/dolmen-io/dolmen/internal/command"
	"github.com/dolmen-io/dolmen/internal/command/backup"
	"github.com/dolmen-io/dolmen/internal/keyspace/revert"
	"github.com/dolmen-io/dolmen/internal/when"
)

// stateFlag is a flag that names a state of the cluster.
type stateFlag struct {
	name, text            string
	textBefore, textAfter string // the rest of the value if the flag names two states; otherwise empty
	when                  when.When

	// isCurrent says that the flag names the newest state, whatever its revision is when it is
	// read. It is set for "now", for "latest", and for the second of two states if its time is
	// still to come.
	isCurrent bool

	parsedAt time.Time // the time that when.Parse took for now
}

// parseState parses the value of a flag like "--to 14:03". It also records the exact value, for
// command lines that errors suggest.
func (a *pastArchive) parseState(name, text string) (stateFlag, error) {
	f, err := a.parseStateAt(name, text, time.Now())
	if exact := f.exactText(); exact != text {
		a.typed = append(a.typed, typedValue{name, exact})
	}
	return f, err
}

// parseStates parses the value of a flag that names two states, like "--changed-between
// 14:00,14:05". If the first is a time and the second has no date, the second falls into the 24
// hours from the first. So "23:50,00:10" spans midnight. If the second time is still to come, it
// names the current state.
//
// Like parseState, parseStates records the exact value in a.typed, for command lines that errors
// suggest.
func (a *pastArchive) parseStates(name, text string) ([]stateFlag, error) {
	texts, now := strings.Split(text, ","), time.Now()
	if len(texts) != 2 {
		return nil, fmt.Errorf("--%s takes two times or revisions with a comma between them, as in --%[1]s 14:00,14:05",
			name)
	}
	begin, err := a.parseStateAt(name, strings.TrimSpace(texts[0]), now)
	if err != nil {
		return nil, err
	}
	endText, notAfter := strings.TrimSpace(texts[1]), now
	if !begin.when.Time.IsZero() && command.IsClockTime(endText) {
		// For a time without a date, parseStateAt chooses its last occurrence up to notAfter. So
		// the end falls into the 24 hours from the beginning.
		notAfter = begin.when.Time.Add(24*time.Hour - time.Nanosecond)
	}
	end, err := a.parseStateAt(name, endText, notAfter)
	if err != nil {
		return nil, err
	}

	// Check the order of two revisions, or of two times. A revision and a time cannot be compared
	// here. Neither condition holds for such a pair, because the unused field of a When is zero.
	first, last := begin.when, end.when
	revisionsOutOfOrder := last.Revision > 0 && first.Revision >= last.Revision
	timesOutOfOrder := !last.Time.IsZero() && !first.Time.Before(last.Time)
	if revisionsOutOfOrder || timesOutOfOrder {
		return nil, fmt.Errorf("--%s: %s is not before %s", name, begin.exactText(), end.exactText())
	}
	end.isCurrent = end.isCurrent || end.when.Time.After(now) // a time that is still to come means the present state

	// Errors suggest command lines with the whole value of the flag. So each state keeps the text
	// of the other one.
	begin.textAfter = "," + end.exactText()
	end.textBefore = begin.exactText() + ","
	a.typed = append(a.typed, typedValue{name, begin.exactText() + begin.textAfter})
	return []stateFlag{begin, end}, nil
}

// parseStateAt parses a state that the flag name has. A time of day without a date is the last one
// that is not after now.
func (a *pastArchive) parseStateAt(name, text string, now time.Time) (stateFlag, error) {
	w, err := when.Parse(text, now)
	if err == nil && w.Point != "" {
		if _, err = archive.ParsePointID(w.Point); err == nil && a.url == "" {
			err = fmt.Errorf(
				"%s is a point in an archive, not in the live history; name the archive with --backup, or give a time or a revision", w.Point)
		}
	}
	if err != nil {
		return stateFlag{}, fmt.Errorf("--%s: %w", name, err)
	}
	return stateFlag{name: name, text: text, when: w, isCurrent: w == when.When{} || w.Time.Equal(now),
		parsedAt: now}, nil
}

// exactText returns the state with the date and the seconds of its time, so that it means the same
// when it is typed later.
func (f stateFlag) exactText() string {
	if f.isCurrent || f.when.Time.IsZero() {
		return f.text
	}
	return f.when.String()
}

// revisionTime is a revision and a time at which it was current, as /revision of a member returns
// them.
type revisionTime struct {
	Revision int64     `json:"revision"`
	Time     time.Time `json:"time,omitzero"`
	Error    string    `json:"error,omitempty"`
}

func (r revisionTime) String() string {
	if r.Time.IsZero() {
		return fmt.Sprintf("revision %d", r.Revision)
	}
	return fmt.Sprintf("revision %d (%s)", r.Revision, r.Time.Local().Format("2006-01-02 15:04:05 MST"))
}

// pastState is a state that was found, in the cluster or in an archive.
type pastState struct {
	revisionTime
	saved   *revert.SavedKeys // of an archived state
	point   string            // its ID
	cluster string            // the name and the ID of the archived cluster
}

// String says where the state is from, and names it.
func (s *pastState) String() string {
	if s.saved != nil {
		return s.revisionTime.String() + " in the archive of cluster " + s.cluster
	}
	return s.revisionTime.String()
}

// exactName returns the value of a flag that names the same state again.
func (s *pastState) exactName() string {
	if s.saved != nil {
		return s.point
	}
	return fmt.Sprint(s.Revision)
}

func (s *pastState) state() revert.State { return revert.State{Revision: s.Revision, Saved: s.saved} }

func (s *pastState) close() error {
	if s.saved == nil {
		return nil
	}
	return s.saved.Close()
}

// unknownTimeError says that the cluster does not know the revision at a time.
type unknownTimeError struct{ error }

// isMissing reports whether an error means that the cluster does not have a state. An archive may
// have it.
func isMissing(err error) bool {
	return errors.As(err, new(*revert.CompactedError)) || errors.As(err, new(unknownTimeError))
}

// listDeleted calls fn for the keys that were deleted after a state, up to the revision c.current.
// It may call fn several times for a key.
//
// If the cluster has compacted some of these deletions, listDeleted reads them from the archive. In
// that case it fails if the archive lacks them too, or if the state was found in the cluster.
func (c *pastClient) listDeleted(ctx context.Context, k revert.Keys, after *pastState, fn func(key []byte)) error {
	compacted, err := c.ListDeleted(ctx, k, after.Revision, c.current, fn)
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
		newerCompaction, err := c.ListDeleted(ctx, k, compacted, c.current, fn)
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
	if after.saved == nil {
		return fmt.Errorf("the history was compacted while it was read: %w",
			&revert.CompactedError{Revision: after.Revision, First: compacted})
	}

	// The archive must supply all deletions from the state up to the compaction.
	versions := backup.Versions{Range: newReplayRange(k), Since: when.When{Revision: after.Revision}}
	found, err := c.archive.readVersions(ctx, compacted, versions, func(v replay.Version) error {
		if v.Type == mvccpb.Event_DELETE && v.Kv.ModRevision > after.Revision {
			fn(v.Kv.Key)
		}
		return nil
	})
	if err != nil {
		return err
	}
	if found.begin.Revision > after.Revision || found.end.Revision < compacted {
		return fmt.Errorf(
			"neither the archive, which has the changes from %v to %v, nor the cluster has all changes from revision %d to %d, so it is unknown which keys "+
				"were deleted again; restore the keys one by one with --to", found.begin, found.end,
			after.Revision, compacted)
	}
	return nil
}

// find returns the state that a flag names. The state is from the archive if the cluster does not
// have it. The caller must close it.
func (c *pastClient) find(ctx context.Context, f stateFlag, k revert.Keys) (*pastState, error) {
	s, err := c.findState(ctx, f, k)
	return s, when.ExplainDay(err, f.text, f.parsedAt)
}

// findState returns the state that a flag names. It looks in the running cluster first, and in the
// archive if the cluster lacks the state. After reading the archive, it updates c.current.
//
// It skips the cluster if the flag is a point ID, or if --cluster or --line has chosen another
// history than the cluster's. But "now" is looked up in the cluster even with these two flags.
func (c *pastClient) findState(ctx context.Context, f stateFlag, k revert.Keys) (*pastState, error) {
	// f.isCurrent covers two cases. "latest" means the end of the history that the user has chosen.
	// "now" always means the running cluster, and an end time in the future counts as "now".
	isLatest := f.when == when.When{}
	isNow := f.isCurrent && !isLatest
	isOfOtherHistory := c.archive.isOtherHistory && !isNow
	isPointID := f.when.Point != "" // only archives have point IDs
	mayBeInCluster := !isPointID && !isOfOtherHistory
	if mayBeInCluster {
		live, err := c.findLiveState(ctx, f, k)
		if err == nil {
			return live, nil
		}
		mayBeArchived := c.archive.url != "" && isMissing(err)
		if !mayBeArchived {
			return nil, err
		}
	}

	s, err := c.archive.readState(ctx, f, k)
	if err != nil {
		return nil, err
	}

	// Reading the archive may have taken minutes. The revision c.current may be compacted by now,
	// so it is replaced by the cluster's present one.
	now, err := c.ReadHeader(ctx, k, currentRevision)
	if err != nil {
		return nil, errors.Join(err, s.close())
	}
	c.current = now.Revision
	return s, nil
}

// findLiveState returns the state that a flag names, if the running cluster still has it.
func (c *pastClient) findLiveState(ctx context.Context, f stateFlag, k revert.Keys) (*pastState, error) {
	resolved, err := c.resolve(ctx, f)
	if err != nil {
		return nil, err
	}
	// An earlier revision may be compacted. A read at that revision then fails.
	if resolved.Revision != c.current {
		if _, err := c.ReadHeader(ctx, k, resolved.Revision); err != nil {
			return nil, err
		}
	}
	return &pastState{revisionTime: resolved}, nil
}

// resolve translates a flag into a revision of the running cluster, at most c.current. The flag
// must not be a point ID. For a time, unless f.isCurrent is set, resolve asks the members which
// revision was current then. It returns an unknownTimeError if they cannot tell.
func (c *pastClient) resolve(ctx context.Context, f stateFlag) (revisionTime, error) {
	switch {
	case f.when.Revision > c.current:
		return revisionTime{}, fmt.Errorf("--%s: revision %d does not exist yet; the current one is %d", f.name,
			f.when.Revision, c.current)
	case f.when.Revision != 0:
		return revisionTime{Revision: f.when.Revision}, nil
	case f.isCurrent:
		return revisionTime{Revision: c.current, Time: time.Now()}, nil
	}
	found, err := c.members.findRevisions(ctx, []string{f.when.Time.Format(time.RFC3339Nano)})
	if err != nil {
		return revisionTime{}, unknownTimeError{
			fmt.Errorf("--%s=%q: only members of Dolmen know the times of revisions; give a revision instead, "+
				"which `dolmen history` lists: %w", f.name, f.text, err),
		}
	}
	if found[0].Error != "" {
		return revisionTime{}, unknownTimeError{fmt.Errorf("--%s=%q: %s", f.name, f.text, found[0].Error)}
	}
	// The member may know newer revisions, but the command treats c.current as the present.
	found[0].Revision = min(found[0].Revision, c.current)
	return found[0], nil
}
