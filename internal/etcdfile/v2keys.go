package etcdfile

import (
	"errors"
	"fmt"
	"maps"
	"math"
	"net/http"
	"path"
	"slices"
	"strings"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/state"
)

// ErrV2Keys says that clients have stored keys, users or roles with etcd's API v2.
var ErrV2Keys = errors.New("clients have stored data with etcd's API v2, which Dolmen does not have; " +
	"delete this data with etcd 3.5 and start that once with --snapshot-count=1, or leave it out with `dolmen snapshot restore`")

// V2Keys has the keys of clients in etcd's v2 store, which a conversion would lose. It maps each
// path to the time of its expiry, in Unix nanoseconds. Keys are below /1, and users and roles below
// /2. Directories hold no data, and are left out.
type V2Keys map[string]int64

// DecodeV2Keys returns the keys in a raft snapshot of etcd 3.5. A nil snapshot has none.
func DecodeV2Keys(snapshot *raftpb.Snapshot) (V2Keys, error) {
	s, err := decodeV2Store(snapshot)
	if err != nil {
		return nil, err
	}
	keys := V2Keys{}
	keys.addTree("/", s.Root)
	return keys, nil
}

func (k V2Keys) addTree(name string, node *storeNode) {
	if node.Children == nil {
		var expiry int64
		if at, err := time.Parse(time.RFC3339Nano, node.ExpireTime); err == nil && !at.IsZero() {
			expiry = at.UnixNano()
		}
		k.add(name, expiry)
	}
	for childName, child := range node.Children {
		k.addTree(path.Join(name, childName), child)
	}
}

// add adds a key, unless it is etcd's own. An expiry of 0 means never. add does not shorten the
// life of a key, because the write may have failed.
func (k V2Keys) add(name string, expiry int64) {
	if strings.Count(name, "/") < 2 || strings.HasPrefix(name, "/0/") || name == "/2/enabled" {
		return
	}
	if expiry == 0 {
		expiry = math.MaxInt64
	}
	k[name] = max(k[name], expiry)
}

// Apply applies a request from the raft log. In doubt a key counts as stored: each write succeeds,
// but a removal only if it is committed and has no condition.
func (k V2Keys) Apply(r state.V2Request, isCommitted bool) {
	name := path.Join("/", r.Path)
	switch {
	case r.Method == http.MethodPut && (!r.IsDirectory || r.IsConditional):
		k.add(name, r.Expiry)
	case r.Method == http.MethodPost && !r.IsDirectory:
		k.add(name+"/*", r.Expiry) // etcd has chosen the name
	case !isCommitted:
	case r.Method == state.V2Sync:
		maps.DeleteFunc(k, func(_ string, expiry int64) bool { return expiry <= r.Time })
	case r.Method == http.MethodDelete && !r.IsConditional && name != "/1": // /1 is read-only
		delete(k, name)
		if r.IsRecursive {
			maps.DeleteFunc(k, func(key string, _ int64) bool { return strings.HasPrefix(key, name+"/") })
		}
	}
}

// CheckEmpty returns ErrV2Keys if there is a key.
func (k V2Keys) CheckEmpty() error {
	if len(k) == 0 {
		return nil
	}
	first := slices.Min(slices.Collect(maps.Keys(k)))
	return fmt.Errorf("%w (found: %d, such as %.100q)", ErrV2Keys, len(k), strings.TrimPrefix(first, "/1"))
}
