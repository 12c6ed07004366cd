package etcdapi

import (
	"context"
	"maps"
	"slices"
	"sync"

	"github.com/dolmen-io/dolmen/internal/rpc"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/watch"
)

// A stream is authorized when it begins, but can outlast the rights of its user. Later checks use
// the user's current rights, and not the token. A token also ends when it expires or when unrelated
// users change, and neither event takes any rights from the client.

// streamUser is the user of a stream.
type streamUser struct {
	// name is empty if the stream has begun without a user, while authentication was off.
	name string

	// since is the auth revision at which the user was first seen to exist, 0 before that.
	since uint64

	// isUnchecked says that a range stream has begun while authentication was off.
	isUnchecked bool
}

// recordExistence sets since if the user exists for the first time. The user of a certificate may
// be created after its stream, so each check begins with this call.
func (u *streamUser) recordExistence(users *auth.View) {
	if u.since == 0 && users.HasUser(u.name) {
		u.since = users.Revision()
	}
}

// wasDeleted reports whether authentication is on and the user was deleted after recordExistence
// saw it, even if a new user has the same name.
func (u *streamUser) wasDeleted(users *auth.View) bool {
	return users.Enabled() && u.since != 0 && users.WasDeleted(auth.Identity{User: u.name, Revision: u.since})
}

// newStreamUser returns the user of a stream. who is the caller, and users is the view that has
// authorized the stream.
func (s *Services) newStreamUser(ctx context.Context, who auth.Identity, users *auth.View) streamUser {
	if !users.Enabled() { // authentication may be turned on while the stream is open
		who, _ = s.identifyMetadata(rpc.CallMetadataOf(ctx), users)
	}
	u := streamUser{name: who.User}
	u.recordExistence(users)
	return u
}

// checkStillAdmin returns rpc.ErrAccessLost if the administrator of a stream was deleted. With
// Options.StrictSecurity it also does so if the user is no longer an administrator.
func (s *Services) checkStillAdmin(u *streamUser) error {
	users := s.member.Users()
	u.recordExistence(users)
	if u.wasDeleted(users) || s.options.StrictSecurity && users.CheckAdmin(users.Identity(u.name)) != nil {
		return rpc.ErrAccessLost
	}
	return nil
}

// checkStillReader returns auth.ErrPermissionDenied if the user of a range stream was deleted, or
// may no longer read the rest of its range. A stream that has begun while authentication was off
// needs the permission only with Options.StrictSecurity.
func (s *Services) checkStillReader(u *streamUser, users *auth.View, key, end []byte) error {
	u.recordExistence(users)
	switch {
	case u.wasDeleted(users):
		return auth.ErrPermissionDenied
	case u.isUnchecked && !s.options.StrictSecurity:
		return nil
	}
	return users.CheckAccess(users.Identity(u.name), key, end, auth.Read)
}

// watchGuard ends a watch stream whose user has lost access.
type watchGuard struct {
	stream *watch.Stream
	cancel context.CancelCauseFunc

	// mu guards the fields below. The goroutine that receives the stream's requests shares them
	// with EndRevokedWatches.
	mu   sync.Mutex
	user streamUser

	// checked has the users and roles by which hasLostAccess has last checked the stream. Until the
	// first check, it has those that authorized the first watch. It is nil before the first watch.
	checked *auth.View

	// isStale says that a watch was authorized by another view than checked. So checked may not
	// allow that watch, and all watches must be checked again.
	isStale bool
}

// recordWatch records that a watch was added to the stream. users has authorized it for user.
func (g *watchGuard) recordWatch(user streamUser, users *auth.View) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.user.name == "" {
		g.user = user
	}
	if g.checked == nil {
		g.checked = users
	}
	g.isStale = g.isStale || g.checked != users
}

// hasLostAccess reports whether the stream must end. That is so if its user was deleted or, with
// isStrict, may no longer read the range of one of its watches. No stream loses access before its
// first watch, or while authentication is off. currentUsers returns the present users and roles.
//
// user is the name of the stream's user if lost is true. Otherwise the caller must ignore it.
func (g *watchGuard) hasLostAccess(currentUsers func() *auth.View, isStrict bool) (user string, lost bool) {
	g.mu.Lock()
	defer g.mu.Unlock()

	// The view is taken under the lock, so that it is not older than any view that recordWatch has
	// recorded.
	users := currentUsers()

	hasNoWatch := g.checked == nil
	isAlreadyChecked := g.checked == users && !g.isStale // a new check would have the same result
	if hasNoWatch || isAlreadyChecked {
		return "", false
	}

	// The view is recorded before the checks below, so that later calls skip them until users or
	// roles change. If a check fails, the stream ends and the record is not used again.
	g.checked, g.isStale = users, false

	// The user of a certificate may be created after the stream has begun. wasDeleted notices a
	// deletion only once the user has been recorded as existing.
	g.user.recordExistence(users)
	if g.user.wasDeleted(users) {
		return g.user.name, true
	}

	if !isStrict || !users.Enabled() {
		return "", false
	}
	who := users.Identity(g.user.name)
	isForbidden := func(r watch.Range) bool { return users.CheckAccess(who, r.Key, r.End, auth.Read) != nil }
	return g.user.name, slices.ContainsFunc(g.stream.Ranges(), isForbidden)
}

// watchGuards has the guards of all open watch streams.
type watchGuards struct {
	mu  sync.Mutex
	all map[*watchGuard]struct{}
}

func (w *watchGuards) add(g *watchGuard) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.all == nil {
		w.all = map[*watchGuard]struct{}{}
	}
	w.all[g] = struct{}{}
}

func (w *watchGuards) remove(g *watchGuard) {
	w.mu.Lock()
	defer w.mu.Unlock()
	delete(w.all, g)
}

func (w *watchGuards) list() []*watchGuard {
	w.mu.Lock()
	defer w.mu.Unlock()
	return slices.AppendSeq(make([]*watchGuard, 0, len(w.all)), maps.Keys(w.all))
}

// EndRevokedWatches ends the watch streams of deleted users with rpc.ErrAccessLost. With
// Options.StrictSecurity it also ends those with a watch that their user may no longer read. It
// returns the number of ended streams by user. The member calls it at intervals.
func (s *Services) EndRevokedWatches() map[string]int {
	ended, currentUsers := map[string]int{}, s.member.Users
	for _, g := range s.watchGuards.list() {
		if user, lost := g.hasLostAccess(currentUsers, s.options.StrictSecurity); lost {
			ended[user]++
			s.watchGuards.remove(g)
			g.cancel(rpc.ErrAccessLost)
			g.stream.Close() // the handler may be blocked by a client that does not read
		}
	}
	return ended
}

// checkSignedIn returns an error unless a caller may make requests that need no permission. As in
// etcd, a certificate need not name a user for these, except with Options.StrictSecurity.
func (s *Services) checkSignedIn(users *auth.View, who auth.Identity) error {
	if err := users.CheckAuthenticated(who); err != nil {
		return err
	}
	// A token of a later auth revision may name a user that this member does not know yet.
	if s.options.StrictSecurity && users.Enabled() && who.Revision <= users.Revision() && !users.HasUser(who.User) {
		return auth.ErrPermissionDenied
	}
	return nil
}
