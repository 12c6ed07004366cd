package etcdapi

import (
	"bytes"
	"context"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/rpc"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/watch"
)

// A stream is authorized when it begins, but can outlast the rights of its user. Later checks use
// the user's current rights, and not the token. A token also ends when it expires or when unrelated
// users change, and neither event takes any rights from the client.

// streamUser is the user of a stream. It never changes.
type streamUser struct {
	// name is empty if the stream has begun without a user, while authentication was off.
	name string

	// hasLoggedIn is true if a token names the user, and not a certificate. passwordHash is then
	// the user's hash when the stream began. Hashes are salted, so another one shows a new password
	// or a new user with the same name, even if a snapshot has skipped the change itself.
	hasLoggedIn  bool
	passwordHash []byte

	// issued belongs to the certificate that names the user.
	issued certs.IssueTime
}

// newStreamUser returns the user of a stream. who is the caller, and users is the view that has
// authorized the stream.
func (s *Services) newStreamUser(ctx context.Context, who auth.Identity, users *auth.View) streamUser {
	call := rpc.CallMetadataOf(ctx)
	if _, hasToken := rpc.Token(call); !hasToken {
		// A certificate also counts while authentication is off, because it may be turned on.
		name, _ := s.certificateUser(call)
		return streamUser{name: name, issued: certificateIssue(call)}
	}
	hash, _ := users.PasswordHash(who.User) // nil while authentication is off; who is then empty
	return streamUser{name: who.User, hasLoggedIn: true, passwordHash: hash}
}

// isValid reports whether authentication is off, or the user exists and its login or its
// certificate would still work.
func (u *streamUser) isValid(users *auth.View) bool {
	switch {
	case !users.Enabled():
		return true
	case !u.hasLoggedIn:
		at, found := users.RevokedAt(u.name)
		return users.HasUser(u.name) && (!found || !u.issued.IsRevoked(at, time.Now()))
	}
	hash, err := users.PasswordHash(u.name)
	return err == nil && bytes.Equal(hash, u.passwordHash)
}

// mayRead reports whether the user's roles allow it to read a range.
func (u *streamUser) mayRead(users *auth.View, key, end []byte) bool {
	return users.CheckAccess(users.Identity(u.name), key, end, auth.Read) == nil
}

// checkStillAdmin returns rpc.ErrAccessLost if the user of a stream is no longer an administrator.
func (u *streamUser) checkStillAdmin(users *auth.View) error {
	if !u.isValid(users) || users.CheckAdmin(users.Identity(u.name)) != nil {
		return rpc.ErrAccessLost
	}
	return nil
}

// checkStillReader returns auth.ErrPermissionDenied if the user of a range stream may no longer
// read the rest of its range.
func (u *streamUser) checkStillReader(users *auth.View, key, end []byte) error {
	if !u.isValid(users) || !u.mayRead(users, key, end) {
		return auth.ErrPermissionDenied
	}
	return nil
}

// watchGuard ends a watch stream whose user has lost access.
type watchGuard struct {
	stream *watch.Stream
	cancel context.CancelCauseFunc

	// user is set before the first watch is created, so before any event.
	user atomic.Pointer[streamUser]

	// mu guards the fields below. The goroutine that receives the stream's requests shares them
	// with EndRevokedWatches.
	mu sync.Mutex

	// checked has the users and roles by which hasLostAccess has last checked the stream. Until the
	// first check, it has those that authorized the first watch. It is nil before the first watch.
	checked *auth.View

	// isStale says that a watch was authorized by another view than checked. So checked may not
	// allow that watch, and all watches must be checked again.
	isStale bool
}

// mayDeliver reports whether the stream's user may get events. It takes no lock.
//
// The caller must take users after it has got the events. A member publishes its state before the
// events, so users then has every change that precedes them in the log. The events' own keys are
// checked, because their watch may have been canceled meanwhile.
func (g *watchGuard) mayDeliver(users *auth.View, events []watch.Event) bool {
	if !users.Enabled() || len(events) == 0 {
		return true
	}

	user := g.user.Load()
	if !user.isValid(users) {
		return false
	}
	for i := range events {
		if !user.mayRead(users, events[i].Key, nil) {
			return false
		}
	}
	return true
}

// recordWatch records that a watch was added to the stream. users has authorized it.
func (g *watchGuard) recordWatch(users *auth.View) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.checked == nil {
		g.checked = users
	}
	g.isStale = g.isStale || g.checked != users
}

// hasLostAccess reports whether the stream must end, because its user is no longer valid or may no
// longer read the range of one of its watches. No stream loses access before its first watch, or
// while authentication is off. currentUsers returns the present users and roles.
func (g *watchGuard) hasLostAccess(currentUsers func() *auth.View) bool {
	g.mu.Lock()
	defer g.mu.Unlock()

	// The view is taken under the lock, so that it is not older than any view that recordWatch has
	// recorded.
	users := currentUsers()

	hasNoWatch := g.checked == nil
	isAlreadyChecked := g.checked == users && !g.isStale // a new check would have the same result
	if hasNoWatch || isAlreadyChecked || !users.Enabled() {
		return false
	}

	// The view is recorded before the checks below, so that later calls skip them until users or
	// roles change. If a check fails, the stream ends and the record is not used again.
	g.checked, g.isStale = users, false

	user := g.user.Load()
	isForbidden := func(r watch.Range) bool { return !user.mayRead(users, r.Key, r.End) }
	return !user.isValid(users) || slices.ContainsFunc(g.stream.Ranges(), isForbidden)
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

// EndRevokedWatches ends the watch streams whose users have lost access, with rpc.ErrAccessLost. It
// returns the number of ended streams by user. The member calls it at intervals, for the streams
// that no forbidden event has ended yet.
func (s *Services) EndRevokedWatches() map[string]int {
	ended, currentUsers := map[string]int{}, s.member.Users
	for _, g := range s.watchGuards.list() {
		if g.hasLostAccess(currentUsers) {
			ended[g.user.Load().name]++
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
