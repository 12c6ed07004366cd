package server

import (
	"context"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/member"
)

// revocationInterval is how often open watch streams are compared with the users and roles.
const revocationInterval = time.Second

// closeDistrusted closes the connections of clients and members whose certificates are no longer
// accepted, until ctx ends.
func (f *frontend) closeDistrusted(ctx context.Context) error {
	member.Every(ctx, certs.CheckInterval, func(time.Time) {
		f.PeerTLS.CloseDistrusted()
		f.ClientTLS.CloseDistrusted()
	})
	return nil
}

// endRevokedWatches ends the watch streams of users that have lost access, until ctx ends.
func (f *frontend) endRevokedWatches(ctx context.Context) error {
	member.Every(ctx, revocationInterval, func(time.Time) {
		for user, streams := range f.services.EndRevokedWatches() {
			f.lg.Info("ended the watch streams of a user that was deleted or has lost a permission",
				zap.String("user", user), zap.Int("streams", streams))
		}
	})
	return nil
}
