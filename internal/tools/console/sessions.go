package console

import (
	"cmp"
	"errors"
	"maps"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/server/host"
)

const (
	// idleTimeout is how long a session and its password are kept after the last request.
	idleTimeout = 30 * time.Minute
	// maxSessions bounds the memory of a console. A session has a connection to the cluster, with
	// about 200 KiB of buffers.
	maxSessions = 256
)

// errSessionEnded is the error of a request whose session has ended while it was served.
var errSessionEnded = requestError{http.StatusForbidden, errors.New("the session has ended; load the page again")}

// sessionKey identifies a session.
type sessionKey struct {
	id     string // from the cookie. It is empty for a browser that has not signed in to the console of a member
	client string // the address of a browser without an id
	// certificate is the common name of the browser's certificate. So a cookie is worthless with
	// the certificate of another user.
	certificate string
	// issued keeps the sessions of a revoked certificate apart from those of its successor.
	issued certs.IssueTime
}

// session has the connection of a browser to the cluster.
type session struct {
	key     sessionKey
	owner   string        // the user, if it is known when the session begins
	browser *host.Browser // nil unless a member serves the console

	idle *time.Timer // ends the session
	used uint64      // the value of sessions.uses at the last request

	outage      outageMemory
	submissions submissions

	mu       sync.Mutex
	cluster  Cluster // nil before the first page
	signedIn bool    // with a password, and not by a certificate or the flags of the console
	hasEnded bool
}

// disconnect closes the connection of a session, and forgets its password.
func (s *session) disconnect() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.cluster != nil {
		_ = s.cluster.Close() // a page that is still being read shows the error
	}
	s.cluster, s.signedIn = nil, false
	s.submissions.forget()
}

// end is disconnect for good.
func (s *session) end() {
	s.mu.Lock()
	s.hasEnded = true
	s.mu.Unlock()
	s.disconnect()
}

// connection returns the connection of a session. If it has none, connection connects without a
// password.
func (s *session) connection(connect ConnectFunc) (c Cluster, signedIn bool, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.hasEnded {
		return nil, false, errSessionEnded
	}
	if s.cluster == nil {
		if s.cluster, err = connect(s.browser, "", ""); err != nil {
			s.cluster = nil // and not an interface with a nil pointer
		}
	}
	return s.cluster, s.signedIn, err
}

// hasConnection reports whether c is still the connection of the session.
func (s *session) hasConnection(c Cluster) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.cluster == c
}

// sessions are the sessions of a console. The zero value has none.
type sessions struct {
	mu       sync.Mutex
	all      map[sessionKey]*session
	uses     uint64 // counts the requests
	isClosed bool
}

// find returns a session, nil if there is none. If isUsed is set, its idle time begins anew.
func (ss *sessions) find(key sessionKey, isUsed bool) *session {
	ss.mu.Lock()
	defer ss.mu.Unlock()
	found := ss.all[key]
	if found != nil && isUsed {
		ss.uses++
		found.used = ss.uses
		found.idle.Reset(idleTimeout)
	}
	return found
}

// add stores s, starts its idle timer and returns it. If there are then more than maxSessions, add
// evicts one. In two cases s is not stored:
//   - If a session with the same key exists, add returns that session.
//   - If ss is closed, add ends s before returning it, so that its requests fail.
func (ss *sessions) add(s *session) *session {
	ss.mu.Lock()
	if ss.isClosed {
		ss.mu.Unlock()
		s.end()
		return s
	}
	if found := ss.all[s.key]; found != nil {
		ss.mu.Unlock()
		return found
	}
	if ss.all == nil {
		ss.all = map[sessionKey]*session{}
	}
	ss.uses++
	s.used = ss.uses
	s.idle = time.AfterFunc(idleTimeout, func() { ss.end(s) })
	ss.all[s.key] = s

	var evicted *session
	if len(ss.all) > maxSessions {
		evicted = ss.chooseEvicted()
		ss.remove(evicted)
	}
	ss.mu.Unlock()
	if evicted != nil {
		evicted.end()
	}
	return s
}

// chooseEvicted returns the session to evict: the least recently used one among those of the owners
// with the most sessions. The caller must hold ss.mu.
func (ss *sessions) chooseEvicted() *session {
	all := slices.SortedFunc(maps.Values(ss.all), func(a, b *session) int { return cmp.Compare(a.used, b.used) })
	return all[chooseEvicted(all, func(s *session) string { return s.owner })]
}

// remove removes a session if it is still there. The caller must hold ss.mu.
func (ss *sessions) remove(s *session) {
	if ss.all[s.key] == s {
		delete(ss.all, s.key)
		s.idle.Stop()
	}
}

// end ends a session.
func (ss *sessions) end(s *session) {
	ss.mu.Lock()
	ss.remove(s)
	ss.mu.Unlock()
	s.end()
}

// close ends all sessions, and those that are added later.
func (ss *sessions) close() {
	ss.mu.Lock()
	all := ss.all
	ss.all, ss.isClosed = nil, true
	ss.mu.Unlock()
	for _, s := range all {
		s.idle.Stop()
		s.end()
	}
}

const (
	// A client may fail to sign in maxFailures times in each failurePeriod.
	maxFailures, failurePeriod = 20, time.Minute
	// maxCountedClients bounds the memory of the counts. Further clients are not refused, because
	// an attacker with many addresses could then lock out all users. The member's queue of logins
	// still bounds them.
	maxCountedClients = 4096
)

// attempts counts for each client the attempts to sign in that have failed or are in flight. The
// zero value has none.
type attempts struct {
	mu     sync.Mutex
	since  time.Time // the beginning of the period
	counts map[string]int
}

// begin counts an attempt, and reports whether the client may make it.
func (a *attempts) begin(client string, now time.Time) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	if now.Sub(a.since) >= failurePeriod {
		a.since, a.counts = now, map[string]int{}
	}
	n, isCounted := a.counts[client]
	if n < maxFailures && (isCounted || len(a.counts) < maxCountedClients) {
		a.counts[client]++
	}
	return n < maxFailures
}

// succeed takes back the count of an attempt that has succeeded.
func (a *attempts) succeed(client string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.counts[client] > 0 {
		a.counts[client]--
	}
}
