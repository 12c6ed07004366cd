package server

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// AddLearner adds a learner to a cluster of one member, and returns it with its ID. It does not
// start the process. The learner's directory is beside that of the member.
func (s *Server) AddLearner(ctx context.Context) (*Server, uint64, error) {
	dir := filepath.Dir(s.DataDir)
	l, err := New(s.binary, dir, append(slices.Clone(s.args), "--initial-cluster-state=existing")...)
	if err != nil {
		return nil, 0, err
	}
	l.name, l.DataDir = "learner", filepath.Join(dir, "learner")
	l.cluster = s.cluster + "," + l.name + "=http://" + l.peer

	conn, err := s.Dial()
	if err != nil {
		return nil, 0, err
	}
	defer func() { _ = conn.Close() }()

	request := &pb.MemberAddRequest{PeerURLs: []string{"http://" + l.peer}, IsLearner: true}
	added, err := pb.NewClusterClient(conn).MemberAdd(ctx, request)
	if err != nil {
		return nil, 0, fmt.Errorf("add a learner: %w", err)
	}
	return l, added.GetMember().GetID(), nil
}
