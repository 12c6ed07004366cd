package server

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/diagnosis"
)

// settleWrites frees the room of limited writes whose outcome is unknown, until ctx ends. Its
// barrier is an empty transaction, which members of etcd apply too.
func (m *Member) settleWrites(ctx context.Context) error {
	return m.serving.prefixes.RunSettler(ctx, func(ctx context.Context) error {
		_, err := m.requests.proposer.Propose(ctx, &pb.InternalRaftRequest{Txn: &pb.TxnRequest{}})
		return err // a rejected entry has passed through the log too
	})
}

// prefixPage returns the usage of all key prefixes.
func (m *Member) prefixPage() *diagnosis.PrefixPage {
	page := m.serving.prefixes.Page()
	page.Member = m.cfg.Name
	return page
}
