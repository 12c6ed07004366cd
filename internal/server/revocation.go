package server

import (
	"context"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/certs"
)

// revocationInterval is how often open watch streams are compared with the users and roles.
const revocationInterval = time.Second

// checkCertificates closes the connections of clients and members whose certificates are no longer
// accepted, and tries new ones with the members after a change, until ctx ends.
func (m *Member) checkCertificates(ctx context.Context) error {
	defer m.serving.handshakes.Wait()
	deadline.Every(ctx, certs.CheckInterval, func(time.Time) {
		m.frontend.PeerTLS.CloseDistrusted()
		m.frontend.ClientTLS.CloseDistrusted()
		m.serving.handshakes.Check(ctx, m.network.roster.Contacts, m.serving.forwarder.TLSEpochOf)
	})
	return nil
}

// endRevokedWatches ends the watch streams of users that have lost access, until ctx ends.
func (f *frontend) endRevokedWatches(ctx context.Context) error {
	deadline.Every(ctx, revocationInterval, func(time.Time) {
		for user, streams := range f.services.EndRevokedWatches() {
			f.localCopy.lg.Info("ended the watch streams of a user that has lost access",
				zap.String("user", user), zap.Int("streams", streams))
		}
	})
	return nil
}
