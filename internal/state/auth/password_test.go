package auth

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/iotest"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"golang.org/x/crypto/bcrypt"
)

func newPasswords(t *testing.T, cfg PasswordConfig) *Passwords {
	cfg.Cost, cfg.Random = bcrypt.MinCost, rand.Reader
	p, err := NewPasswords(cfg)
	require.NoError(t, err)
	return p
}

func TestPasswords(t *testing.T) {
	p, ctx := newPasswords(t, PasswordConfig{}), t.Context()
	stored, err := p.Hash(ctx, Client{}, "secret")
	require.NoError(t, err)
	cost, err := bcrypt.Cost(stored)
	require.NoError(t, err)
	require.Equal(t, p.Cost(), cost)
	empty, err := p.Hash(ctx, Client{}, "")
	require.NoError(t, err)

	for range 2 { // The second time from memory.
		require.NoError(t, p.Verify(ctx, Client{}, "u", stored, "secret"))
		require.NoError(t, p.Verify(ctx, Client{}, "u", empty, ""))
		for _, wrong := range []string{"", "Secret", "secret ", "secre"} {
			require.ErrorIs(t, p.Verify(ctx, Client{}, "u", stored, wrong), ErrInvalidCredentials, wrong)
		}
		require.ErrorIs(t, p.Verify(ctx, Client{}, "u", empty, "secret"), ErrInvalidCredentials)
		require.ErrorIs(t, p.Verify(ctx, Client{}, "u", nil, ""), ErrInvalidCredentials,
			"nothing fits a user without a stored password")
		require.ErrorIs(t, p.Verify(ctx, Client{}, "u", []byte("junk"), "junk"), ErrInvalidCredentials)
	}
	require.Equal(t, 2, p.verifiedCount())

	_, err = p.Hash(ctx, Client{}, string(make([]byte, 73)))
	require.EqualError(t, err, "bcrypt: password length exceeds 72 bytes")
}

func TestPasswordsCost(t *testing.T) {
	for cost, want := range map[int]int{0: 10, 3: 10, 4: 4, 31: 31, 32: 10, -1: 10} {
		p, err := NewPasswords(PasswordConfig{Cost: cost, Random: rand.Reader})
		require.NoError(t, err)
		require.Equal(t, want, p.Cost())
	}
	_, err := NewPasswords(PasswordConfig{Random: iotest.ErrReader(errors.New("no entropy"))})
	require.ErrorContains(t, err, "no entropy")
}

func TestVerifiedPasswordsAreForgotten(t *testing.T) {
	p, ctx := newPasswords(t, PasswordConfig{MaxRemembered: 3}), t.Context()
	var hashes [][]byte
	for i := range 5 {
		h, err := p.Hash(ctx, Client{}, fmt.Sprint(i))
		require.NoError(t, err)
		hashes = append(hashes, h)
		require.NoError(t, p.Verify(ctx, Client{}, "u", h, fmt.Sprint(i)))
		// A second goroutine may have verified the same password at the same time.
		p.remember(&p.mu.verified, p.fingerprint(h, fmt.Sprint(i)))
	}
	require.Equal(t, 3, p.verifiedCount())
	for i, h := range hashes {
		require.Equal(t, i >= 2, p.isVerified(h, fmt.Sprint(i)), "password %d", i)
	}
	p.ApplyChanges([]Change{login("u", "P", 1)})
	require.Equal(t, 3, p.verifiedCount())
	p.ApplyChanges([]Change{login("u", "P", 1), {CredentialsChanged, Login{User: "u"}}})
	require.Zero(t, p.verifiedCount())
	require.NoError(t, p.Verify(ctx, Client{}, "u", hashes[0], "0"))
	require.Equal(t, 1, p.verifiedCount())
	p.ApplyChanges([]Change{{Kind: Reset}})
	require.Zero(t, p.verifiedCount())

	// A fingerprint depends on the member's key, on the hash, on the password, and on the boundary
	// between the two.
	q := newPasswords(t, PasswordConfig{})
	require.NotEqual(t, p.fingerprint([]byte("ab"), "c"), q.fingerprint([]byte("ab"), "c"))
	require.NotEqual(t, p.fingerprint([]byte("ab"), "c"), p.fingerprint([]byte("a"), "bc"))
}

// withBusyHasher runs a test in which one caller hashes until release is called, and the others
// wait.
func withBusyHasher(t *testing.T, test func(t *testing.T, p *Passwords, release func())) {
	synctest.Test(t, func(t *testing.T) {
		p := newPasswords(t, PasswordConfig{MaxConcurrent: 1, MaxWaiting: 4})
		require.NoError(t, p.turns.acquire(t.Context(), otherClients, "", 1))
		test(t, p, p.turns.release)
		synctest.Wait()
		require.Equal(t, 1, p.turns.free)
		for _, q := range p.turns.queues {
			require.Zero(t, q.length)
			require.Empty(t, q.clients)
		}
	})
}

func TestPasswordChecksAreBounded(t *testing.T) {
	withBusyHasher(t, func(t *testing.T, p *Passwords, release func()) {
		ctx, cancel := context.WithCancel(t.Context())
		results := make(chan error, 8)
		verify := func(ctx context.Context, address, password string) {
			go func() { results <- p.Verify(ctx, Client{Address: address}, "u", nil, password) }()
			synctest.Wait()
		}
		for i := range 4 {
			verify(ctx, "a", fmt.Sprint(i))
		}
		verify(ctx, "a", "4")
		require.ErrorIs(t, <-results, ErrTooManyChecks)
		verify(ctx, "b", "5")
		require.ErrorIs(t, <-results, ErrTooManyChecks, "the last caller of the client with the most makes room")
		verify(ctx, "b", "6")
		require.ErrorIs(t, <-results, ErrTooManyChecks, "both have two")
		verify(ctx, "b", "7")
		require.ErrorIs(t, <-results, ErrTooManyChecks)
		require.Empty(t, results)

		cancel()
		for range 4 {
			require.ErrorIs(t, <-results, context.Canceled)
		}
		verify(t.Context(), "a", "x")
		release()
		require.ErrorIs(t, <-results, ErrInvalidCredentials)
	})
}

// TestManyUsersAtOnce: after a restart, all users log in together, and maybe from one address.
func TestManyUsersAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const users = 2000
		p := newPasswords(t, PasswordConfig{})
		require.NoError(t, p.turns.acquire(t.Context(), otherClients, "", 1))

		// An empty hash matches no password, but costs no time.
		results := make(chan error, users)
		for i := range users {
			go func() { results <- p.Verify(t.Context(), Client{Address: "a"}, fmt.Sprint(i), nil, fmt.Sprint(i)) }()
		}
		synctest.Wait()

		// A client at another address waits for only one of them.
		ahead := make(chan int, 1)
		go func() {
			_ = p.turns.acquire(t.Context(), otherClients, "b", 1)
			synctest.Wait()
			ahead <- len(results)
			p.turns.release()
		}()
		synctest.Wait()
		p.turns.release()
		waitedFor := <-ahead

		for range users {
			require.ErrorIs(t, <-results, ErrInvalidCredentials)
		}
		require.Equal(t, 1, waitedFor)
	})
}

// TestLargeLoginsAreBounded: few large logins wait, and they leave room for other clients.
func TestLargeLoginsAreBounded(t *testing.T) {
	large := strings.Repeat("x", 64<<10)
	for name, login := range map[string]func(i string) (user, password string){
		"passwords":         func(i string) (string, string) { return "u", large + i },
		"names":             func(i string) (string, string) { return large, i },
		"a shared password": func(string) (string, string) { return "u", large },
	} {
		synctest.Test(t, func(t *testing.T) {
			const logins = 200
			p := newPasswords(t, PasswordConfig{})
			require.NoError(t, p.turns.acquire(t.Context(), otherClients, "", 1))
			results := make(chan error, logins)
			for i := range logins {
				user, password := login(fmt.Sprint(i))
				go func() { results <- p.Verify(t.Context(), Client{Address: "a"}, user, nil, password) }()
			}
			synctest.Wait()
			require.InDelta(t, 128, logins-len(results), 1, name)
			require.ErrorIs(t, <-results, ErrTooManyChecks, name)

			ordinary := make(chan error, 1)
			go func() { ordinary <- p.Verify(t.Context(), Client{Address: "b"}, "u", nil, "short") }()
			synctest.Wait()
			p.turns.release()
			require.ErrorIs(t, <-ordinary, ErrInvalidCredentials, name)
			synctest.Wait()
			require.Zero(t, p.turns.queues[otherClients].length+p.checks.waiting, name)
		})
	}
}

func TestNoHashForClientThatHasLeft(t *testing.T) {
	p := newPasswords(t, PasswordConfig{})
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	require.ErrorIs(t, p.Verify(ctx, Client{}, "u", nil, "x"), context.Canceled)
	require.ErrorIs(t, errorOf(p.Hash(ctx, Client{}, "x")), context.Canceled)
	require.Equal(t, 1, p.turns.free)
}

// TestKnownClients: clients with a token, and those from which the user has logged in before, do
// not wait for others, however many these are.
func TestKnownClients(t *testing.T) {
	withBusyHasher(t, func(t *testing.T, p *Passwords, release func()) {
		stored, err := bcrypt.GenerateFromPassword([]byte("right"), bcrypt.MinCost)
		require.NoError(t, err)
		p.remember(&p.mu.logins, p.fingerprint([]byte("alice"), "known"))
		results := make(chan string, 10)
		call := func(name string, f func() error) {
			go func() { results <- fmt.Sprint(name, ": ", f()) }()
			synctest.Wait()
		}
		for i := range 4 {
			call("guess", func() error {
				return p.Verify(t.Context(), Client{Address: fmt.Sprint(i)}, "alice", nil, fmt.Sprint(i))
			})
		}
		call("stranger", func() error {
			return p.Verify(t.Context(), Client{Address: "new"}, "alice", stored, "right")
		})
		require.Equal(t, "stranger: "+ErrTooManyChecks.Error(), <-results)
		call("alice", func() error { return p.Verify(t.Context(), Client{Address: "known"}, "alice", stored, "right") })
		call("guess", func() error { return p.Verify(t.Context(), Client{Address: "known"}, "alice", stored, "wrong") })
		call("root", func() error { return errorOf(p.Hash(t.Context(), Client{User: "root"}, "new")) })
		release()
		var all []string
		for range 7 {
			all = append(all, <-results)
		}
		guess := "guess: " + ErrInvalidCredentials.Error()
		require.ElementsMatch(t, []string{"alice: <nil>", "root: <nil>", guess, guess, guess, guess, guess}, all)
	})
}

// TestTurns: the two queues take turns, and so do the clients in each.
func TestTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		turns := turns{free: 1, maxWaiting: 10}
		require.NoError(t, turns.acquire(t.Context(), otherClients, "first", 1))
		served := make(chan string, 10)
		wait := func(queue int, name string) {
			go func() {
				if turns.acquire(t.Context(), queue, name, 1) == nil {
					served <- name
				}
			}()
			synctest.Wait()
		}
		for _, name := range []string{"a", "a", "a", "b", "c"} {
			wait(otherClients, name)
		}
		for _, name := range []string{"K", "K", "L"} {
			wait(knownClients, name)
		}
		var order strings.Builder
		for range 8 {
			turns.release()
			order.WriteString(<-served)
		}
		require.Equal(t, "aKbLcKaa", order.String())
		turns.release()
		require.Equal(t, 1, turns.free)
	})
}

func errorOf[T any](_ T, err error) error { return err }

// TestSharedChecks: callers with the same password share one check. If the caller that makes it
// gives up, another one does.
func TestSharedChecks(t *testing.T) {
	withBusyHasher(t, func(t *testing.T, p *Passwords, release func()) {
		stored, err := bcrypt.GenerateFromPassword([]byte("right"), bcrypt.MinCost)
		require.NoError(t, err)
		ctx, cancel := context.WithCancel(t.Context())
		first, results := make(chan error, 1), make(chan error, 200)
		go func() { first <- p.Verify(ctx, Client{}, "u", stored, "right") }()
		synctest.Wait()
		for i := range 200 {
			go func() { results <- p.Verify(t.Context(), Client{}, "u", stored, []string{"right", "wrong"}[i%2]) }()
		}
		synctest.Wait()
		require.Equal(t, 2, p.turns.queues[otherClients].length)
		cancel()
		require.ErrorIs(t, <-first, context.Canceled)
		synctest.Wait()
		require.Equal(t, 2, p.turns.queues[otherClients].length)
		release()
		refused := 0
		for range 200 {
			if err := <-results; err != nil {
				require.ErrorIs(t, err, ErrInvalidCredentials)
				refused++
			}
		}
		require.Equal(t, 100, refused)
		require.Zero(t, p.checks.waiting)
		require.Empty(t, p.checks.running)

		p.checks.waiting = maxSharing
		p.checks.running[checkID{p.fingerprint(nil, "x"), otherClients}] = &check{}
		require.ErrorIs(t, p.Verify(t.Context(), Client{}, "other", nil, "x"), ErrTooManyChecks)
	})
}

// TestSharedCheckPanics: a server recovers the panic of one request, and the callers that share its
// check must not take it for a success.
func TestSharedCheckPanics(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPasswords(t, PasswordConfig{})
		stored := []byte("stored")
		id := checkID{p.fingerprint(stored, "guess"), otherClients}
		release, panicked := make(chan struct{}), make(chan any, 1)
		go func() {
			defer func() { panicked <- recover() }()
			_, _ = p.checks.do(t.Context(), id, 1, func() error {
				<-release
				panic("broken")
			})
		}()
		synctest.Wait()
		results := make(chan error, 10)
		for range cap(results) {
			go func() { results <- p.Verify(t.Context(), Client{}, "u", stored, "guess") }()
		}
		synctest.Wait()
		close(release)
		require.Equal(t, "broken", <-panicked)
		for range cap(results) {
			require.ErrorContains(t, <-results, "internal error")
		}
		require.Empty(t, p.checks.running)
	})
}
