package diagnosis

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

func TestRefusedConfigFileHasReason(t *testing.T) {
	found := hardenedCluster(nil, func(a *Answer, _ *pb.Member) {
		a.Page.ConfigInvalid, a.Page.ConfigError = true, "the key prefix-limit is ignored"
	}).Diagnose()
	require.Len(t, found, 1)
	require.Equal(t, "the key prefix-limit is ignored", found[0].reason)
}
