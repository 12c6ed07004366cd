package standby

import (
	"context"
	"errors"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/internal/client/feed"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
)

// This file finds out by etcd's API what a member of Dolmen tells in one position.

// probe returns the cheapest linearizable read at a revision. 0 is the current one.
func probe(revision int64) *pb.RangeRequest {
	return &pb.RangeRequest{Key: []byte("revision"), Revision: revision, CountOnly: true}
}

func (l *link) readEtcdPosition(ctx context.Context, wantsDetails bool) (*position, error) {
	// After this read, the member's other answers are up to date too.
	read, err := pb.NewKVClient(l).Range(ctx, probe(0))
	if err != nil {
		return nil, err
	}
	h := read.GetHeader()
	p := &position{Cluster: h.GetClusterId(), Term: h.GetRaftTerm(), Revision: h.GetRevision(), isEtcd: true}
	if !wantsDetails {
		return p, nil
	}

	// Unlike the list of alarms, the status adds no entry to etcd's log.
	status, err := pb.NewMaintenanceClient(l).Status(ctx, &pb.StatusRequest{})
	if err != nil {
		return nil, err
	}
	p.Index, p.Limits.QuotaBytes = status.GetRaftIndex(), status.GetDbSizeQuota()
	p.isEtcdLeader, p.etcdVersion = status.GetLeader() == h.GetMemberId(), status.GetVersion()
	for _, alarm := range status.GetErrors() {
		p.addFence(parseAlarmMember(alarm))
	}

	members, err := pb.NewClusterClient(l).MemberList(ctx, &pb.MemberListRequest{})
	for _, m := range members.GetMembers() {
		if !m.GetIsLearner() {
			p.Voters = append(p.Voters, m.GetID())
		}
	}
	slices.Sort(p.Voters)
	return p, err
}

func (l *link) readEtcdUsersVersion(ctx context.Context) (usersVersion, error) {
	auth, err := pb.NewAuthClient(l).AuthStatus(ctx, &pb.AuthStatusRequest{})
	return usersVersion{max(auth.GetAuthRevision(), 1), auth.GetEnabled()}, err
}

// errEtcdTooOld refuses a source that does not tell when its users change.
var errEtcdTooOld = errors.New("and a standby needs 3.5 or later; " + etcdfile.WayFromEtcd34)

func isBeforeEtcd35(version string) bool {
	var minor int
	_, err := fmt.Sscanf(version, "3.%d.", &minor)
	return err == nil && minor < 5
}

// completeEtcdPosition sets p.Auth and p.Compacted. compacted is the last compaction that is known.
func (l *link) completeEtcdPosition(ctx context.Context, p *position, compacted int64) error {
	ctx, cancel := context.WithTimeout(ctx, 2*requestTimeout)
	defer cancel()

	auth, err := l.readEtcdUsersVersion(ctx)
	if err != nil {
		return err
	}
	p.Auth, p.Compacted = auth, compacted

	// Only a refused watch names the revision of a compaction. An accepted one would send history.
	oldest := max(compacted, 1)
	if _, err := pb.NewKVClient(l).Range(ctx, probe(oldest)); !errors.Is(err, rpctypes.ErrGRPCCompacted) {
		return err
	}
	err = (&feed.Gatherer{Next: oldest}).Watch(ctx, l, func([]feed.Revision) error { return nil })
	if canceled, ok := errors.AsType[*feed.CanceledError](err); ok && canceled.Compacted != 0 {
		p.Compacted = canceled.Compacted
		return nil
	}
	return err
}
