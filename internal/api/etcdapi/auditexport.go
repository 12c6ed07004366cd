package etcdapi

import (
	"bytes"
	"context"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/audit"
	"github.com/dolmen-io/dolmen/internal/kubernetes"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// A request that reads nearly all keys gives away as much as a snapshot, so it is audited at the
// same level. The bounds of its ranges cannot tell that: "a" to "z" may be all keys or none. So the
// member counts the keys in them, which takes O(log n).

// exportShare is the share of all keys from which on a read is an export. It is below 1 so that a
// few other keys, such as Kubernetes's compact_rev_key, do not hide an export of /registry/.
const exportShare = 0.9

// readSpan is a range whose keys a request returns. key and end are as in etcd's requests.
type readSpan struct {
	key, end []byte
	// isPast says that the request names a revision, at which other keys may have existed.
	isPast bool
}

// isUnbounded reports whether the span has every possible key.
func (r readSpan) isUnbounded() bool {
	return request.IsOpenEnd(r.end) && bytes.Compare(r.key, []byte{0}) <= 0
}

// isKubernetesList reports whether the span lies within one resource of Kubernetes. Pods or events
// can be nearly all keys, and kube-apiserver lists them all the time.
func (r readSpan) isKubernetesList() bool {
	rest, found := bytes.CutPrefix(r.key, []byte(kubernetes.DefaultRegistry))
	slash := bytes.IndexByte(rest, '/')
	if !found || slash <= 0 {
		return false
	}

	// The end must be in the folder of the resource too, or be the first key after it.
	after, found := bytes.CutPrefix(r.end, r.key[:len(kubernetes.DefaultRegistry)+slash])
	return found && (bytes.HasPrefix(after, []byte("/")) || string(after) == "0")
}

// appendReadSpans appends the ranges whose keys a request may return. A limit makes no difference,
// because the client can ask for further pages. Nor does KeysOnly, because it can then read the
// values one by one, as "dolmen export" does.
func appendReadSpans(spans []readSpan, req any) []readSpan {
	var span readSpan
	switch r := req.(type) {
	case *pb.RangeRequest:
		if !r.GetCountOnly() {
			span = readSpan{r.GetKey(), r.GetRangeEnd(), r.GetRevision() > 0}
		}
	case *pb.WatchCreateRequest:
		span = readSpan{r.GetKey(), r.GetRangeEnd(), r.GetStartRevision() > 0}
	case *pb.DeleteRangeRequest:
		if r.GetPrevKv() {
			span = readSpan{key: r.GetKey(), end: r.GetRangeEnd()}
		}
	case *pb.TxnRequest:
		for _, branch := range [...][]*pb.RequestOp{r.GetSuccess(), r.GetFailure()} {
			for _, op := range branch {
				// The getters return nil for other kinds of operation, and nil has no ranges.
				spans = appendReadSpans(spans, op.GetRequestRange())
				spans = appendReadSpans(spans, op.GetRequestDeleteRange())
				spans = appendReadSpans(spans, op.GetRequestTxn())
			}
		}
	}

	if len(span.end) == 0 { // the request has no range, or a single key
		return spans
	}
	return append(spans, span)
}

// exportSpans returns the ranges of a request that may be an export which the rules of the audit log
// select. It returns nil for other requests. The result does not depend on the member's data.
func (s *Services) exportSpans(req any) []readSpan {
	spans := appendReadSpans(nil, req)
	isSelected := func(r readSpan) bool { return s.audit.Selects(audit.Auth, r.key, r.end) }
	if len(spans) == 1 && spans[0].isKubernetesList() || !slices.ContainsFunc(spans, isSelected) {
		return nil
	}
	return spans
}

// isExport reports whether a request reads nearly all keys, and the rules of the audit log select
// such a read. It does not block.
func (s *Services) isExport(ctx context.Context, req any) bool {
	spans := s.exportSpans(req)
	return len(spans) > 0 && (slices.ContainsFunc(spans, readSpan.isUnbounded) || s.coversNearlyAllKeys(ctx, spans))
}

// coversNearlyAllKeys reports whether the spans together have exportShare of the present keys. If
// they cannot be counted, it assumes so.
func (s *Services) coversNearlyAllKeys(ctx context.Context, spans []readSpan) bool {
	v, err := s.member.Read(ctx, localRead)
	if err != nil {
		return true
	}
	defer v.Release()
	count := func(key, end []byte) int64 {
		// A count at the current revision reads only the key index, and cannot fail.
		res, _ := v.KV.Range(mvcc.RangeOptions{Key: key, End: end, CountOnly: true})
		return res.Count
	}

	all, covered := count([]byte{0}, []byte{0}), int64(0)
	for _, span := range spans {
		covered += count(span.key, span.end)
	}

	// A later page of a list begins right after a key. The first page has the line.
	previous, followsKey := bytes.CutSuffix(spans[0].key, []byte{0})
	isLaterPage := len(spans) == 1 && followsKey && len(previous) > 0 && count(previous, nil) > 0

	switch {
	case all == 0: // only the history can have keys
		return slices.ContainsFunc(spans, func(r readSpan) bool { return r.isPast })
	case isLaterPage:
		return false
	}
	return float64(covered) >= exportShare*float64(all)
}
