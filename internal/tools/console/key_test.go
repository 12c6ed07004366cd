package console

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// endlessHistory is a cluster that finds one deletion after the other, with a pause before each.
type endlessHistory struct {
	Cluster
	clientv3.KV
	pause time.Duration
}

func (h endlessHistory) API() *clientv3.Client { return &clientv3.Client{KV: h} }

func (endlessHistory) Get(context.Context, string, ...clientv3.OpOption) (*clientv3.GetResponse, error) {
	return &clientv3.GetResponse{Header: &pb.ResponseHeader{Revision: 1 << 40}}, nil
}

func (h endlessHistory) ListDeletions(_ context.Context, _ string, _ int64, fn func(int64) error) (int64, error) {
	for revision := int64(1); ; revision++ {
		time.Sleep(h.pause)
		if err := fn(revision); err != nil {
			return 0, err
		}
	}
}

// TestDeletionsAreBounded: the search in the history ends after a time and after a number of
// events, and keeps only enough of them for a page.
func TestDeletionsAreBounded(t *testing.T) {
	for pause, last := range map[time.Duration]int64{0: maxDeletions, 70 * time.Millisecond: 86} {
		synctest.Test(t, func(t *testing.T) {
			var body versionsPage
			found, err := newReader(endlessHistory{pause: pause}, nil, english).findDeletions(t.Context(),
				&body, "a", 0)
			require.NoError(t, err)
			require.True(t, body.IsIncomplete)
			require.Len(t, found, pageVersions+1)
			require.Equal(t, last, found[pageVersions])
		})
	}
}
