package etcdfile

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/state"
)

func TestDecodeV2Keys(t *testing.T) {
	for children, want := range map[string]error{
		`{"0":{"Children":{"version":{"Value":"3.5.0"}}},"1":{"Children":{}}}`: nil,
		`{"1":{"Children":{"app":{"Children":{"routes":{"Children":{}}}}}}}`:   nil,
		`{"2":{"Children":{"enabled":{},"users":{"Children":{}}}}}`:            nil,
		`{"1":{"Children":{"app":{"Children":{"k":{"Children":null}}}}}}`:      ErrV2Keys,
		`{"2":{"Children":{"users":{"Children":{"root":{}}}}}}`:                ErrV2Keys,
	} {
		keys, err := DecodeV2Keys(&raftpb.Snapshot{Data: []byte(`{"Root":{"Children":` + children + `}}`)})
		require.NoError(t, err)
		require.ErrorIs(t, keys.CheckEmpty(), want, children)
	}
}

func TestV2KeysFollowTheLog(t *testing.T) {
	for r, want := range map[state.V2Request]int{
		{Method: "QGET"}:                                        1,
		{Method: "SYNC", Time: 9}:                               1,
		{Method: "SYNC", Time: 10}:                              0,
		{Method: "PUT", Path: "/1/e", IsDirectory: true}:        1,
		{Method: "PUT", Path: "/1/e"}:                           2,
		{Method: "POST", Path: "/1"}:                            2,
		{Method: "DELETE", Path: "/1/d/k"}:                      0,
		{Method: "DELETE", Path: "/1/d/k", IsConditional: true}: 1,
		{Method: "DELETE", Path: "/1/d", IsDirectory: true}:     1,
		{Method: "DELETE", Path: "/1/d", IsRecursive: true}:     0,
		{Method: "DELETE", Path: "/1", IsRecursive: true}:       1,
	} {
		keys := V2Keys{"/1/d/k": 10}
		keys.Apply(r, false)
		require.Len(t, keys, max(want, 1), "uncommitted: %+v", r)
		keys.Apply(r, true)
		require.Len(t, keys, want, "%+v", r)
	}
}
