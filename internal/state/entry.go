package state

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/membershippb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// Field numbers of InternalRaftRequest, which a log entry contains, and of its header, from etcd's
// raft_internal.proto.
const (
	fieldPut    = 4
	fieldDelete = 5
	fieldTxn    = 6
	fieldGrant  = 8
	fieldRevoke = 9
	fieldHeader = 100

	fieldID           = 1
	fieldUsername     = 2
	fieldAuthRevision = 3
)

// BodyHeadroom and BodyTailroom are the free bytes that a request.Body needs before and after it,
// so that EncodeEntry can build the entry in place. The headroom takes the body's tag and length.
// The tailroom takes the request's header, if the user's name is short.
const (
	BodyHeadroom = 1 + 4
	BodyTailroom = 64
)

// ensureRoom returns an empty slice for an entry that contains a body. The body is already in the
// slice's memory, at the offset before, and is followed by room for after bytes. ensureRoom copies
// the body only if its buffer has too little room around it.
func ensureRoom(b request.Body, before, after int) []byte {
	if b.From >= before && cap(b.Buffer)-b.To >= after {
		return b.Buffer[b.From-before : b.From-before : b.To+after]
	}
	n := b.To - b.From
	out := make([]byte, before+n+after)
	copy(out[before:], b.Buffer[b.From:b.To])
	return out[:0]
}

// EncodeEntry returns the protobuf encoding of r, for the log. body is optional: it has r's put,
// delete, transaction or lease grant as the client has encoded it. EncodeEntry then reuses these
// bytes, and only adds their tag and length and r's header. The result may share body's buffer.
func EncodeEntry(r *pb.InternalRaftRequest, body request.Body) ([]byte, error) {
	if body.Buffer == nil {
		return proto.Marshal(r)
	}
	if !utf8.ValidString(r.Header.GetUsername()) {
		return nil, errors.New("the name of the user is not valid UTF-8") // protobuf could not decode the entry
	}

	var field protowire.Number
	switch {
	case r.Put != nil:
		field = fieldPut
	case r.DeleteRange != nil:
		field = fieldDelete
	case r.LeaseGrant != nil:
		field = fieldGrant
	default:
		field = fieldTxn
	}

	var headerBuffer [BodyTailroom]byte
	header := appendHeader(headerBuffer[:0], r.Header)

	// The entry is: tag, length, body, tag, length, header. The body's tag takes one byte. The
	// header's tag takes two bytes, because its field number is above 15.
	bodySize := body.To - body.From
	before := 1 + protowire.SizeVarint(uint64(bodySize))
	after := 2 + protowire.SizeBytes(len(header))
	b := ensureRoom(body, before, after)

	b = protowire.AppendVarint(protowire.AppendTag(b, field, protowire.BytesType), uint64(bodySize))
	b = b[:len(b)+bodySize] // the body, which ensureRoom has left at this place
	return protowire.AppendBytes(protowire.AppendTag(b, fieldHeader, protowire.BytesType), header), nil
}

// appendHeader appends the fields of a header, as protobuf does.
func appendHeader(b []byte, h *pb.RequestHeader) []byte {
	b = appendVarintField(b, fieldID, h.GetID())
	if name := h.GetUsername(); name != "" {
		b = protowire.AppendString(protowire.AppendTag(b, fieldUsername, protowire.BytesType), name)
	}
	return appendVarintField(b, fieldAuthRevision, h.GetAuthRevision())
}

// appendVarintField appends a field, unless it is 0.
func appendVarintField(b []byte, field protowire.Number, v uint64) []byte {
	if v == 0 {
		return b
	}
	return protowire.AppendVarint(protowire.AppendTag(b, field, protowire.VarintType), v)
}

// EntryID returns the ID in the header of an encoded request, 0 if there is none or the encoding is
// invalid. It skips all other fields without decoding them. That saves time, because a member calls
// it for each entry to find its own requests.
func EntryID(b []byte) uint64 {
	for len(b) > 0 {
		num, typ, tagSize := protowire.ConsumeTag(b)
		if tagSize < 0 {
			return 0
		}
		b = b[tagSize:]

		if num == fieldHeader && typ == protowire.BytesType {
			header, size := protowire.ConsumeBytes(b)
			if size < 0 {
				return 0
			}
			return decodeHeaderID(header)
		}

		size := protowire.ConsumeFieldValue(num, typ, b)
		if size < 0 {
			return 0
		}
		b = b[size:]
	}
	return 0
}

// decodeHeaderID returns the ID in an encoded RequestHeader, 0 if there is none.
func decodeHeaderID(header []byte) uint64 {
	// Fields are encoded in order, so the ID is the first field of the header.
	num, typ, n := protowire.ConsumeTag(header)
	if n < 0 || num != fieldID || typ != protowire.VarintType {
		return 0
	}
	id, n := protowire.ConsumeVarint(header[n:])
	if n < 0 {
		return 0
	}
	return id
}

// EntryLease returns the ID of the lease that an encoded request grants or revokes, and whether the
// request is a revocation. ok is false for all other requests. EntryLease skips those without
// decoding them, because a leader calls it for each entry.
//
// ok is also false if decoding fails, with one exception: a grant or revocation with an invalid
// length counts as one of lease 0.
func EntryLease(b []byte) (id int64, revokes, ok bool) {
	for len(b) > 0 {
		num, typ, tagSize := protowire.ConsumeTag(b)
		if tagSize < 0 {
			break
		}
		b = b[tagSize:]

		if typ == protowire.BytesType && (num == fieldGrant || num == fieldRevoke) {
			// If the length is invalid, body is empty, which decodes as lease 0.
			body, _ := protowire.ConsumeBytes(b)
			return decodeLeaseID(body, num == fieldRevoke)
		}

		size := protowire.ConsumeFieldValue(num, typ, b)
		if size < 0 {
			break
		}
		b = b[size:]
	}
	return 0, false, false
}

// decodeLeaseID returns the lease ID in body, which encodes a LeaseRevokeRequest if isRevocation is
// set, and otherwise a LeaseGrantRequest. revokes repeats isRevocation. ok is false if body is
// invalid.
func decodeLeaseID(body []byte, isRevocation bool) (id int64, revokes, ok bool) {
	if isRevocation {
		r := &pb.LeaseRevokeRequest{}
		err := proto.Unmarshal(body, r)
		return r.GetID(), true, err == nil
	}

	// Try the fast decoder first. It needs a target at each field number, also for the unused TTL.
	var ttl int64
	if decodeInto(body, []any{1: &ttl, 2: &id}) {
		return id, false, true
	}
	r := &pb.LeaseGrantRequest{} // the grant is not in canonical form
	err := proto.Unmarshal(body, r)
	return r.GetID(), false, err == nil
}

// DecodeFrequent decodes an entry if its request is a put, a delete, a transaction or a lease grant
// in canonical form. Otherwise it returns nil, and protobuf must decode the entry. The request
// shares the memory of data. A caller that passes it to Apply as Entry.Request saves the applier
// time.
func DecodeFrequent(data []byte) *pb.InternalRaftRequest {
	if len(data) == 0 {
		return nil
	}
	if req, known := decodeEntry(data); known {
		return req
	}
	return nil
}

// decodeEntry decodes an entry in canonical form that has a body and a header. The body must be a
// put, a delete, a transaction or a lease grant. req shares the memory of b. If ok is false, req
// must not be used, and protobuf must decode the entry.
func decodeEntry(b []byte) (req *pb.InternalRaftRequest, ok bool) {
	// Canonical form omits empty fields, except for a body: its field number tells its kind.
	const mayBeEmpty = 1<<fieldPut | 1<<fieldDelete | 1<<fieldTxn | 1<<fieldGrant

	// The body is the first field. The header follows it, and remains in f.rest.
	f := fieldReader{rest: b}
	body, isCanonical := f.next(noFields, mayBeEmpty)
	if !isCanonical || !body.isBytes {
		return nil, false
	}

	r := &struct { // one allocation for the request, its header and a put
		pb.InternalRaftRequest
		header pb.RequestHeader
		put    pb.PutRequest // the most frequent body
	}{}
	switch body.number {
	case fieldPut:
		r.Put = &r.put
		ok = DecodePut(body.data, r.Put)
	case fieldDelete:
		r.DeleteRange = &pb.DeleteRangeRequest{}
		ok = DecodeDelete(body.data, r.DeleteRange)
	case fieldTxn:
		txn := &DecodedTxn{}
		r.Txn = &txn.Request
		ok = DecodeTxn(body.data, txn)
	case fieldGrant:
		r.LeaseGrant = &pb.LeaseGrantRequest{}
		ok = DecodeGrant(body.data, r.LeaseGrant)
	default: // any other body: ok stays false
	}

	r.Header = &r.header
	return &r.InternalRaftRequest, ok && decodeHeader(f.rest, &r.header)
}

// decodeHeader decodes the header of a request, which is the last field of an entry in canonical
// form. It returns false if b has anything else.
func decodeHeader(b []byte, h *pb.RequestHeader) bool {
	num, typ, n := protowire.ConsumeTag(b)
	if n < 0 || num != fieldHeader || typ != protowire.BytesType {
		return false
	}
	header, m := protowire.ConsumeBytes(b[n:])
	if m < 0 || n+m != len(b) {
		return false
	}
	return decodeInto(header, []any{fieldID: &h.ID, fieldUsername: &h.Username, fieldAuthRevision: &h.AuthRevision})
}

// Up to etcd 3.5, members published their attributes and the cluster's version as writes to etcd's
// v2 store. Such entries stay in the log after an upgrade, so a leader may send them to a member
// that joins. etcd 3.6 translates them as well. etcd 3.7.5 drops them.
const (
	v2VersionPath      = "/0/version"
	v2MembersPath      = "/0/members/"
	v2AttributesSuffix = "/attributes"
)

var (
	// ErrV2Client is returned for a request that a client has made with etcd's API v2.
	ErrV2Client = errors.New("a client's request of etcd's API v2")

	// errNotV2Request says that an entry is not a request of the v2 store.
	errNotV2Request = errors.New("not a request of etcd's v2 store")
)

// DecodeV2Request translates a write to the v2 store that etcd 3.5 left in a log: the cluster's
// version, or the name and client URLs of a member. It returns ErrV2Client for other requests of
// the v2 store. It returns errNotV2Request for entries of other kinds, and also if the attributes
// of a member cannot be decoded.
func DecodeV2Request(data []byte) (*pb.InternalRaftRequest, error) {
	v2, err := ParseV2Request(data)
	if err != nil {
		return nil, err
	}
	method, path, value := v2.Method, v2.Path, v2.value

	req := &pb.InternalRaftRequest{Header: &pb.RequestHeader{ID: v2.id}}

	// The attributes of a member have the path /0/members/ID/attributes, with the ID in hex.
	hexID, hasPrefix := strings.CutPrefix(path, v2MembersPath)
	hexID, hasSuffix := strings.CutSuffix(hexID, v2AttributesSuffix)
	isAttributesPath := hasPrefix && hasSuffix
	switch {
	case method != "PUT":
		return nil, fmt.Errorf("%w: %q of %q", ErrV2Client, method, path)
	case path == v2VersionPath:
		req.ClusterVersionSet = &membershippb.ClusterVersionSetRequest{Ver: value}
		return req, nil
	case !isAttributesPath:
		return nil, fmt.Errorf("%w: a write to %q", ErrV2Client, path)
	}

	memberID, err := strconv.ParseUint(hexID, 16, 64)
	if err != nil {
		return nil, fmt.Errorf("%w: a write to %q", ErrV2Client, path)
	}
	var attributes struct {
		Name       string   `json:"name"`
		ClientURLs []string `json:"clientURLs"`
	}
	if err := json.Unmarshal([]byte(value), &attributes); err != nil {
		return nil, fmt.Errorf("%w: attributes of member %s: %w", errNotV2Request, hexID, err)
	}

	req.ClusterMemberAttrSet = &membershippb.ClusterMemberAttrSetRequest{
		Member_ID:        memberID,
		MemberAttributes: &membershippb.Attributes{Name: attributes.Name, ClientUrls: attributes.ClientURLs},
	}
	return req, nil
}

// DecodeRequest decodes the request of an entry, which etcd 3.5 may have written. The error is
// ErrV2Client for a request that concerns only the v2 store.
func DecodeRequest(data []byte) (*pb.InternalRaftRequest, error) {
	// The v2 form is tried first, because protobuf takes a v2 request without a path for a put.
	req, v2Err := DecodeV2Request(data)
	if !errors.Is(v2Err, errNotV2Request) {
		return req, v2Err
	}

	req = &pb.InternalRaftRequest{}
	if err := proto.Unmarshal(data, req); err != nil {
		return nil, fmt.Errorf("not a request: %w", err)
	}
	return req, nil
}

// V2Sync is the method of the request by which a leader removes expired keys from the v2 store.
const V2Sync = "SYNC"

// V2Request has the fields of etcd 3.5's message etcdserverpb.Request that decide which keys the v2
// store has afterwards.
type V2Request struct {
	Method, Path string

	// Expiry is when a written key expires, 0 for never. Time is the leader's clock in a V2Sync.
	// Both are in Unix nanoseconds.
	Expiry, Time int64

	// IsConditional is true if the request depends on the key's previous value or index.
	IsDirectory, IsRecursive, IsConditional bool

	id    uint64
	value string
}

// ParseV2Request decodes a request of the v2 store. It fails for entries of other kinds.
func ParseV2Request(b []byte) (V2Request, error) {
	const (
		id, method, path, value, dir, prevValue, prevIndex = 1, 2, 3, 4, 5, 6, 7
		expiration, recursive, time, fields                = 9, 12, 15, 16
	)
	var texts [fields][]byte
	var numbers [fields]uint64
	for len(b) > 0 {
		field, kind, n := protowire.ConsumeTag(b)
		if n < 0 {
			return V2Request{}, errNotV2Request
		}
		b = b[n:]

		switch {
		case field < fields && kind == protowire.VarintType:
			numbers[field], n = protowire.ConsumeVarint(b)
		case field < fields && kind == protowire.BytesType:
			texts[field], n = protowire.ConsumeBytes(b)
		default: // skip the field
			n = protowire.ConsumeFieldValue(field, kind, b)
		}
		if n < 0 {
			return V2Request{}, errNotV2Request
		}
		b = b[n:]
	}

	switch string(texts[method]) {
	case "PUT", "POST", "DELETE", "QGET", V2Sync:
	default:
		return V2Request{}, errNotV2Request
	}
	return V2Request{
		Method:        string(texts[method]),
		Path:          string(texts[path]),
		Expiry:        int64(numbers[expiration]),
		Time:          int64(numbers[time]),
		IsDirectory:   numbers[dir] != 0,
		IsRecursive:   numbers[recursive] != 0,
		IsConditional: len(texts[prevValue]) > 0 || numbers[prevIndex] != 0,
		id:            numbers[id],
		value:         string(texts[value]),
	}, nil
}

// LoggedMembers tells which members of the cluster have run before, on a member that has just
// started. A member that runs publishes its client URLs in the log. The state of the started member
// may lack these until it has applied its log. After a crash this can take long, because the member
// no longer knows that the last entries are committed. So LoggedMembers also looks into the log.
type LoggedMembers struct {
	// committed is the index of the last entry that was known to be committed at the start.
	committed uint64

	// published has the requests after committed in which members publish their names and client
	// URLs, by member ID.
	published map[uint64]*pb.InternalRaftRequest
}

// ReadLoggedMembers finds the members that publish their client URLs in the log entries after
// committed, the commit index that this member knew when it started. It skips earlier entries,
// because [LoggedMembers.Members] reports the members as unknown until the state has applied those.
func ReadLoggedMembers(committed uint64, entries []*raftpb.Entry) LoggedMembers {
	l := LoggedMembers{committed: committed, published: map[uint64]*pb.InternalRaftRequest{}}
	for _, e := range entries {
		if e.GetIndex() <= committed || e.GetType() != raftpb.EntryNormal {
			continue
		}
		// Most entries are puts, deletes, transactions or lease grants, which publish no URLs.
		// DecodeFrequent recognizes them faster than protobuf can decode them.
		if DecodeFrequent(e.GetData()) != nil {
			continue
		}

		// An entry that cannot be decoded is skipped here. The applier reports it.
		if req, err := DecodeRequest(e.GetData()); err == nil && req.ClusterMemberAttrSet != nil {
			l.published[req.ClusterMemberAttrSet.GetMember_ID()] = req
		}
	}
	return l
}

// Members returns the members in a view. Those that have run have client URLs. known is false while
// the view does not include all entries up to committed. It is also false if the view has no
// members, because a joining member has not received the cluster's data yet.
func (l LoggedMembers) Members(v *View) (members []membership.Member, known bool) {
	return l.complete(v.Members.Members(), v.Applied.Index)
}

// complete implements Members. It adds the names and client URLs that only the log has to the
// applied members. index is the index of the last applied entry.
func (l LoggedMembers) complete(applied []membership.Member, index uint64) (members []membership.Member, known bool) {
	members = slices.Clone(applied)
	for i, m := range members {
		if req := l.published[m.ID]; req != nil && !m.HasRun() {
			set := req.ClusterMemberAttrSet.GetMemberAttributes()
			members[i].Name, members[i].ClientURLs = set.GetName(), set.GetClientUrls()
		}
	}
	return members, len(members) > 0 && index >= l.committed
}
