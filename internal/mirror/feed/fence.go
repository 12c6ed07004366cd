package feed

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

// FenceID is the member ID under which the fence's alarm is raised. No member has this ID, so
// lifting the fence clears no member's own alarm.
const FenceID = 0x6d6972726f72

// SetFence raises or clears a NOSPACE alarm, with which a cluster refuses puts and new leases. It
// still accepts deletions and renewals, and ends leases.
func SetFence(ctx context.Context, conn grpc.ClientConnInterface, action pb.AlarmRequest_AlarmAction) error {
	_, err := pb.NewMaintenanceClient(conn).Alarm(ctx, &pb.AlarmRequest{
		Action:   action,
		MemberID: FenceID,
		Alarm:    pb.AlarmType_NOSPACE,
	})
	return err
}
