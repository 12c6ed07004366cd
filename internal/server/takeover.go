package server

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/server/start"
)

// TakeOverCheck is the result of CheckTakeOver. Besides those of the directory, its Problems can be
// start.ErrOldPeer and a *StartError with PartCertificates.
type TakeOverCheck struct {
	datadir.EtcdDirectory

	// Peers has the other members. It is empty if the certificates cannot be loaded.
	Peers []start.PeerVersion
}

// CheckTakeOver checks whether a member with a completed configuration can take over the directory
// of an etcd member: the versions of the data and of the other members, data of the API v2, disk
// space and certificates. It changes nothing, and the etcd member may be running. The errors are
// those of datadir.InspectEtcd.
func CheckTakeOver(ctx context.Context, cfg *config.Config) (*TakeOverCheck, error) {
	lg := zap.NewNop()
	dir, err := datadir.InspectEtcd(ctx, dataDirOptions(cfg, lg))
	if err != nil {
		return nil, err
	}
	check := &TakeOverCheck{EtcdDirectory: *dir}

	l := &listeners{lg: lg, registry: prometheus.NewRegistry(), readOnly: true}
	if err := l.LoadCertificates(cfg); err != nil {
		check.Problems = append(check.Problems, asStartError(PartCertificates, err))
		return check, nil
	}

	client := peers.NewClient(lg, time.Second, l.PeerDialer)
	defer client.CloseIdleConnections()
	self := start.Identity{Member: dir.MemberID, Cluster: dir.ClusterID}
	check.Peers = start.AskVersions(ctx, client, self, dir.Members)
	if err := start.CheckPeerVersions(check.Peers); err != nil {
		check.Problems = append(check.Problems, err)
	}
	return check, nil
}

// refuseTakeOver returns the problems that CheckTakeOver finds. If the directory cannot be read, it
// leaves the error to the takeover, which holds the locks.
func refuseTakeOver(ctx context.Context, cfg *config.Config) error {
	check, _ := CheckTakeOver(ctx, cfg)
	if check == nil || len(check.Problems) == 0 {
		return nil
	}
	err := fmt.Errorf("take over the directory of an etcd member, which is left as it was: %w",
		errors.Join(check.Problems...))
	if _, hasPart := errors.AsType[*StartError](err); hasPart || errors.Is(err, start.ErrOldPeer) {
		return err
	}
	return asStartError(PartData, err)
}
