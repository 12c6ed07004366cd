package reader

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/replay"
	"github.com/dolmen-io/dolmen/internal/backup/snapfile"
	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/state/auth"
)

// Withdrawn has the credentials that are valid in a restored state, and were withdrawn after it.
type Withdrawn struct {
	// Revocations are sorted by name. The restored members enforce them.
	Revocations []auth.Revocation `json:"revocations,omitempty"`

	// DeletedUsers come back with the restore, and so do the old passwords of ChangedPasswords.
	DeletedUsers     []string `json:"deleted_users,omitempty"`
	ChangedPasswords []string `json:"changed_passwords,omitempty"`
}

// Describe returns lines for the operator, or "" if nothing was withdrawn.
func (w Withdrawn) Describe() (text string) {
	for _, r := range w.Revocations {
		text += fmt.Sprintf("The certificates for %s were revoked later, at %s, and stay revoked. To lift that: %s\n",
			display.ShellLine(r.Name), when.When{Time: r.Time.Local().Truncate(time.Second)},
			display.ShellLine("dolmen", "certs", "unrevoke", r.Name, "--keep", "FILE"))
	}
	if len(w.DeletedUsers) > 0 {
		text += "These users were deleted later, and are back: " + display.ShellLine(w.DeletedUsers...) + "\n"
	}
	if len(w.ChangedPasswords) > 0 {
		text += "These users have their old passwords again: " + display.ShellLine(w.ChangedPasswords...) + "\n"
	}
	return text
}

// ReadWithdrawn compares the users of the restored point p with the last ones of each timeline that
// its cluster has written since. It reads as far as it can, and notes what it cannot read, because
// a restore must work with a damaged archive. scratch is a directory for temporary files.
//
// It replays the timelines, because the archive also has the requests that members have rejected.
func (a *Archive) ReadWithdrawn(ctx context.Context, p *Point, restored *auth.View, scratch string) Withdrawn {
	var later []*auth.View
	for _, l := range p.Cluster.Timelines {
		if !p.isFollowedIn(l) {
			continue
		}
		users, err := a.readLastUsers(ctx, l, scratch)
		if users != nil {
			later = append(later, users)
		}
		if err != nil && ctx.Err() == nil {
			reason, _, _ := strings.Cut(err.Error(), "\n") // further lines advise on a restore of that state
			fmt.Fprintf(a.Warnings, "Note: the end of timeline %s cannot be read, so its last revocations of "+
				"certificates may be missing; repeat them. The reason: %s\n", l.ID, reason)
		}
	}
	return FindWithdrawn(restored, later)
}

// ErrNotArchived says that an archive cannot restore the state of a snapshot file.
var ErrNotArchived = errors.New("the archive does not have the state of this file")

// ReadWithdrawnAfterFile is ReadWithdrawn for a snapshot file with the contents c. A file does not
// name its cluster, and several may share the archive. So it restores each state with the file's
// position to the temporary file at path, and compares the data.
func (a *Archive) ReadWithdrawnAfterFile(
	ctx context.Context, c *etcdfile.Contents, scratch, path string,
) (Withdrawn, error) {
	quiet := *a
	quiet.Warnings = io.Discard
	data, failure := snapfile.PointOf(c), error(nil)
	covers := func(r archive.Range) bool {
		return r.From.Index <= c.Index && c.Index <= r.To.Index &&
			r.From.Revision <= data.Revision && data.Revision <= r.To.Revision
	}

	for _, l := range a.Catalog.Timelines {
		if !slices.ContainsFunc(l.Ranges(), covers) {
			continue
		}
		id := archive.PointID{Timeline: l.ID, Index: c.Index}
		point, err := quiet.findPoint(ctx, when.When{Point: id.String()}, archive.Choice{}, scratch)
		var restored *replay.Point
		if err == nil {
			restored, err = quiet.Restore(ctx, point, scratch, path)
		}
		if err != nil {
			failure = err
			continue
		}

		isSame := snapfile.Verify(ctx, path, data) == nil
		if err := os.Remove(path); err != nil {
			return Withdrawn{}, err
		}
		if isSame {
			return a.ReadWithdrawn(ctx, point, restored.Users, scratch), nil
		}
	}
	return Withdrawn{}, cmp.Or(failure, ErrNotArchived)
}

// isFollowedIn reports whether a timeline of the point's cluster has entries after the point.
func (p *Point) isFollowedIn(l *archive.Timeline) bool {
	last, _ := l.Last()
	if l.ID == p.ID.Timeline {
		return last.Index > p.ID.Index || len(l.Gaps()) > 0
	}
	branch := l.Before() // a wrong clock may have dated the timeline before the point
	return last.Time.After(p.Time) || (branch.Timeline == p.ID.Timeline && branch.Index >= p.ID.Index)
}

// readLastUsers returns the users of the last state of a timeline that can be restored. If there
// are later states, it also returns an error.
func (a *Archive) readLastUsers(
	ctx context.Context, l *archive.Timeline, scratch string,
) (users *auth.View, err error) {
	quiet := *a
	quiet.Warnings, quiet.AcceptsDifferences, quiet.skipped = io.Discard, true, nil

	var unread error
	var readable archive.Position // the last one before a damaged segment
	replayUsers := func(plan *archive.Plan) error {
		if plan.End != (archive.Position{}) && unread == nil {
			unread = errors.New("objects are missing")
		}
		end, err := replay.Verify(ctx, quiet.replayOptions(plan, scratch))
		if err == nil {
			users = end.Users
		} else if damaged, ok := errors.AsType[*replay.ObjectError](err); ok && !damaged.Full {
			unread, readable = damaged, damaged.Before
		}
		return err
	}

	err = quiet.replayState(ctx, when.When{}, archive.Choice{Timeline: l.ID, AllowMissing: true}, replayUsers)
	if err != nil && readable.Index != 0 {
		id := archive.PointID{Timeline: l.ID, Index: readable.Index}
		err = quiet.replayState(ctx, when.When{Point: id.String()}, archive.Choice{}, replayUsers)
	}
	return users, errors.Join(unread, err)
}

// FindWithdrawn returns the credentials of restored that one of the later states has withdrawn.
func FindWithdrawn(restored *auth.View, later []*auth.View) (w Withdrawn) {
	revoked := map[string]time.Time{}
	for _, users := range later {
		for _, role := range users.RevocationRoles() {
			r, _ := auth.ParseRevocation(role)
			if known, _ := restored.RevokedAt(r.Name); r.Time.After(known) && r.Time.After(revoked[r.Name]) {
				revoked[r.Name] = r.Time
			}
		}
	}
	for _, name := range slices.Sorted(maps.Keys(revoked)) {
		w.Revocations = append(w.Revocations, auth.Revocation{Name: name, Time: revoked[name]})
	}

	for _, name := range restored.UserNames() {
		old, _ := restored.PasswordHash(name) // nil if no password logs the user in
		lacksUser := func(users *auth.View) bool { return !users.HasUser(name) }
		hasOtherPassword := func(users *auth.View) bool {
			hash, _ := users.PasswordHash(name)
			return old != nil && users.Enabled() && !bytes.Equal(hash, old)
		}
		if slices.ContainsFunc(later, lacksUser) {
			w.DeletedUsers = append(w.DeletedUsers, name)
		} else if slices.ContainsFunc(later, hasOtherPassword) {
			w.ChangedPasswords = append(w.ChangedPasswords, name)
		}
	}
	return w
}
