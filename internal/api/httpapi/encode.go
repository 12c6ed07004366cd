package httpapi

import (
	"encoding/base64"
	"slices"
	"strconv"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
)

// keyValueMarshaler writes the responses with key-values itself, as protojson would. protojson
// takes half of the time of a large response, and the gateway would encode a stream twice.
type keyValueMarshaler struct{ runtime.Marshaler }

// Marshal implements runtime.Marshaler.
func (m keyValueMarshaler) Marshal(v any) ([]byte, error) {
	// The gateway wraps each message of a stream.
	message := v
	wrapper, isStream := v.(map[string]any)
	var out jsonText
	if isStream {
		message = wrapper["result"]
		out.begin(`{"result":`)
	}

	if !out.addResponse(message) {
		return m.Marshaler.Marshal(v)
	}
	if isStream {
		out.end('}')
	}
	return out[:len(out)-1], nil
}

// jsonText is JSON in which a comma follows each value, until its object or list ends. The methods
// take the text before a value, such as `"name":`, and leave out a field with its default value.
type jsonText []byte

// addResponse adds a message, and reports whether it is of a kind that jsonText can write.
func (t *jsonText) addResponse(message any) bool {
	switch m := message.(type) {
	case *pb.RangeResponse:
		t.addRange("", m)
	case *pb.RangeStreamResponse:
		t.begin("{")
		t.addRange(`"range_response":`, m.RangeResponse)
		t.end('}')
	case *pb.PutResponse:
		t.addPut("", m)
	case *pb.DeleteRangeResponse:
		t.addDelete("", m)
	case *pb.TxnResponse:
		t.addTxn("", m)
	case *pb.WatchResponse:
		if m.CancelReason != "" { // only protojson escapes text
			return false
		}
		t.addWatch(m)
	default:
		return false
	}
	return true
}

func (t *jsonText) begin(text string) { *t = append(*t, text...) }

// end ends an object or a list.
func (t *jsonText) end(bracket byte) {
	if last := len(*t) - 1; (*t)[last] == ',' {
		*t = (*t)[:last]
	}
	*t = append(*t, bracket, ',')
}

// beginMessage begins a response and adds its header. It returns false if the response is nil.
func (t *jsonText) beginMessage(name string, m interface {
	proto.Message
	GetHeader() *pb.ResponseHeader
},
) bool {
	if !m.ProtoReflect().IsValid() {
		return false
	}
	t.begin(name)
	t.begin("{")
	if h := m.GetHeader(); h != nil {
		t.begin(`"header":{`)
		t.addUint(`"cluster_id":`, h.ClusterId)
		t.addUint(`"member_id":`, h.MemberId)
		t.addInt(`"revision":`, h.Revision)
		t.addUint(`"raft_term":`, h.RaftTerm)
		t.end('}')
	}
	return true
}

func (t *jsonText) addRange(name string, m *pb.RangeResponse) {
	if t.beginMessage(name, m) {
		t.addKeyValues(`"kvs":[`, m.Kvs)
		t.addBool(`"more":`, m.More)
		t.addInt(`"count":`, m.Count)
		t.end('}')
	}
}

func (t *jsonText) addPut(name string, m *pb.PutResponse) {
	if t.beginMessage(name, m) {
		t.addKeyValue(`"prev_kv":{`, m.PrevKv)
		t.end('}')
	}
}

func (t *jsonText) addDelete(name string, m *pb.DeleteRangeResponse) {
	if t.beginMessage(name, m) {
		t.addInt(`"deleted":`, m.Deleted)
		t.addKeyValues(`"prev_kvs":[`, m.PrevKvs)
		t.end('}')
	}
}

func (t *jsonText) addTxn(name string, m *pb.TxnResponse) {
	if !t.beginMessage(name, m) {
		return
	}
	t.addBool(`"succeeded":`, m.Succeeded)
	if len(m.Responses) > 0 {
		t.begin(`"responses":[`)
		for _, op := range m.Responses {
			t.begin("{")
			t.addRange(`"response_range":`, op.GetResponseRange())
			t.addPut(`"response_put":`, op.GetResponsePut())
			t.addDelete(`"response_delete_range":`, op.GetResponseDeleteRange())
			t.addTxn(`"response_txn":`, op.GetResponseTxn())
			t.end('}')
		}
		t.end(']')
	}
	t.end('}')
}

func (t *jsonText) addWatch(m *pb.WatchResponse) {
	size := 0
	for _, e := range m.Events {
		size += estimateJSON(e.Kv) + estimateJSON(e.PrevKv)
	}
	*t = slices.Grow(*t, size)

	t.beginMessage("", m)
	t.addInt(`"watch_id":`, m.WatchId)
	t.addBool(`"created":`, m.Created)
	t.addBool(`"canceled":`, m.Canceled)
	t.addInt(`"compact_revision":`, m.CompactRevision)
	t.addBool(`"fragment":`, m.Fragment)
	if len(m.Events) > 0 {
		t.begin(`"events":[`)
		for _, e := range m.Events {
			t.begin("{")
			if e.Type == mvccpb.Event_DELETE {
				t.begin(`"type":"DELETE",`)
			}
			t.addKeyValue(`"kv":{`, e.Kv)
			t.addKeyValue(`"prev_kv":{`, e.PrevKv)
			t.end('}')
		}
		t.end(']')
	}
	t.end('}')
}

// estimateJSON returns a little more than the usual size of a key-value in JSON.
func estimateJSON(kv *mvccpb.KeyValue) int {
	const namesAndNumbers = 140
	return namesAndNumbers + base64.StdEncoding.EncodedLen(len(kv.GetKey())+len(kv.GetValue()))
}

func (t *jsonText) addKeyValues(opening string, kvs []*mvccpb.KeyValue) {
	if len(kvs) == 0 {
		return
	}
	size := 0
	for _, kv := range kvs {
		size += estimateJSON(kv)
	}
	*t = slices.Grow(*t, size)

	t.begin(opening)
	for _, kv := range kvs {
		t.addKeyValue("{", kv)
	}
	t.end(']')
}

func (t *jsonText) addKeyValue(opening string, kv *mvccpb.KeyValue) {
	if kv == nil {
		return
	}
	t.begin(opening)
	t.addBytes(`"key":`, kv.Key)
	t.addInt(`"create_revision":`, kv.CreateRevision)
	t.addInt(`"mod_revision":`, kv.ModRevision)
	t.addInt(`"version":`, kv.Version)
	t.addBytes(`"value":`, kv.Value)
	t.addInt(`"lease":`, kv.Lease)
	t.end('}')
}

// beginString returns the text with a name and the opening quote of its value.
func (t *jsonText) beginString(name string) []byte { return append(append(*t, name...), '"') }

// addInt adds a number of 64 bits, which is a string in protobuf's JSON.
func (t *jsonText) addInt(name string, v int64) {
	if v != 0 {
		*t = append(strconv.AppendInt(t.beginString(name), v, 10), '"', ',')
	}
}

func (t *jsonText) addUint(name string, v uint64) {
	if v != 0 {
		*t = append(strconv.AppendUint(t.beginString(name), v, 10), '"', ',')
	}
}

func (t *jsonText) addBytes(name string, v []byte) {
	if len(v) > 0 {
		*t = append(base64.StdEncoding.AppendEncode(t.beginString(name), v), '"', ',')
	}
}

func (t *jsonText) addBool(name string, v bool) {
	if v {
		*t = append(append(*t, name...), "true,"...)
	}
}
