package server

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
)

// AddLearner adds a learner to a cluster, and returns it. It does not start the process. members
// must begin with a voter that runs, and end with the member that was added last. The learner gets
// the program and the flags of that voter, and a directory beside its own.
func AddLearner(ctx context.Context, members ...*Server) (*Server, error) {
	voter := members[0]
	dir := filepath.Dir(voter.DataDir)
	l, err := New(voter.binary, dir, append(slices.Clone(voter.args), "--initial-cluster-state=existing")...)
	if err != nil {
		return nil, err
	}
	l.name = fmt.Sprint("learner", len(members))
	l.DataDir = filepath.Join(dir, l.name)
	l.cluster = members[len(members)-1].cluster + "," + l.name + "=http://" + l.peer

	conn, err := voter.Dial()
	if err != nil {
		return nil, err
	}
	defer func() { _ = conn.Close() }()

	if l.LearnerID, err = requestLearner(ctx, pb.NewClusterClient(conn), "http://"+l.peer); err != nil {
		return nil, fmt.Errorf("add a learner: %w", err)
	}
	return l, nil
}

// NewReplica prepares a read replica, which joins a voter's cluster when the caller starts it. It
// gets the program and the flags of that voter, and a directory beside its own.
func NewReplica(voter *Server, name string) (*Server, error) {
	dir := filepath.Dir(voter.DataDir)
	r, err := New(voter.binary, dir, voter.args...)
	if err != nil {
		return nil, err
	}
	r.name, r.DataDir, r.join = name, filepath.Join(dir, name), voter.PeerAddress()
	return r, nil
}

// requestLearner returns the ID of a new learner. It waits until the voters have been connected for
// the five seconds that a change of members demands.
func requestLearner(ctx context.Context, cluster pb.ClusterClient, peerURL string) (id uint64, err error) {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	for {
		added, err := cluster.MemberAdd(ctx, &pb.MemberAddRequest{PeerURLs: []string{peerURL}, IsLearner: true})
		if !errors.Is(err, rpctypes.ErrGRPCUnhealthy) || !deadline.Sleep(ctx, 200*time.Millisecond) {
			return added.GetMember().GetID(), err
		}
	}
}
