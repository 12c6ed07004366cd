package offline

import (
	"strconv"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// siteKind is the Request.Kind of a site.Entry.
const siteKind = "site"

// decodeSiteEntry decodes an entry of a standby or another site.
func (f formatter) decodeSiteEntry(data []byte) Request {
	e, err := site.DecodeEntry(data)
	if err != nil {
		return Request{Kind: "unreadable", Err: err}
	}
	action, content, err := f.formatSiteEntry(&e)
	if err != nil {
		return Request{Kind: "unreadable", Err: err}
	}

	fields := append(fieldList{{"action", rawText(action)}}, content...)
	return Request{Kind: siteKind, fields: append(fields,
		field{"guard", rawText(strconv.FormatUint(e.Guard, 10))},
		field{"request_id", rawText(strconv.FormatUint(state.EntryID(data), 16))})}
}

// formatSiteEntry shows only the size of users and chunks, which have hashes of passwords.
func (f formatter) formatSiteEntry(e *site.Entry) (action string, _ fieldList, err error) {
	revision := field{"revision", rawText(strconv.FormatInt(e.Revision, 10))}
	sequence := rawText(strconv.FormatUint(e.Sequence, 10))
	size := field{"data", hiddenSize(len(e.Body))}

	switch e.Kind {
	case site.SetRecord:
		_, err = site.DecodeRecord(e.Body)
		return "set_record", fieldList{{"record", quotedText(e.Body)}}, err
	case site.Install:
		_, err = site.DecodeRecord(e.Body)
		return "install", fieldList{{"chunks", sequence}, {"record", quotedText(e.Body)}}, err
	case site.Changes:
		var changes pb.WatchResponse
		err = proto.Unmarshal(e.Body, &changes)
		return "changes", append(fieldList{revision}, f.formatMessage(changes.ProtoReflect())...), err
	case site.Leases:
		var leases valueList
		err = site.ReadLeases(e.Body, func(id, ttl int64) error {
			leases = append(leases, fieldList{
				{"ID", rawText(strconv.FormatUint(uint64(id), 16))}, {"TTL", rawText(strconv.FormatInt(ttl, 10))},
			})
			return nil
		})
		return "leases", fieldList{{"leases", leases}}, err
	case site.Users:
		return "users", fieldList{size}, nil
	case site.Compact:
		return "compact", fieldList{revision}, nil
	case site.Chunk:
		return "chunk", fieldList{{"sequence", sequence}, size}, nil
	}
	return "", nil, state.ErrUnknownRequest
}
