package console

import (
	"bytes"
	"context"
	"math"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/tools/keyspace/folders"
)

const (
	// scanNames is how many keys a scan lists with one request. Such a request takes about a
	// millisecond, so it delays other clients only briefly.
	scanNames = 1000
	// A request for values has between minScanValues and maxScanValues keys. The number doubles
	// while responses are smaller than scanBytes.
	minScanValues, maxScanValues, scanBytes = 4, 256, 1 << 20
	// One page of a scan sends new requests for scanTime, and at least minScanRequests. So a small
	// scan needs only one page, also if the cluster is slow or far away.
	scanTime, minScanRequests = 60 * time.Millisecond, 8
	// After each request, a scan pauses pauseFactor times as long as it has worked, but at most
	// maxPause, so that pages stay quick.
	pauseFactor, maxPause = 2, 20 * time.Millisecond
)

// scan reads keys in order for one page. The next page continues at from.
//
// A member of etcd counts all keys up to the end of each range, whatever the limit. With ranges
// that end at the last key, the time of a scan would be quadratic. So each request asks only for a
// window: the keys that begin with from[:shared]. The scan adjusts shared after each response. A
// higher number makes the window narrower.
type scan struct {
	withValues bool
	visit      func(*mvccpb.KeyValue) (isFull bool) // isFull ends the page after this key

	from    string
	shared  int   // the length of the window's prefix; with 0, the window has all keys
	counted int64 // the number of unvisited keys in the page's first window that had any
	seen    int64 // how many keys this page has visited
	values  int   // the wanted number of keys in the next request for values; readValues bounds it
	sent    int   // how many requests this page has sent
	until   time.Time
	resumed time.Time // the end of the last pause; zero before the first request
	isFull  bool
}

// pause precedes each request, and leaves the processors to other clients. A scan would otherwise
// keep one of them busy for as long as it runs.
func (s *scan) pause() {
	if !s.resumed.IsZero() {
		time.Sleep(min(pauseFactor*time.Since(s.resumed), maxPause))
	}
	s.resumed = time.Now()
	s.sent++
}

// endsPage reports whether the page must send no further request. Each page visits at least one
// key.
func (s *scan) endsPage() bool {
	hasProgressed := s.seen > 0 && s.sent >= minScanRequests
	return s.isFull || hasProgressed && time.Now().After(s.until)
}

// run visits the keys that begin with a prefix, and reports whether it has reached their end.
func (s *scan) run(ctx context.Context, t *tree, prefix string) (isDone bool, err error) {
	s.until = time.Now().Add(scanTime)
	for _, keys := range t.Below(prefix) {
		if isRangeDone, err := s.runRange(ctx, t.Client, keys); err != nil || !isRangeDone {
			return false, err
		}
	}
	return true, nil
}

// runRange visits the keys of a range from s.from on. isDone is true if it has reached the end of
// the range. Otherwise the page has ended first, and s.from is the key at which the next page
// continues.
//
// A request for a large range is slow in etcd, which counts all its keys whatever the limit. So
// each request covers only a window: the keys that begin with the first s.shared bytes of s.from.
// runRange narrows the window after a full response, and widens it after a nearly empty one.
func (s *scan) runRange(ctx context.Context, c clientv3.KV, keys folders.Range) (isDone bool, err error) {
	// A window with few keys makes the prefix of the next window shorter by shortenBy bytes. This
	// number doubles each time, so that the scan crosses sparse keys quickly.
	shortenBy := 1
	for !keys.EndsBefore(s.from) {
		if s.endsPage() {
			return false, nil
		}

		// List the names in the window, from the first unvisited key on.
		from := max(s.from, keys.Start)
		windowPrefix := from[:min(s.shared, len(from))]
		window := keys.Intersect(folders.WithPrefix(windowPrefix))
		s.pause()
		res, err := window.Get(ctx, c, from, clientv3.WithKeysOnly(), clientv3.WithLimit(scanNames))
		if err != nil {
			return false, err
		}

		// Keep the count of the page's first window with keys. On the first page that window is the
		// whole range (s.shared is 0), so the count can serve as the total number of keys.
		if s.seen == 0 {
			s.counted = res.Count
		}
		if res.More { // the window has more keys than one request lists, so the next one is narrower
			s.shared, shortenBy = narrowWindow(s.shared, res), 1
		}

		// visitNames advances s.from. If it leaves keys unvisited, the page has ended.
		s.from = from
		if unvisited, err := s.visitNames(ctx, c, res.Kvs); err != nil || len(unvisited) > 0 {
			return false, err
		}
		if res.More {
			continue
		}

		// All keys of the window have been visited, so the next window begins at its end.
		if window.End == keys.End {
			return true, nil
		}
		s.from = window.End
		if hasFewKeys := len(res.Kvs) < scanNames/8; hasFewKeys {
			s.shared = max(len(windowPrefix)-shortenBy, 0)
			shortenBy *= 2
		}
	}
	return true, nil
}

// narrowWindow returns how many bytes the keys of the next window share, after a full response: as
// many as the keys of this response. If the window was much too large, they share at least one more
// byte than before.
func narrowWindow(before int, res *clientv3.GetResponse) int {
	shared := commonPrefixLen(string(res.Kvs[0].Key), string(res.Kvs[len(res.Kvs)-1].Key))
	if res.Count > 8*scanNames {
		return max(shared, before+1)
	}
	return shared
}

// visitNames calls s.visit for the keys in names, which is a sorted listing of keys without their
// values. It advances s.from past the visited keys. If the page ends first, it returns the
// remaining names.
//
// A scan with values reads the keys again, and visits those that exist then. They can differ from
// names, because other clients may have created or deleted keys meanwhile.
func (s *scan) visitNames(
	ctx context.Context, c clientv3.KV, names []*mvccpb.KeyValue,
) (rest []*mvccpb.KeyValue, err error) {
	for len(names) > 0 && !s.endsPage() {
		// A scan of names visits them all in one iteration, and a scan with values one batch. In
		// both cases, toVisit has the keys from s.from up to end, exclusive.
		toVisit, end := names, keyAfter(names[len(names)-1])
		if s.withValues {
			if toVisit, end, err = s.readValues(ctx, c, names); err != nil {
				return nil, err
			}
		}
		for _, kv := range toVisit {
			s.seen++
			s.isFull = s.visit(kv)
			if s.isFull {
				end = keyAfter(kv)
				break
			}
		}

		// All keys before end have been visited, so their names are dropped.
		s.from = end
		firstUnvisited, _ := slices.BinarySearchFunc(names, []byte(end), func(kv *mvccpb.KeyValue, key []byte) int {
			return bytes.Compare(kv.Key, key)
		})
		names = names[firstUnvisited:]
	}
	return names, nil
}

// keyAfter returns the lowest possible key after that of kv.
func keyAfter(kv *mvccpb.KeyValue) string { return string(kv.Key) + "\x00" }

// readValues reads the next batch of keys with their values. names lists the unvisited keys and
// must not be empty.
//
// batch has all keys that now exist in [s.from, end). Usually these are the first keys of names,
// but other clients may have created or deleted keys since names was listed. readValues also
// adapts the batch size, s.values, to the size of the values.
func (s *scan) readValues(
	ctx context.Context, c clientv3.KV, names []*mvccpb.KeyValue,
) (batch []*mvccpb.KeyValue, end string, err error) {
	// s.values is 0 at first, and the last call may have doubled or halved it beyond the bounds.
	s.values = min(max(s.values, minScanValues), maxScanValues)
	wanted := names[:min(s.values, len(names))]
	end = keyAfter(wanted[len(wanted)-1])
	s.pause()
	res, err := folders.Range{Start: s.from, End: end}.Get(ctx, c, "", clientv3.WithLimit(int64(s.values)))
	if err != nil {
		return nil, "", err
	}
	if res.More { // keys were created in the range since it was listed
		end = keyAfter(res.Kvs[len(res.Kvs)-1])
	}

	// Adjust the number of keys in the next batch, so that its values have about scanBytes.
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

// progress says how far a scan over several pages is. The console keeps nothing between these
// pages: their addresses have the numbers.
type progress struct {
	Seen, Total int64
	IsDone      bool
	Next        string // the address of the next page, empty after the last one
	Ranges      []link // what the user may read, if these are not all keys with the prefix
	tree        *tree  // has the keys that the user may read
}

// Percent returns the part of the keys that was read. It is below 100 before the end, although keys
// may have been added since they were counted.
func (p progress) Percent() int64 { return min(100*p.Seen/max(p.Total, 1), 99) }

// continueScan runs s for one page, and returns the progress over all pages so far. The scan
// resumes at the position in the page's query parameters, which linkNext has set on the previous
// page. p.Total stays 0 if the scan ends on its first page. After an error, p is not valid.
func (r *reader) continueScan(ctx context.Context, s *scan) (p progress, err error) {
	// On the first page, the parameters of the position are missing, and so empty or 0. "shared" is
	// bounded so that it fits into an int on every platform.
	prefix := r.query.Get("prefix")
	s.from, s.shared, p.Total = r.query.Get("from"), int(min(r.number("shared"), math.MaxInt32)), r.number("total")

	// If the cluster denies a request, readTree may call the function again with only the ranges
	// that the user may read. That call continues at s.from, so it visits no key twice.
	t, err := r.readTree(ctx, func(t *tree) (err error) {
		p.IsDone, err = s.run(ctx, t, prefix)

		// An unfinished scan needs the total number of keys, to show how far it is.
		switch {
		case err != nil || p.IsDone: // no total is needed
		case p.Total > 0: // an earlier page has counted the keys
		case t.isLimited: // the readable keys may be in several ranges; s.counted covers only one
			p.Total, err = t.Count(ctx, prefix)
		default: // the first request of the first page has covered the whole prefix, and counted it
			p.Total = s.counted
		}
		return err
	})
	if err != nil {
		return p, err
	}
	p.Seen, p.Ranges, p.tree = r.number("seen")+s.seen, r.describeLimits(t), t
	return p, nil
}

// linkNext sets the address of the next page of a scan, with further parameters as in
// reader.address.
func (r *reader) linkNext(p *progress, s *scan, page string, pairs ...string) {
	if !p.IsDone {
		p.Next = r.address(page,
			append(pairs, "prefix", r.query.Get("prefix"), "from", s.from, "shared", formatNumber(int64(s.shared)),
				"seen", formatNumber(p.Seen), "total", formatNumber(p.Total))...)
	}
}

// sizePage is the body of the page with the number and size of keys.
type sizePage struct {
	progress
	Bytes int64 // of the keys and values that were read
}

// readSize returns the page that sums the number and size of the keys with the parameter "prefix".
// A large prefix takes several pages. Each one adds to the sum of the earlier pages, which it gets
// in the parameter "bytes". With an error, it returns the page without a body.
func (r *reader) readSize(ctx context.Context) (page, error) {
	p := r.newKeyPage(r.query.Get("prefix"), "")
	p.Title = "Number and size of keys"
	body := sizePage{Bytes: r.number("bytes")}
	s := &scan{withValues: true, visit: func(kv *mvccpb.KeyValue) bool {
		body.Bytes += int64(len(kv.Key) + len(kv.Value))
		return false // the page lists no keys, so it is never full
	}}

	// After an error, linkNext has no effect on the page, because body is not used.
	var err error
	body.progress, err = r.continueScan(ctx, s)
	r.linkNext(&body.progress, s, "size", "bytes", formatNumber(body.Bytes))
	if err != nil {
		return p, err
	}
	if prefix, ok := body.tree.narrowPrefix(p.Name); ok {
		p.Command = r.cluster.Command("ctl get --prefix --count-only --write-out=fields", prefix)
	}
	p.Body = body
	return p, nil
}

// searchPage is the body of the page that searches names or values.
type searchPage struct {
	progress
	Text    string
	InNames bool
	Rows    []keyRow
	Found   int64 // on this page and those before it
}

// readSearch returns the page that searches the keys with the parameter "prefix" for the parameter
// "text", ignoring the case of ASCII letters. It searches the values, or with in=names the names.
// Without a text, the page has only the form. A long search takes several pages, and the parameter
// "found" has the number of matches on the earlier ones.
func (r *reader) readSearch(ctx context.Context) (page, error) {
	prefix := r.query.Get("prefix")
	body := searchPage{Text: r.query.Get("text"), InNames: r.query.Get("in") == "names"}

	// The page shows the same search for a terminal, as "get | grep". get prints each key on the
	// line before its value, so -B1 adds the key to a matching value.
	get, grep := "ctl get --prefix", "grep -a -i -F -B1"
	if body.InNames {
		get, grep = get+" --keys-only", "grep -a -i -F"
	}
	p := r.newKeyPage(prefix, "")
	p.Title, p.Section, p.Body = "Search", "search", body
	if body.Text == "" {
		return p, nil
	}

	wanted := lowerASCII([]byte(body.Text))
	s := &scan{withValues: !body.InNames}
	s.visit = func(kv *mvccpb.KeyValue) bool {
		if row, isMatch := r.match(kv, wanted, body.InNames); isMatch {
			body.Rows = append(body.Rows, row)
		}
		// The page ends when it has all its rows, or its time is used up. The scan checks the time
		// only between requests. But decoding objects of Kubernetes takes longer than reading them,
		// so a search of values also checks it after each key.
		isLate := !body.InNames && s.endsPage()
		return len(body.Rows) == pageEntries || isLate
	}
	var err error
	if body.progress, err = r.continueScan(ctx, s); err != nil {
		return p, err
	}

	// The command stays empty if no command line can name the keys that the user may read.
	if narrowed, ok := body.tree.narrowPrefix(prefix); ok {
		p.Command = r.cluster.Command(get, narrowed)
	}
	if p.Command != "" {
		p.Command += " | " + grep + " -e " + r.cluster.Quote(body.Text)
	}

	body.Found = r.number("found") + int64(len(body.Rows))
	r.linkNext(&body.progress, s, "search", "text", body.Text, "in", r.query.Get("in"), "found",
		formatNumber(body.Found))
	p.Body = body
	return p, nil
}

// match searches the value of kv for wanted, or the name of kv if inName is set. If it finds
// wanted, it returns the row for the list of results. The case of ASCII letters is ignored, and
// wanted must have them in lower case.
func (r *reader) match(kv *mvccpb.KeyValue, wanted []byte, inName bool) (row keyRow, isMatch bool) {
	key := string(kv.Key)
	var v storedValue // stays empty in a search of names, which reads no values
	var text []byte
	var at int // the position of the match in text
	if inName {
		text, at = kv.Key, bytes.Index(lowerASCII(kv.Key), wanted)
	} else {
		v = r.inspect(key, kv.Value)
		text, at = r.findInValue(v, wanted)
	}
	if at < 0 {
		return keyRow{}, false
	}

	row = keyRow{Key: key, Address: r.address("key", "key", key), Revision: kv.ModRevision}
	row.Value = r.newPreview(key, 0, v)

	// Show a match in a value with the text around it, unless that would reveal a secret.
	if !inName && !v.IsSecret {
		end := at + len(wanted)
		row.Value.Before = flatten(text, at-previewBytes/3, at)
		row.Value.Match = flatten(text, at, end)
		row.Value.After = flatten(text, end, end+previewBytes/3)
	}
	return row, true
}

// findInValue returns the text of a value and the position of wanted in it, -1 without a match. An
// object of Kubernetes is searched as the page of its key shows it, and then as it is stored.
func (r *reader) findInValue(v storedValue, wanted []byte) (text []byte, at int) {
	if v.Object != "" {
		decoded := r.splitFields(v)
		if at := bytes.Index(lowerASCII(decoded), wanted); at >= 0 {
			return decoded, at
		}
	}
	return v.bytes, bytes.Index(lowerASCII(v.bytes), wanted)
}

// lowerASCII returns a text with the letters of ASCII in lower case. Unlike bytes.ToLower, it keeps
// the position of each byte.
func lowerASCII(text []byte) []byte {
	lower := bytes.Clone(text)
	for i, c := range lower {
		if 'A' <= c && c <= 'Z' {
			lower[i] = c - 'A' + 'a'
		}
	}
	return lower
}
