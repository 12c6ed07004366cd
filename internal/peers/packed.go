package peers

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"io"
	"net/http"

	"go.etcd.io/etcd/server/v3/etcdserver/api/rafthttp"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"
)

// packedSnapshotPath takes the same requests as rafthttp's path for snapshots, but etcd does not
// serve it. etcd would store a packed snapshot and then crash at each start. Asking the member first
// is not enough, because it can go back to etcd while its snapshot is made.
const packedSnapshotPath = "/raft/snapshot/packed"

// servePackedPath passes a snapshot on to rafthttp's handler.
func servePackedPath(w http.ResponseWriter, r *http.Request, raft http.Handler) {
	r = r.Clone(r.Context())
	r.URL.Path = rafthttp.RaftSnapshotPrefix
	raft.ServeHTTP(w, r)
}

// Packing describes a snapshot in Dolmen's compressed format. The zero value stands for etcd's
// format.
type Packing struct {
	// UnpackedBytes is the size of the data, with which the receiver's time for the import grows.
	UnpackedBytes int64 `json:"unpackedBytes"`

	// RefusedByEtcd sends the snapshot in a request that etcd refuses; see packedSnapshotPath.
	RefusedByEtcd bool `json:"refusedByEtcd"`
}

// AttachTo stores the packing in the message of its snapshot. rafthttp builds the request, so only
// the message can carry the packing there. raft ignores the Context of a MsgSnap.
func (p Packing) AttachTo(m *raftpb.Message) {
	if p != (Packing{}) {
		m.Context, _ = json.Marshal(p) // numbers and booleans always encode
	}
}

// maxSnapshotMessageBytes is far more than the message of a snapshot, which lists the members.
const maxSnapshotMessageBytes = 16 << 20

// peekPacking returns the packing in the body of a snapshot's request, and a reader of the whole
// body. The body begins with the length of the message, and the message.
func peekPacking(body io.Reader) (p Packing, whole io.Reader) {
	var head bytes.Buffer
	if _, err := io.CopyN(&head, body, 8); err == nil {
		length := binary.BigEndian.Uint64(head.Bytes())
		_, _ = io.CopyN(&head, body, int64(min(length, maxSnapshotMessageBytes))) // the next read fails again

		var m raftpb.Message
		if proto.Unmarshal(head.Bytes()[8:], &m) == nil {
			_ = json.Unmarshal(m.GetContext(), &p) // a snapshot in etcd's format has no Context
		}
	}
	return p, io.MultiReader(&head, body)
}
