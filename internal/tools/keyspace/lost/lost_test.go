package lost

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/site"
	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
)

func TestList(t *testing.T) {
	ctx, all := t.Context(), revert.WithPrefix("")
	a := &remote.Access{Endpoints: embedtest.Start(t).Endpoints(), DialTimeout: time.Minute, Timeout: time.Minute}
	client, err := a.Connect()
	require.NoError(t, err)
	defer client.Close()

	const fork = 6
	put, del := clientv3.OpPut, clientv3.OpDelete
	for _, op := range []clientv3.Op{
		put("kept", "1"), put("same", "1"), put("other", "1"), put("early", "1"), put("late", "1"),
		put("other", "2"), del("early"), put("new", "2"), del("late"), put("same", "1"),
	} {
		_, err := client.Do(ctx, op)
		require.NoError(t, err)
	}

	m, err := Connect(ctx, a, all)
	require.NoError(t, err)
	defer m.Close()
	for _, c := range []struct {
		compacted int64
		want      []string
	}{
		{0, []string{"deleted early 1>", "deleted late 1>", "created new >2", "changed other 1>2"}},
		{9, []string{"deleted late 1>", "created new >2", "changed other >2", "changed same >1"}},
		{11, []string{"created new >2", "changed other >2", "changed same >1"}},
	} {
		_, err := client.Compact(ctx, max(c.compacted, fork))
		require.NoError(t, err)
		span, err := m.FindSpan(ctx, fork)
		require.NoError(t, err)
		require.Equal(t, Span{Fork: fork, Last: 11, Compacted: c.compacted}, span)

		var got []string
		require.NoError(t, m.List(ctx, span, func(w Write) error {
			got = append(got, fmt.Sprintf("%s %s %s>%s", w.Kind, w.Key(), w.Before.GetValue(), w.After.GetValue()))
			return nil
		}))
		require.Equal(t, c.want, got)
	}

	require.ErrorContains(t, m.List(ctx, Span{Fork: fork, Last: 11}, nil), "run the command again")
	_, err = m.FindSpan(ctx, 12)
	require.ErrorContains(t, err, "only at revision 11")

	a.Endpoints = append(a.Endpoints, embedtest.Start(t, "--initial-cluster-token=other").Endpoints()...)
	_, err = Connect(ctx, a, all)
	require.ErrorContains(t, err, "two clusters")
}

func TestFork(t *testing.T) {
	for want, m := range map[string]Member{
		"only a site of Dolmen": {pageErr: errors.New("not found")},
		"with --after=7":        {site: protocol.SitePage{Role: site.Primary, Fork: 7}},
		"follows its source":    {site: protocol.SitePage{Role: site.Standby, Standby: &protocol.StandbyState{}}},
		"does not know":         {site: protocol.SitePage{Role: site.Fenced}},
	} {
		_, err := m.Fork()
		require.ErrorContains(t, err, want)
	}
}
