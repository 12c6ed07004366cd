package auth

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"

	"golang.org/x/crypto/bcrypt"

	"github.com/dolmen-io/dolmen/internal/base/slots"
)

// ErrTooManyChecks says that too many requests are waiting for a password to be hashed.
var ErrTooManyChecks = errors.New("auth: too many passwords are waiting to be checked, try again later")

const (
	// DefaultCost is the default of bcrypt and etcd: about 50 ms a password.
	DefaultCost = bcrypt.DefaultCost
	// DefaultMaxWaiting is the number of places for callers that wait for bcrypt in each of the two
	// queues. After a restart, all users may log in at once. Clients take turns, so many callers
	// of one client do not delay the others.
	DefaultMaxWaiting = 4096
	// DefaultMaxRemembered is the maximum number of verified passwords in the cache, and that of
	// logins. Each takes about 100 bytes.
	DefaultMaxRemembered = 4096
)

// countPlaces returns the number of places that a waiting caller takes: one for each KiB of its
// name and password, which stay in memory meanwhile. The maximum lets 128 callers of any size wait.
func countPlaces(user, password string) int {
	return min(1+(len(user)+len(password))>>10, DefaultMaxWaiting/128)
}

// PasswordConfig is how passwords are hashed and verified.
type PasswordConfig struct {
	// Cost is the logarithm of bcrypt's rounds, 4 to 31. Any other value means DefaultCost.
	Cost int

	// MaxConcurrent is the maximum number of passwords that are hashed at the same time, 1 if 0.
	// Each of them occupies a core.
	MaxConcurrent int

	// MaxWaiting is the number of places in each queue, DefaultMaxWaiting if 0. A caller with a
	// name and a password of ordinary length takes one.
	MaxWaiting int

	// MaxRemembered is the maximum number of verified passwords in the cache, and that of logins,
	// DefaultMaxRemembered if 0.
	MaxRemembered int

	// Random is a source of secrets: crypto/rand.Reader outside tests.
	Random io.Reader
}

// Client is a client that needs a password hashed.
type Client struct {
	// Address is the client's address without its port.
	Address string

	// User is the user that its token or certificate names, empty if there is none.
	User string
}

// Passwords hashes and verifies passwords. It works in the caller's goroutine, which must not be
// the applier's, and is safe for concurrent use.
//
// Verified passwords are cached, because bcrypt is slow on purpose, and after an outage a thousand
// clients may reconnect with a few users. The cache has only keyed hashes of the stored hash and
// the password. The key exists only in memory. Wrong passwords are never cached, so each guess
// costs a full bcrypt hash. If several callers check the same password at the same time, they share
// one bcrypt hash.
//
// A client is known if it has a token, or if the user has logged in from its address before. Known
// clients have their own queue. So wrong passwords from other clients cannot keep them from logging
// in, or an administrator from changing a password.
type Passwords struct {
	cost int
	key  []byte // the HMAC key of all fingerprints; never changes

	turns  turns
	checks sharedChecks

	mu struct {
		sync.Mutex
		verified recentSet // pairs of stored hash and matching password
		logins   recentSet // pairs of user and address with a successful login
	}
}

type fingerprint [sha256.Size]byte

// recentSet has the fingerprints that were added last. When it is full, a new one replaces the
// oldest.
type recentSet struct {
	known map[fingerprint]struct{}
	order []fingerprint // a ring of the fingerprints, in insertion order

	// next is the position in order for the next fingerprint. If the ring is full, the oldest
	// fingerprint is there.
	next int
}

func newRecentSet(most int) recentSet {
	return recentSet{known: make(map[fingerprint]struct{}), order: make([]fingerprint, most)}
}

// add adds a fingerprint, unless the set has it. If the set is full, it replaces the oldest one.
func (r *recentSet) add(f fingerprint) {
	if _, found := r.known[f]; found {
		return
	}

	// Evict the oldest fingerprint, which is at r.next. While the ring is not full, that slot still
	// has the zero fingerprint, and the delete has no effect.
	delete(r.known, r.order[r.next])
	r.known[f] = struct{}{}
	r.order[r.next] = f
	r.next = (r.next + 1) % len(r.order)
}

func (r *recentSet) clear() {
	clear(r.known)
	clear(r.order)
	r.next = 0
}

// NewPasswords returns a Passwords with empty caches. It fails only if reading cfg.Random fails.
func NewPasswords(cfg PasswordConfig) (*Passwords, error) {
	if cfg.Cost < bcrypt.MinCost || cfg.Cost > bcrypt.MaxCost {
		cfg.Cost = DefaultCost
	}
	if cfg.MaxWaiting <= 0 {
		cfg.MaxWaiting = DefaultMaxWaiting
	}
	if cfg.MaxRemembered <= 0 {
		cfg.MaxRemembered = DefaultMaxRemembered
	}

	p := &Passwords{
		cost:  cfg.Cost,
		key:   make([]byte, sha256.Size),
		turns: turns{free: max(cfg.MaxConcurrent, 1), maxWaiting: cfg.MaxWaiting},
	}
	if _, err := io.ReadFull(cfg.Random, p.key); err != nil {
		return nil, fmt.Errorf("auth: make a key for verified passwords: %w", err)
	}

	p.mu.verified, p.mu.logins = newRecentSet(cfg.MaxRemembered), newRecentSet(cfg.MaxRemembered)
	return p, nil
}

// Cost returns the cost in use: DefaultCost if the configured one was out of range.
func (p *Passwords) Cost() int { return p.cost }

// maxPassword is the maximum length of a password that bcrypt accepts, in bytes.
const maxPassword = 72

// ValidatePasswordLength refuses a password that is too long to be hashed, at once and with the
// same error as Hash.
func ValidatePasswordLength(password string) error {
	if len(password) > maxPassword {
		return bcrypt.ErrPasswordTooLong
	}
	return nil
}

// IsEmptyPassword reports whether bcrypt treats a password like the empty one. bcrypt appends a
// zero byte to a password and repeats the result. It uses only the first 72 bytes.
func IsEmptyPassword(password string) bool {
	return strings.Trim(password[:min(len(password), maxPassword)], "\x00") == ""
}

// Hash returns bcrypt's hash of a password, which is to be stored. It waits for its turn. Errors:
// ErrTooManyChecks; the context's; bcrypt's for a password of more than 72 bytes, which clients
// receive unchanged.
func (p *Passwords) Hash(ctx context.Context, c Client, password string) ([]byte, error) {
	queue, name := otherClients, c.Address
	if c.User != "" {
		queue, name = knownClients, tokenPrefix+c.User
	}

	if err := p.turns.acquire(ctx, queue, name, countPlaces("", password)); err != nil {
		return nil, err
	}
	defer p.turns.release()
	slots.Widen()
	hash, err := bcrypt.GenerateFromPassword([]byte(password), p.cost)
	if err == nil { // "dolmen auth apply" verifies all passwords that it has set
		p.remember(&p.mu.verified, p.fingerprint(hash, password))
	}
	return hash, err
}

// Rehash is Hash for a user whose password has the hash stored. It returns stored if the password
// matches it, because a new hash ends the user's streams. A hash with another cost is replaced
// without a comparison, which could take hours.
func (p *Passwords) Rehash(ctx context.Context, c Client, stored []byte, password string) ([]byte, error) {
	if cost, err := bcrypt.Cost(stored); err == nil && cost == p.cost {
		queue, name := p.chooseQueue(c, "", fingerprint{})
		id := checkID{fingerprint: p.fingerprint(stored, password), queue: queue}
		switch err := p.compare(ctx, id, name, countPlaces("", password), stored, password); {
		case err == nil:
			return stored, nil
		case !errors.Is(err, ErrInvalidCredentials):
			return nil, err
		}
	}
	return p.Hash(ctx, c, password)
}

// Prefixes of the names in the queue of known clients. Clients with the same name share their
// turns. A client with a user's token has a different name than a client that logs in as this user.
// So guesses at the password do not use up the turns of clients with a token.
const (
	tokenPrefix = "token "
	loginPrefix = "login "
)

// Verify compares a password with the stored hash of the user's password. It may wait for its turn
// to use bcrypt. After a match, later logins of this user from the same address wait in the queue
// of known clients. Errors: ErrInvalidCredentials if the password is wrong; ErrTooManyChecks if too
// many callers wait; the context's.
func (p *Passwords) Verify(ctx context.Context, c Client, user string, stored []byte, password string) error {
	// login stands for this user at this address in p.mu.logins, the set of successful logins.
	login := p.fingerprint([]byte(user), c.Address)

	queue, name := p.chooseQueue(c, user, login)
	id := checkID{fingerprint: p.fingerprint(stored, password), queue: queue}
	places := countPlaces(user, password)
	compare := func() error { return p.compare(ctx, id, name, places, stored, password) }

	// Concurrent calls with the same id share one check. shared says that another caller ran it.
	for {
		shared, err := p.checks.do(ctx, id, places, compare)
		if err == nil {
			p.remember(&p.mu.logins, login)
			return nil
		}
		if !shared {
			return err // the error is about this call, and not about another caller's check
		}

		// The error is that of another caller with the same password. It applies to this call only
		// if the other caller got as far as comparing the password.
		checkRan := errors.Is(err, ErrInvalidCredentials) || errors.Is(err, errCheckPanicked)
		if checkRan {
			return err
		}
		// The other caller got no turn or gave up. The password is still unchecked, so this call
		// retries.
	}
}

// chooseQueue returns the queue in which a login waits for bcrypt, and the client's name there.
// Calls with the same name share their turns. login is the fingerprint of the user and the client's
// address.
func (p *Passwords) chooseQueue(c Client, user string, login fingerprint) (queue int, name string) {
	switch {
	case c.User != "": // the client has a token or a certificate
		return knownClients, tokenPrefix + c.User
	case p.has(&p.mu.logins, login): // the user has logged in from this address before
		return knownClients, loginPrefix + user
	}
	return otherClients, c.Address
}

// compare compares a password with a stored hash, and caches a match under id.fingerprint. Unless
// the cache has the match already, compare first waits in id.queue for its turn to use bcrypt. name
// identifies the client in that queue. Errors: as Verify.
func (p *Passwords) compare(
	ctx context.Context, id checkID, name string, places int, stored []byte, password string,
) error {
	if p.has(&p.mu.verified, id.fingerprint) {
		return nil
	}

	if err := p.turns.acquire(ctx, id.queue, name, places); err != nil {
		return err
	}
	defer p.turns.release()

	// A caller in another queue may have verified the same password during the wait. (Verify merges
	// concurrent checks only within one queue.)
	if p.has(&p.mu.verified, id.fingerprint) {
		return nil
	}

	slots.Widen()

	// bcrypt also fails if stored is not a valid hash. No password matches such a hash, so that
	// counts as a wrong password too.
	if err := bcrypt.CompareHashAndPassword(stored, []byte(password)); err != nil {
		return ErrInvalidCredentials
	}
	p.remember(&p.mu.verified, id.fingerprint)
	return nil
}

// ApplyChanges removes all verified passwords from the cache if a password was changed, a user was
// deleted or auth was turned off.
func (p *Passwords) ApplyChanges(changes []Change) {
	for _, c := range changes {
		if c.Kind == CredentialsChanged || c.Kind == Reset {
			p.mu.Lock()
			p.mu.verified.clear()
			p.mu.Unlock()
			return
		}
	}
}

// fingerprint returns a keyed hash of a pair: a stored hash and a password, or a user and an
// address. It includes the length of the first element, so that no other pair has the same input.
func (p *Passwords) fingerprint(first []byte, second string) (f fingerprint) {
	h := hmac.New(sha256.New, p.key)
	h.Write(binary.BigEndian.AppendUint64(nil, uint64(len(first))))
	h.Write(first)
	h.Write([]byte(second))
	h.Sum(f[:0])
	return f
}

// has reports whether one of the sets in p.mu has a fingerprint.
func (p *Passwords) has(set *recentSet, f fingerprint) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	_, found := set.known[f]
	return found
}

// remember adds a fingerprint to one of the sets in p.mu.
func (p *Passwords) remember(set *recentSet, f fingerprint) {
	p.mu.Lock()
	defer p.mu.Unlock()
	set.add(f)
}

// maxSharing is the number of places for callers that wait for other callers' checks.
const maxSharing = 4096

// sharedChecks lets callers that check the same password at the same time share one check. So many
// clients with the same outdated password cost as much as one client.
type sharedChecks struct {
	mu      sync.Mutex         // guards running and waiting
	running map[checkID]*check // the checks in flight
	waiting int                // the places of the callers that wait for them; at most maxSharing
}

// checkID identifies the checks with the same result. Callers that wait in different queues do not
// share one.
type checkID struct {
	fingerprint
	queue int
}

// check is a password check in flight. Only the caller that runs it writes err.
type check struct {
	done chan struct{}
	err  error // valid once done is closed
}

// errCheckPanicked is the result of a check that ended in a panic, for the callers that share it.
var errCheckPanicked = errors.New("auth: the password could not be checked because of an internal error")

// do runs the password check f and returns its error. If another caller is already running a check
// with the same ID, do waits for that check instead. It then returns shared as true, and the error
// of that check, which is errCheckPanicked after a panic.
//
// The wait fails with ErrTooManyChecks if too few places are free, and with the context's
// error if ctx ends first. In both cases shared is false.
func (s *sharedChecks) do(ctx context.Context, id checkID, places int, f func() error) (shared bool, err error) {
	s.mu.Lock()
	if other := s.running[id]; other != nil {
		if s.waiting+places > maxSharing {
			s.mu.Unlock()
			return false, ErrTooManyChecks
		}
		s.waiting += places
		s.mu.Unlock()
		return s.awaitResult(ctx, other, places)
	}

	// Register this call's check, so that later callers with the same ID wait for it.
	own := &check{done: make(chan struct{}), err: errCheckPanicked} // the error stays if f panics
	if s.running == nil {
		s.running = make(map[checkID]*check)
	}
	s.running[id] = own
	s.mu.Unlock()

	defer func() {
		s.mu.Lock()
		delete(s.running, id)
		s.mu.Unlock()
		close(own.done)
	}()

	own.err = f()
	return false, own.err
}

// awaitResult waits until another caller's check or ctx ends, and returns the results of do. The
// caller has added places to s.waiting, and awaitResult subtracts them.
func (s *sharedChecks) awaitResult(ctx context.Context, other *check, places int) (shared bool, err error) {
	defer func() {
		s.mu.Lock()
		s.waiting -= places
		s.mu.Unlock()
	}()

	select {
	case <-other.done:
		return true, other.err
	case <-ctx.Done():
		return false, ctx.Err()
	}
}

// turns decides which caller may use bcrypt next. Known and other clients wait in separate queues,
// which are served alternately. So unknown clients neither delay known ones for long nor fill their
// queue.
type turns struct {
	mu         sync.Mutex // guards the fields below
	free       int        // how many more callers may use bcrypt now; 0 while callers wait
	maxWaiting int        // the maximum length of a queue
	queues     [2]fairQueue
	last       int // the queue that had the last turn
}

// The queues of turns.
const (
	knownClients = iota
	otherClients
)

// fairQueue serves clients in round-robin order, however many waiting callers each one has. If the
// queue is full, a new caller evicts the last callers of the client with the most places. That
// client must have more places than the new caller's client would have.
type fairQueue struct {
	length  int            // the places of the waiting callers
	clients []*clientQueue // the first one has the next turn; each has at least one caller
}

// clientQueue has the waiting callers of one client, in arrival order.
type clientQueue struct {
	name    string
	places  int // of all callers
	callers []caller
}

// caller is a call of acquire that waits.
type caller struct {
	// result receives nil when it is the caller's turn, or the error that ends its wait. It has
	// room for one value, so that the sender never blocks.
	result chan error
	places int // see countPlaces
}

// acquire waits until the caller may use bcrypt. If it returns nil, the caller must call release
// afterwards. queue is knownClients or otherClients, and name identifies the caller's client in
// that queue. Errors: ErrTooManyChecks; the context's.
func (t *turns) acquire(ctx context.Context, queue int, name string, places int) error {
	if err := ctx.Err(); err != nil {
		return err
	}

	t.mu.Lock()
	if t.free > 0 {
		t.free--
		t.mu.Unlock()
		return nil
	}

	result := make(chan error, 1)
	self := caller{result: result, places: places}
	err := t.queues[queue].add(name, self, t.maxWaiting)
	t.mu.Unlock()
	if err != nil {
		return err
	}

	select {
	case err := <-result:
		if err == nil && ctx.Err() != nil { // the client has left at the same moment
			t.release()
			return ctx.Err()
		}
		return err
	case <-ctx.Done():
	}

	// The context has ended. If the caller is no longer queued, result already has a value: callers
	// are dequeued and notified under mu.
	t.mu.Lock()
	wasQueued := t.queues[queue].remove(name, self)
	t.mu.Unlock()
	if !wasQueued {
		if err := <-result; err == nil {
			t.release() // the turn arrived too late, so pass it on
		}
	}
	return ctx.Err()
}

// release ends the turn of a caller, and gives it to the next one. It looks first into the queue
// that did not have the last turn.
func (t *turns) release() {
	t.mu.Lock()
	defer t.mu.Unlock()
	for range t.queues {
		t.last = (t.last + 1) % len(t.queues)
		if q := &t.queues[t.last]; q.length > 0 {
			q.next().result <- nil
			return
		}
	}
	t.free++
}

func (q *fairQueue) find(name string) int {
	return slices.IndexFunc(q.clients, func(c *clientQueue) bool { return c.name == name })
}

// add adds a caller of the client with this name. If the queue is full, the new caller replaces
// others as fairQueue describes, or add returns ErrTooManyChecks.
func (q *fairQueue) add(name string, c caller, maxLength int) error {
	own := &clientQueue{name: name}
	if i := q.find(name); i >= 0 {
		own = q.clients[i]
	}

	for q.length > 0 && q.length+c.places > maxLength {
		longest := slices.MaxFunc(q.clients, func(a, b *clientQueue) int { return a.places - b.places })
		if longest.places <= own.places+c.places {
			return ErrTooManyChecks
		}
		evicted := longest.callers[len(longest.callers)-1]
		q.remove(longest.name, evicted)
		evicted.result <- ErrTooManyChecks
	}

	if len(own.callers) == 0 {
		q.clients = append(q.clients, own)
	}
	own.callers = append(own.callers, c)
	own.places += c.places
	q.length += c.places
	return nil
}

// remove removes a caller and reports whether it was in the queue.
func (q *fairQueue) remove(name string, c caller) bool {
	at := q.find(name)
	if at < 0 {
		return false
	}
	from := q.clients[at]
	i := slices.Index(from.callers, c)
	if i < 0 {
		return false
	}

	from.callers = slices.Delete(from.callers, i, i+1)
	if len(from.callers) == 0 {
		q.clients = slices.Delete(q.clients, at, at+1)
	}
	from.places -= c.places
	q.length -= c.places
	return true
}

// next removes and returns the caller whose turn it is. The queue must not be empty.
func (q *fairQueue) next() caller {
	first := q.clients[0]
	c := first.callers[0]
	q.remove(first.name, c)

	// A client that still has callers moves to the end of the queue.
	if len(first.callers) > 0 {
		q.clients = append(q.clients[1:], first)
	}
	return c
}
