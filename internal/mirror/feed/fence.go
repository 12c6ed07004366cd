package feed

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/internal/state/site"
)

// SetFence raises or clears a NOSPACE alarm, with which a cluster refuses puts and new leases. It
// still accepts deletions and renewals, and ends leases.
func SetFence(ctx context.Context, conn grpc.ClientConnInterface, action pb.AlarmRequest_AlarmAction) error {
	_, err := pb.NewMaintenanceClient(conn).Alarm(ctx, &pb.AlarmRequest{
		Action:   action,
		MemberID: site.FenceID,
		Alarm:    pb.AlarmType_NOSPACE,
	})
	return err
}
