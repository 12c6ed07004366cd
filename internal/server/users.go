package server

import (
	"context"
	"crypto/rand"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/slots"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/state/auth"
)

// users holds the authentication data that is not replicated: the issued tokens, and the passwords
// that this member has verified.
type users struct {
	lg        *zap.Logger
	tokens    auth.Tokens
	passwords *auth.Passwords
	interval  time.Duration // between two calls of tokens.Maintain
	enabled   bool          // whether authentication is enabled, as last logged; only the applier uses it
}

// newUsers sets up how this member issues tokens and verifies passwords, as cfg.Auth configures it.
// It reads the key files that --auth-token names. An unknown option of that flag or an invalid
// --bcrypt-cost causes only a warning.
func newUsers(cfg *config.Config, lg *zap.Logger) (*users, error) {
	opts, err := auth.ParseTokenOptions(cfg.Auth.Token)
	if err != nil {
		return nil, err
	}
	for _, name := range opts.Unknown {
		lg.Warn("ignoring an unknown option of --auth-token", zap.String("option", name))
	}
	if opts.IsSimple() {
		lg.Warn("simple token is not cryptographically signed")
	}

	u := &users{lg: lg, interval: cfg.Auth.TokenCleanupInterval}
	u.tokens, err = auth.NewTokens(auth.TokenConfig{
		Options:   opts,
		SimpleTTL: time.Duration(cfg.Auth.TokenTTL) * time.Second,
		Random:    rand.Reader,
		ReadFile:  currentWorkDir().readFile,
	}, time.Now())
	if err != nil {
		return nil, err
	}

	u.passwords, err = auth.NewPasswords(auth.PasswordConfig{
		Cost:          int(cfg.Auth.BcryptCost),
		MaxConcurrent: slots.Processors() / 2, // wrong passwords must leave processors for requests
		Random:        rand.Reader,
	})
	if err != nil {
		return nil, err
	}
	if used := u.passwords.Cost(); used != int(cfg.Auth.BcryptCost) {
		lg.Warn("use default bcrypt cost instead of the invalid given cost",
			zap.Int("default-cost", used), zap.Uint("given-cost", cfg.Auth.BcryptCost))
	}
	return u, nil
}

// dropReplayedLogins removes the logins that the raft log already had when this member started.
// replayEnd is the index of the last entry of that log. The member applies these logins again, but
// they must not make their tokens valid again: the tokens may have expired long ago, which the log
// does not record.
func dropReplayedLogins(changes []auth.Change, replayEnd uint64) []auth.Change {
	return slices.DeleteFunc(changes, func(c auth.Change) bool {
		return c.Kind == auth.Authenticated && c.Login.Index <= replayEnd
	})
}

// applyChanges updates the tokens and the verified passwords with the changes that a turn has made
// to users and roles. It also logs when authentication is enabled or disabled. table has the users
// and roles after the turn. The applier calls applyChanges before it answers the turn's requests,
// so that a removed user, for example, cannot use a token any more.
func (u *users) applyChanges(changes []auth.Change, table *auth.View, now time.Time) {
	if len(changes) > 0 {
		u.tokens.ApplyChanges(changes, now)
		u.passwords.ApplyChanges(changes)
	}

	if enabled := table.Enabled(); enabled != u.enabled {
		u.enabled = enabled
		text := "disabled authentication"
		if enabled {
			text = "enabled authentication"
		}
		u.lg.Info(text, zap.Uint64("auth-revision", table.Revision()))
	}
}

// maintainTokens removes expired tokens and reloads changed key files at intervals, until ctx ends.
func (u *users) maintainTokens(ctx context.Context) error {
	deadline.Every(ctx, u.interval, func(now time.Time) {
		reloaded, err := u.tokens.Maintain(now)
		if err != nil {
			u.lg.Warn("cannot use the changed key files of --auth-token", zap.Error(err))
		}
		if reloaded {
			u.lg.Info("reloaded the key files of --auth-token; tokens signed with the previous keys are invalid")
		}
	})
	return nil
}
