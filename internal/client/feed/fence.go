package feed

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

// SetFence raises or clears a NOSPACE alarm, with which a cluster refuses puts and new leases. It
// still accepts deletions and renewals, and ends leases. site.IsFence must be true for id.
func SetFence(ctx context.Context, conn grpc.ClientConnInterface, id uint64, action pb.AlarmRequest_AlarmAction) error {
	_, err := pb.NewMaintenanceClient(conn).Alarm(ctx, &pb.AlarmRequest{
		Action:   action,
		MemberID: id,
		Alarm:    pb.AlarmType_NOSPACE,
	})
	return err
}
