// Package limit limits what clients use: the requests that each client makes in a second, and the
// connections, watches and leases that it has. The limits themselves are settings in package live.
// Callers pass the name of the client and the time.
//
// A new limit takes these steps:
//
//  1. Add a [Kind] with its name, and a line in clientLimits (config/flags.go). These two create the
//     flag, the reload, the metric and the log line.
//  2. Add the check to the service in api/etcdapi. Follow watchAllowance if the limited thing ends
//     with its call or stream, and otherwise admitLease.
//  3. Describe the limit in docs/limits.md, and run "make docs".
package limit

import (
	"maps"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// maxClients is the number of clients that a RateLimiter distinguishes. It limits the memory to
// some megabytes. If there are more clients, the additional ones share one rate.
const maxClients = 16384

// overflowClient is the common name of the clients above maxClients. No address and no user has
// this name.
const overflowClient = "\x00"

// RateLimiter limits the requests of each client in a second. Each client has a token bucket.
// Instead of the tokens in it, the limiter stores the time at which the bucket will be full again
// (the generic cell rate algorithm, ITU-T I.371). The zero value is ready to use.
type RateLimiter struct {
	mu struct {
		sync.Mutex
		full map[string]time.Time // when the bucket of a client will be full
	}
}

// Allow counts a request of a client and reports whether it may be served. perSecond is the rate,
// and also the number of requests that may come at once; 0 is no limit.
func (r *RateLimiter) Allow(client string, now time.Time, perSecond int) bool {
	return r.AllowOrDelay(client, now, perSecond) == 0
}

// AllowOrDelay counts a request of a client and returns 0 if the request may be served now.
// Otherwise it counts nothing, and returns how long the caller should wait before it tries again.
// perSecond is the rate, and also the number of requests that may come at once; 0 is no limit.
func (r *RateLimiter) AllowOrDelay(client string, now time.Time, perSecond int) (wait time.Duration) {
	if perSecond <= 0 {
		return 0
	}
	perToken := time.Second / time.Duration(perSecond) // the time in which a bucket gets one token

	r.mu.Lock()
	defer r.mu.Unlock()

	// fullAt is the time at which the client's bucket is full again. For a new client it is zero.
	// If there is no room for a new client, it shares the bucket of overflowClient.
	fullAt, known := r.mu.full[client]
	if !known && len(r.mu.full) >= maxClients {
		r.forgetIdle(now)
		if len(r.mu.full) >= maxClients {
			client = overflowClient
			fullAt = r.mu.full[client]
		}
	}

	if fullAt.Before(now) { // the bucket is already full
		fullAt = now
	}
	fullAt = fullAt.Add(perToken) // this request takes one token

	// A bucket holds perSecond tokens, so an empty bucket is full again after one second. If fullAt
	// lies further ahead than that, the bucket has no token for this request yet. The excess is the
	// time until the next token arrives.
	const refillTime = time.Second
	if wait = fullAt.Sub(now) - refillTime; wait > 0 {
		return wait
	}

	// Only a request that is served keeps its token.
	if r.mu.full == nil {
		r.mu.full = map[string]time.Time{}
	}
	r.mu.full[client] = fullAt
	return 0
}

// forgetIdle removes the clients whose buckets are full. They are treated like new clients, so
// nothing is lost.
func (r *RateLimiter) forgetIdle(now time.Time) {
	maps.DeleteFunc(r.mu.full, func(_ string, full time.Time) bool { return !full.After(now) })
}

// Slots counts things of one kind that clients have, such as connections. The zero value is ready
// to use. Its memory is bounded by the limit for all clients.
type Slots struct {
	mu struct {
		sync.Mutex
		all int            // the things of all clients
		by  map[string]int // the things of each client
	}
}

// acquireResult says which limit Slots.acquire has found to be reached.
type acquireResult int

const (
	granted acquireResult = iota
	tooManyOfAll
	tooManyOfClient
)

// acquire takes a slot for a client, unless a limit is reached. totalLimit applies to all clients
// together, and clientLimit to each client. 0 is no limit.
func (s *Slots) acquire(client string, totalLimit, clientLimit int) acquireResult {
	s.mu.Lock()
	defer s.mu.Unlock()

	switch {
	case totalLimit > 0 && s.mu.all >= totalLimit:
		return tooManyOfAll
	case clientLimit > 0 && s.mu.by[client] >= clientLimit:
		return tooManyOfClient
	}

	if s.mu.by == nil {
		s.mu.by = map[string]int{}
	}
	s.mu.all++
	s.mu.by[client]++
	return granted
}

// Add takes a slot for a client, for things that have no limit.
func (s *Slots) Add(client string) { s.acquire(client, 0, 0) }

// Counts returns the number of slots of each client that has any.
func (s *Slots) Counts() map[string]int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return maps.Clone(s.mu.by)
}

// Release subtracts one from the count of a client.
func (s *Slots) Release(client string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mu.all--
	if s.mu.by[client]--; s.mu.by[client] == 0 {
		delete(s.mu.by, client)
	}
}

// Kind identifies a limit.
type Kind int

// The kinds of limits.
const (
	Requests Kind = iota // requests of one client in a second
	Connections
	ClientConnections
	Watches
	ClientWatches
	Leases
	ClientLeases
	SilentConnections // connections without a request; enforced by package rpc, and not part of Limits
	NumKinds          // the number of kinds
)

// String returns the name of the limit in metrics and logs.
func (k Kind) String() string {
	return [NumKinds]string{
		Requests:          "client_requests",
		Connections:       "connections",
		ClientConnections: "client_connections",
		Watches:           "watches",
		ClientWatches:     "client_watches",
		Leases:            "leases",
		ClientLeases:      "client_leases",
		SilentConnections: "silent_connections",
	}[k]
}

// IsByUser reports whether the limit counts each user separately, and so can have exceptions.
// Connections are counted by address, before their user is known.
func (k Kind) IsByUser() bool { return k == Requests || k == ClientWatches || k == ClientLeases }

// Limits has the limit of each kind.
type Limits [NumKinds]Limit

// Limit is a maximum, with exceptions for some users. 0 is no limit.
type Limit struct {
	Default int
	ByUser  map[string]int // is never modified
}

// userMark begins the name of a client that is a user. No address has a space.
const userMark = "user "

// UserClient returns the name under which the limits count a user.
func UserClient(user string) string { return userMark + user }

// IsUser reports whether a client is a user, and no address.
func IsUser(client string) bool { return strings.HasPrefix(client, userMark) }

// IsSet reports whether any client may be limited. If not, callers need not identify the client.
func (l *Limit) IsSet() bool { return l.Default != 0 || l.ByUser != nil }

// For returns the limit of a client.
func (l *Limit) For(client string) int {
	if user, isUser := strings.CutPrefix(client, userMark); isUser {
		if most, found := l.ByUser[user]; found {
			return most
		}
	}
	return l.Default
}

// PermitsMore reports whether some client may use more than under another limit.
func (l *Limit) PermitsMore(other *Limit) bool {
	rises := func(from, to int) bool { return from != 0 && (to == 0 || to > from) }
	for _, exceptions := range []map[string]int{l.ByUser, other.ByUser} {
		for user := range exceptions {
			if client := UserClient(user); rises(other.For(client), l.For(client)) {
				return true
			}
		}
	}
	return rises(other.Default, l.Default)
}

// Clients counts what the clients of a member use. The zero value is ready to use. It must not be
// copied.
type Clients struct {
	Requests             RateLimiter // of requests
	Messages             RateLimiter // of streams
	Connections, Watches Slots
	Streams              Slots // for watches and keep-alives; counted only for "dolmen top"

	refused [NumKinds]atomic.Int64           // the number of refusals
	last    [NumKinds]atomic.Pointer[string] // the client that was refused last
}

// RefusalCount returns the number of refusals of a limit.
func (c *Clients) RefusalCount(k Kind) int64 { return c.refused[k].Load() }

// LastRefused returns the client that was refused last because of a limit, or "" if there was none.
func (c *Clients) LastRefused(k Kind) string {
	if last := c.last[k].Load(); last != nil {
		return *last
	}
	return ""
}

// CountRefusal counts the refusal of a request or a connection of the client because of a limit.
func (c *Clients) CountRefusal(k Kind, client string) {
	c.refused[k].Add(1)
	c.last[k].Store(&client)
}

// Acquire counts one more thing that a client holds, unless a limit is reached. all is the limit
// for all clients together, and each is the limit for one client. If Acquire returns true, the
// caller must call h.Release later. Otherwise by is the limit that was reached, and the refusal is
// counted.
func (c *Clients) Acquire(h *Slots, client string, m *Limits, all, each Kind) (by Kind, granted bool) {
	switch h.acquire(client, m[all].Default, m[each].For(client)) {
	case tooManyOfAll:
		by = all
	case tooManyOfClient:
		by = each
	default:
		return 0, true
	}
	c.CountRefusal(by, client)
	return by, false
}
