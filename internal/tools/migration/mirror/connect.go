package mirror

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
)

// reconnectSoon returns cfg with short pauses between attempts to connect. By default gRPC waits up
// to two minutes before it reconnects to a member. Leases would expire meanwhile.
func reconnectSoon(cfg clientv3.Config) clientv3.Config {
	pauses := backoff.Config{BaseDelay: retryPause / 2, Multiplier: 1.5, MaxDelay: 2 * retryPause}
	option := grpc.WithConnectParams(grpc.ConnectParams{MinConnectTimeout: revisionTimeout, Backoff: pauses})
	cfg.DialOptions = append(slices.Clone(cfg.DialOptions), option)
	return cfg
}

// connect returns a client of a cluster. name describes the cluster in errors.
//
// If cfg has a user, clientv3.New logs in, which fails while the cluster does not run yet. So
// connect retries for up to startTimeout, and passes each failed attempt to report.
func connect(ctx context.Context, cfg clientv3.Config, name string, report func(Progress)) (*clientv3.Client, error) {
	giveUp := time.Now().Add(startTimeout)
	for {
		client, err := clientv3.New(cfg)
		if err == nil {
			return client, nil
		}
		// Only a timeout or a temporary error is worth a retry.
		if !errors.Is(err, context.DeadlineExceeded) && !rpcerr.IsTemporary(err) {
			return nil, fmt.Errorf("%s: %w", name, err)
		}

		err = fmt.Errorf("%s at %v does not answer the login: %w", name, cfg.Endpoints, err)
		report(Progress{Step: stepStarting, Err: err})
		deadline.Sleep(ctx, retryPause)
		if ctx.Err() != nil || time.Now().After(giveUp) {
			return nil, err
		}
	}
}

// nameRefusingCluster adds to an error about the user which of the clusters refuses its user now.
func (m *mirror) nameRefusingCluster(ctx context.Context, err error) error {
	refuses := func(client *clientv3.Client) bool {
		_, err := revisionOf(ctx, client)
		return rpcerr.NeedsOtherUser(err)
	}
	switch {
	case !rpcerr.NeedsOtherUser(err):
	case refuses(m.from):
		return fmt.Errorf("the old cluster: %w", err)
	case refuses(m.to):
		return fmt.Errorf("the new cluster: %w", err)
	}
	return err
}
