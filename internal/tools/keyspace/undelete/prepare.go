package undelete

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/dolmen-io/dolmen/internal/backup/replay"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/kubernetes"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/past"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
)

// Request is what a user asks for.
type Request struct {
	Selection kubernetes.Selection
	// To names the earlier state. nil means the one just before the last deletion.
	To *past.Query

	// The other fields are as in kubernetes.RecoveryOptions.
	MaxBytes           int
	Excluded           []kubernetes.Selection
	IncludesUnreadable bool
	Keyring            *kubernetes.Keyring
}

// Prepare puts an undo together, for the command and the console. It finds the earlier state, and
// reads the selected objects from it. Afterwards the history may be compacted.
//
// The error may be a *NotFoundError, or kubernetes.ErrTooLarge.
func Prepare(ctx context.Context, c *past.Client, r Request) (_ *Undo, err error) {
	u := &Undo{client: c.Client, Deletion: kubernetes.Deletion{Selection: r.Selection}}
	to := r.To
	if to == nil {
		if u.Deletion, err = FindDeletion(ctx, c, r.Selection); err != nil {
			return nil, err
		}
		to = new(past.At(when.When{Revision: u.Before}))
	}
	s := u.Selection

	if u.State, err = c.Find(ctx, *to, NeededKeys(s)); err != nil {
		return nil, explainDeadEnd(ctx, c, s, kubernetes.NewJournal(s), err)
	}
	defer func() { err = errors.Join(err, u.State.Close()) }()
	if u.State.Time.IsZero() && u.State.Saved == nil {
		u.State.Time = c.Members.FindTimes(ctx, []int64{u.State.Revision})[u.State.Revision]
	}

	read := func(isWanted func([]byte) bool, fn func(*mvccpb.KeyValue) error) error {
		return c.ReadState(ctx, filterKeys(s.Registry(), filterFunc(isWanted)), u.State.State, fn)
	}
	u.recovery, err = kubernetes.NewRecovery(s, kubernetes.RecoveryOptions{
		Revision: u.State.Revision, Time: u.State.Time, StateName: u.State.ExactName(), IsJustBefore: r.To == nil,
		MaxBytes: r.MaxBytes, Excluded: r.Excluded, IncludesUnreadable: r.IncludesUnreadable,
		Keyring: r.Keyring,
	}, read)
	if err == nil {
		err = u.learn(ctx, c)
	}
	if err != nil {
		return nil, explainDeadEnd(ctx, c, s, kubernetes.NewJournal(s), err)
	}
	if err := u.scanNow(ctx, u.recovery.Survey); err != nil {
		return nil, err
	}
	return u, nil
}

// learn tells the recovery what has happened since its state.
func (u *Undo) learn(ctx context.Context, c *past.Client) error {
	j := u.recovery.NewJournal()
	compacted, err := readJournal(ctx, c, u.Selection, j)
	if err == nil && j.MayHaveJustBegun(u.Selection) {
		if !deadline.Sleep(ctx, kubernetes.MarkDelay) {
			return ctx.Err()
		}
		_, err = readJournal(ctx, c, u.Selection, j)
	}
	if err != nil {
		return err
	}

	if compacted > u.State.Revision {
		// The objects can come back without this part, so a gap in the archive only gets a note.
		if err := u.readArchivedJournal(ctx, c, j, compacted); errors.Is(err, context.Canceled) || ctx.Err() != nil {
			return errors.Join(err, ctx.Err())
		} else if err != nil {
			j.Gap = err.Error()
		}
	}
	dateJournal(ctx, c, j)
	return u.recovery.Learn(j)
}

// errEnough ends a read early.
var errEnough = errors.New("enough has been read")

// readArchivedJournal adds the archived events since the state to a journal, up to a revision.
func (u *Undo) readArchivedJournal(ctx context.Context, c *past.Client, j *kubernetes.Journal, until int64) error {
	wanted := past.Versions{
		Keys: filterKeys(u.Selection.Registry(), j), Since: when.When{Revision: u.State.Revision}, Until: until,
		Previous: true,
	}
	heads, err := readKeys(ctx, c.Client, 0, u.recovery.ListHeads())
	if err != nil {
		return err
	}
	hasEnough := false
	_, err = c.ReadArchivedVersions(ctx, wanted, func(v replay.Version) error {
		if hasEnough = len(heads) == 0 && u.recovery.HasSeenEnough(v.Event, v.Written); hasEnough {
			return errEnough
		}
		j.Add(v.Event, v.Written)
		return nil
	})
	if hasEnough {
		return nil
	}
	return err
}

// readJournal adds the cluster's history to a journal. It returns the revision of the compaction.
func readJournal(ctx context.Context, c *past.Client, s kubernetes.Selection, j *kubernetes.Journal) (int64, error) {
	return c.ListEvents(ctx, filterKeys(s.Registry(), j), func(e *mvccpb.Event) error {
		j.Add(e, time.Time{})
		return nil
	})
}

// dateJournal asks the members for the times that a journal lacks.
func dateJournal(ctx context.Context, c *past.Client, j *kubernetes.Journal) {
	const perRequest = 100 // they must fit into a URL
	for revisions := range slices.Chunk(j.ListUndated(), perRequest) {
		times := c.Members.FindTimes(ctx, revisions)
		if times == nil { // members of etcd know none
			return
		}
		maps.DeleteFunc(times, func(_ int64, t time.Time) bool { return t.IsZero() })
		j.Date(times)
	}
}

// scanNow lets a function look at the present objects.
func (u *Undo) scanNow(ctx context.Context, look func(kubernetes.ScanFolder) error) error {
	return u.readNow(ctx, func(revision int64) error {
		return look(func(prefix string, fn func(*mvccpb.KeyValue) bool) error {
			err := u.client.ReadAll(ctx, revert.WithPrefix(prefix), revision, func(kv *mvccpb.KeyValue) error {
				if fn(kv) {
					return nil
				}
				return errEnough
			})
			if errors.Is(err, errEnough) {
				return nil
			}
			return err
		})
	})
}
