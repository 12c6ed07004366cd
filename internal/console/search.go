package console

import (
	"bytes"
	"context"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	// scanNames is how many keys a scan lists with one request. It reads their values with narrow ranges, because a member of etcd counts all keys up to
	// the end of each range.
	scanNames = 4000
	// A request for values has between minScanValues and maxScanValues keys. The number doubles while responses are smaller than scanBytes.
	minScanValues, maxScanValues, scanBytes = 4, 256, 1 << 20
	// scanTime is how long one page of a scan sends new requests after its first response.
	scanTime = 50 * time.Millisecond
)

// scan reads keys in order for one page. The next page continues at from.
type scan struct {
	withValues bool
	visit      func(*mvccpb.KeyValue) (isFull bool) // isFull ends the page after this key

	from   string
	seen   int64 // how many keys were visited
	values int   // how many keys the next request for values has
	until  time.Time
	isFull bool
}

// endsPage reports whether the page must send no further request. Each page visits at least one key.
func (s *scan) endsPage() bool { return s.isFull || s.seen > 0 && time.Now().After(s.until) }

// run visits the keys that begin with a prefix, and reports whether it has reached their end.
func (s *scan) run(ctx context.Context, t *tree, prefix string) (isDone bool, err error) {
	for _, keys := range t.below(prefix) {
		for more := true; more && !keys.endsBefore(s.from); {
			if s.endsPage() {
				return false, nil
			}
			res, err := keys.get(ctx, t.client, s.from, clientv3.WithKeysOnly(), clientv3.WithLimit(scanNames))
			if err != nil {
				return false, err
			}
			if s.seen == 0 {
				s.until = time.Now().Add(scanTime)
			}
			if len(res.Kvs) > 0 {
				s.from = string(res.Kvs[0].Key)
			}
			if rest, err := s.visitNames(ctx, t.client, res.Kvs); err != nil || len(rest) > 0 {
				return false, err
			}
			more = res.More
		}
	}
	return true, nil
}

// visitNames visits listed keys, and returns those that are left for the next page. Keys may be written or deleted before their values are read.
func (s *scan) visitNames(ctx context.Context, c clientv3.KV, names []*mvccpb.KeyValue) (rest []*mvccpb.KeyValue, err error) {
	for len(names) > 0 && !s.endsPage() {
		part, end := names, string(names[len(names)-1].Key)+"\x00"
		if s.withValues {
			if part, end, err = s.readValues(ctx, c, names); err != nil {
				return nil, err
			}
		}
		for _, kv := range part {
			s.seen++
			if s.isFull = s.visit(kv); s.isFull {
				end = string(kv.Key) + "\x00"
				break
			}
		}
		s.from = end
		at, _ := slices.BinarySearchFunc(names, []byte(end), func(kv *mvccpb.KeyValue, key []byte) int { return bytes.Compare(kv.Key, key) })
		names = names[at:]
	}
	return names, nil
}

// readValues reads the first of the listed keys with their values. It has read all keys before end.
func (s *scan) readValues(ctx context.Context, c clientv3.KV, names []*mvccpb.KeyValue) (part []*mvccpb.KeyValue, end string, err error) {
	s.values = min(max(s.values, minScanValues), maxScanValues)
	end = string(names[min(s.values, len(names))-1].Key) + "\x00"
	res, err := keyRange{s.from, end}.get(ctx, c, "", clientv3.WithLimit(int64(s.values)))
	if err != nil {
		return nil, "", err
	}
	if res.More {
		end = string(res.Kvs[len(res.Kvs)-1].Key) + "\x00"
	}
	size := 0
	for _, kv := range res.Kvs {
		size += len(kv.Value)
	}
	if size < scanBytes {
		s.values *= 2
	} else {
		s.values /= 2
	}
	return res.Kvs, end, nil
}

// progress says how far a scan over several pages is. The console keeps nothing between these pages: their addresses have the numbers.
type progress struct {
	Seen, Total int64
	IsDone      bool
	Next        string // the address of the next page, empty after the last one
	Ranges      []link // what the user may read, if these are not all keys with the prefix
}

// Percent returns the part of the keys that was read. It is below 100 before the end, although keys may have been added since they were counted.
func (p progress) Percent() int64 { return min(100*p.Seen/max(p.Total, 1), 99) }

// continueScan runs the scan of a page. It counts the keys if the first page does not reach their end.
func (r *reader) continueScan(ctx context.Context, s *scan) (p progress, err error) {
	prefix := r.query.Get("prefix")
	s.from, p.Total = r.query.Get("from"), r.number("total")
	t, err := r.readTree(ctx, func(t *tree) (err error) {
		if p.IsDone, err = s.run(ctx, t, prefix); err == nil && !p.IsDone && p.Total == 0 {
			p.Total, err = t.count(ctx, prefix)
		}
		return err
	})
	if err != nil {
		return p, err
	}
	p.Seen, p.Ranges = r.number("seen")+s.seen, r.describeLimits(t)
	return p, nil
}

// linkNext sets the address of the next page of a scan, with further parameters as in reader.address.
func (r *reader) linkNext(p *progress, s *scan, page string, pairs ...string) {
	if !p.IsDone {
		p.Next = r.address(page, append(pairs, "prefix", r.query.Get("prefix"), "from", s.from, "seen", formatNumber(p.Seen), "total", formatNumber(p.Total))...)
	}
}

// sizePage is the body of the page with the number and size of keys.
type sizePage struct {
	progress
	Bytes int64 // of the keys and values that were read
}

func (r *reader) readSize(ctx context.Context) (page, error) {
	prefix := r.query.Get("prefix")
	p := r.newKeyPage(prefix, r.cluster.Command("ctl get --prefix --count-only --write-out=fields", prefix))
	p.Title = "Number and size of keys"
	body := sizePage{Bytes: r.number("bytes")}
	s := &scan{withValues: true, visit: func(kv *mvccpb.KeyValue) bool {
		body.Bytes += int64(len(kv.Key) + len(kv.Value))
		return false
	}}
	var err error
	body.progress, err = r.continueScan(ctx, s)
	r.linkNext(&body.progress, s, "size", "bytes", formatNumber(body.Bytes))
	p.Body = body
	return p, err
}

// searchPage is the body of the page that searches names or values.
type searchPage struct {
	progress
	Text    string
	InNames bool
	Rows    []keyRow
	Found   int64 // on this page and those before it
}

func (r *reader) readSearch(ctx context.Context) (page, error) {
	prefix := r.query.Get("prefix")
	body := searchPage{Text: r.query.Get("text"), InNames: r.query.Get("in") == "names"}
	get := "ctl get --prefix"
	if body.InNames {
		get += " --keys-only"
	}
	p := r.newKeyPage(prefix, r.cluster.Command(get, prefix))
	p.Title, p.Section, p.Body = "Search", "search", body
	if body.Text == "" {
		return p, nil
	}
	if p.Command != "" {
		p.Command += " | grep -a -i -F -e " + r.cluster.Quote(body.Text)
	}
	wanted := lowerASCII([]byte(body.Text))
	s := &scan{withValues: !body.InNames}
	s.visit = func(kv *mvccpb.KeyValue) bool {
		if row, isMatch := r.match(kv, wanted, body.InNames); isMatch {
			body.Rows = append(body.Rows, row)
		}
		return len(body.Rows) == pageEntries || !body.InNames && s.endsPage() // decoding objects takes longer than reading them
	}
	var err error
	body.progress, err = r.continueScan(ctx, s)
	body.Found = r.number("found") + int64(len(body.Rows))
	r.linkNext(&body.progress, s, "search", "text", body.Text, "in", r.query.Get("in"), "found", formatNumber(body.Found))
	p.Body = body
	return p, err
}

// match returns the row of a key if its name or value contains a text in lower case. An object of Kubernetes is searched as the page of its key shows
// it, and then as it is stored.
func (r *reader) match(kv *mvccpb.KeyValue, wanted []byte, inName bool) (row keyRow, isMatch bool) {
	key, text := string(kv.Key), kv.Key
	var v storedValue
	if !inName {
		v, text = r.inspect(key, kv.Value), kv.Value
	}
	at := -1
	if v.Object != "" {
		decoded := r.splitFields(v)
		if at = bytes.Index(lowerASCII(decoded), wanted); at >= 0 {
			text = decoded
		}
	}
	if at < 0 {
		if at = bytes.Index(lowerASCII(text), wanted); at < 0 {
			return row, false
		}
	}
	row = keyRow{Key: key, Address: r.address("key", "key", key), Revision: kv.ModRevision}
	row.Value = preview{storedValue: v, Show: r.address("key", "key", key, "reveal", "yes")}
	if end := at + len(wanted); !inName && !v.IsSecret {
		row.Value.Before, row.Value.Match, row.Value.After = flatten(text, at-previewBytes/3, at), flatten(text, at, end), flatten(text, end, end+previewBytes/3)
	}
	return row, true
}

// lowerASCII returns a text with the letters of ASCII in lower case. Unlike bytes.ToLower, it keeps the position of each byte.
func lowerASCII(text []byte) []byte {
	lower := bytes.Clone(text)
	for i, c := range lower {
		if 'A' <= c && c <= 'Z' {
			lower[i] = c - 'A' + 'a'
		}
	}
	return lower
}
