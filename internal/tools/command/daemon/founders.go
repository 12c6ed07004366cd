package daemon

import (
	"context"
	"errors"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/server/listeners"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// peerTimeout is how long ListMembers waits for a machine, which may be switched off.
const peerTimeout = 3 * time.Second

// ListMembers asks other machines as the member with the settings cfg would. It is the
// offline.MemberLister.
func ListMembers(
	ctx context.Context, cfg *config.Config, cluster uint64, peerURLs []string,
) (_ []membership.Member, failed error) {
	dialer, err := listeners.NewReadOnlyDialer(cfg)
	if err != nil {
		return nil, err
	}
	client := peers.NewClient(zap.NewNop(), peerTimeout, dialer)
	defer client.CloseIdleConnections()

	for _, url := range peerURLs {
		list, err := client.Members(ctx, url)
		if err == nil && list.ID == cluster && list.LogApplied {
			return list.Members, nil
		}
		failed = errors.Join(failed, err)
	}
	return nil, failed
}
