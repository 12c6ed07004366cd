package console

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// keyRange is the keys from Start on that are before End. An empty End means all keys from Start
// on.
type keyRange struct{ Start, End string }

// In etcd's API, firstKey is the lowest key, and the end of a range that includes the last key.
const firstKey = "\x00"

// withPrefix returns the range of the keys that begin with a prefix.
func withPrefix(prefix string) keyRange {
	request := clientv3.OpGet(prefix, clientv3.WithPrefix())
	return parseRange(string(request.KeyBytes()), string(request.RangeBytes()))
}

// endsBefore reports whether the range has no key from start on.
func (r keyRange) endsBefore(start string) bool { return r.End != "" && r.End <= start }

// intersect returns the keys that are in both ranges. The result may be empty, with an End that is
// not after Start.
func (r keyRange) intersect(other keyRange) keyRange {
	both := keyRange{max(r.Start, other.Start), r.End}
	if r.End == "" || other.End != "" && other.End < r.End {
		both.End = other.End
	}
	return both
}

// get reads keys of the range from a key on.
func (r keyRange) get(
	ctx context.Context, c clientv3.KV, from string, options ...clientv3.OpOption,
) (*clientv3.GetResponse, error) {
	return c.Get(ctx, max(r.Start, from, firstKey), append(options, clientv3.WithRange(cmp.Or(r.End, firstKey)))...)
}

// entry is a key, or a folder: all keys that begin with Key, which ends with the separator.
type entry struct {
	Key      string
	IsFolder bool
	Revision int64 // of a key

	// A folder that is alone in its list is open. inner then has its first entries, unless the page
	// had no time left for them, and innerNext is the key at which its next page begins.
	IsOpen    bool
	inner     []entry
	innerNext string
}

const (
	// pageEntries is how many entries a page shows.
	pageEntries = 100
	// requestKeys is how many keys one request reads, without their values. Small folders then need
	// no request of their own. The last key says whether another page follows.
	requestKeys = pageEntries + 1
	// listTime is how long the requests of a page should take. For each of them, a member of etcd
	// counts all keys up to the end of the range.
	listTime = 100 * time.Millisecond
)

// tree lists keys by folders.
type tree struct {
	client    clientv3.KV
	ranges    []keyRange // that the user may read, in order
	isLimited bool       // whether ranges come from the user's roles, because a read was denied
	separator string     // empty for a list without folders
	until     time.Time  // when to end a page, even if it has few entries

	slowest time.Duration // of the requests for the page
	// split is a key at which list divides its ranges, or empty. The first requests then end at
	// this key, so a member of etcd need not count the keys after it.
	split string
}

// isLate reports whether a further request may end after the time of the page. Its range may have
// the same large folder as the slowest request so far. So if counting a folder takes more than half
// of listTime, a page does it only once.
func (t *tree) isLate() bool { return time.Now().Add(t.slowest).After(t.until) }

// below returns the ranges of the tree's keys that begin with a prefix. None of them is empty.
func (t *tree) below(prefix string) (all []keyRange) {
	for _, allowed := range t.ranges {
		if keys := allowed.intersect(withPrefix(prefix)); !keys.endsBefore(keys.Start) {
			all = append(all, keys)
		}
	}
	return all
}

// narrowPrefix returns the prefix for a command or another page that reads the same keys as a page.
// It is longer than the page's if the user may read only one prefix below that. ok is false if no
// prefix has exactly the readable keys, so that a member would refuse the request.
func (t *tree) narrowPrefix(prefix string) (narrowed string, ok bool) {
	if !t.isLimited {
		return prefix, true
	}
	if ranges := t.below(prefix); len(ranges) == 1 && ranges[0] == withPrefix(ranges[0].Start) {
		return ranges[0].Start, true
	}
	return prefix, false
}

// allows reports whether the user may read a key.
func (t *tree) allows(key string) bool {
	return slices.ContainsFunc(t.ranges, func(keys keyRange) bool { return keys.Start <= key && !keys.endsBefore(key) })
}

// list returns up to maxEntries entries (keys and folders) for the keys that begin with prefix,
// starting at the key from. next is the key at which the following page begins, empty after the
// last page.
//
// Once it has an entry, list stops early if another request might end after the deadline t.until.
// After a folder, it continues behind the folder's last key, so it need not read all keys in it.
func (t *tree) list(
	ctx context.Context, prefix, from string, maxEntries int,
) (entries []entry, next string, err error) {
	for _, keys := range splitRanges(t.below(prefix), t.split) {
		// from advances past each entry, so it is where the next request or page begins.
		for !keys.endsBefore(max(keys.Start, from)) {
			if len(entries) > 0 && t.isLate() {
				return entries, max(keys.Start, from), nil
			}
			began := time.Now()
			res, err := keys.get(ctx, t.client, from, clientv3.WithKeysOnly(), clientv3.WithLimit(requestKeys))
			if err != nil {
				return nil, "", err
			}
			t.slowest = max(t.slowest, time.Since(began))

			for _, kv := range res.Kvs {
				if string(kv.Key) < from { // the key is in the folder that was just listed
					continue
				}
				if len(entries) == maxEntries {
					return entries, string(kv.Key), nil
				}
				e, after := t.newEntry(prefix, kv)
				entries = append(entries, e)
				if after == "" { // no key can follow
					return entries, "", nil
				}
				from = after
			}
			if !res.More {
				break // the range has no further keys
			}
		}
	}
	return entries, "", nil
}

// newEntry returns the entry for a key in the list of a prefix: the key itself, or the folder that
// contains it. after is the lowest key behind the entry, empty if there can be none.
func (t *tree) newEntry(prefix string, kv *mvccpb.KeyValue) (e entry, after string) {
	key := string(kv.Key)
	name, _, isInFolder := strings.Cut(key[len(prefix):], t.separator)
	if !isInFolder || t.separator == "" {
		return entry{Key: key, Revision: kv.ModRevision}, key + "\x00"
	}
	folder := prefix + name + t.separator
	return entry{Key: folder, IsFolder: true}, withPrefix(folder).End
}

// splitRanges splits ranges at a key, unless it is empty. Some parts of the result are empty.
func splitRanges(all []keyRange, at string) (parts []keyRange) {
	if at == "" {
		return all
	}
	for _, keys := range all {
		parts = append(parts, keys.intersect(keyRange{End: at}), keys.intersect(keyRange{Start: at}))
	}
	return parts
}

// guessShared estimates the length of a prefix that all keys of the next page have. first is the
// first key of this page, and next that of the next one. Their common prefix has filled a page, so
// a prefix that is one byte shorter usually fills several. The result is 0 if that is no longer
// than prefix.
func guessShared(prefix, first, next string) int {
	shared := commonPrefixLen(first, next) - 1
	if shared <= len(prefix) {
		return 0
	}
	return shared
}

// commonPrefixLen returns the length of the longest prefix of both keys.
func commonPrefixLen(a, b string) (n int) {
	for n < min(len(a), len(b)) && a[n] == b[n] {
		n++
	}
	return n
}

// maxJoined is how many folders are joined to one entry.
const maxJoined = 8

// listPage returns a page of the entries below prefix; from and next are as for list. If the whole
// list is a single folder, listPage descends into it: it returns /a/b/c/ instead of /a/ if all keys
// are in /a/b/c/, and opens that folder. It descends at most maxJoined levels, and only while the
// page has time left.
func (t *tree) listPage(ctx context.Context, prefix, from string) (entries []entry, next string, err error) {
	entries, next, err = t.list(ctx, prefix, from, pageEntries)
	if err != nil {
		return nil, "", err
	}
	if from != "" || !isSingleFolder(entries, next) {
		return entries, next, nil
	}

	folder := entries[0]
	for joined := 0; joined < maxJoined && !t.isLate(); joined++ {
		inner, innerNext, err := t.list(ctx, folder.Key, "", pageEntries)
		if err != nil {
			return nil, "", err
		}
		if !isSingleFolder(inner, innerNext) {
			folder.inner, folder.innerNext = inner, innerNext
			break
		}
		folder = inner[0]
	}
	folder.IsOpen = true
	return []entry{folder}, "", nil
}

// isSingleFolder reports whether a result of tree.list has only one folder, and no next page.
func isSingleFolder(entries []entry, next string) bool {
	return next == "" && len(entries) == 1 && entries[0].IsFolder
}

// count returns the number of keys that begin with a prefix.
func (t *tree) count(ctx context.Context, prefix string) (n int64, err error) {
	for _, keys := range t.below(prefix) {
		res, err := keys.get(ctx, t.client, "", clientv3.WithCountOnly())
		if err != nil {
			return 0, err
		}
		n += res.Count
	}
	return n, nil
}

// readTree runs read on the keys that the user may read, and returns the tree that read has used.
// After an error, the caller must ignore the tree.
//
// It first tries a tree of all keys. If the cluster denies that and the user's name is known,
// readTree limits the tree to the ranges that the user's roles allow, and calls read again with a
// new deadline. If the query has a "prefix" that none of these ranges overlaps, readTree returns
// ErrPermissionDenied instead of calling read again.
func (r *reader) readTree(ctx context.Context, read func(*tree) error) (*tree, error) {
	c := r.cluster.API()
	t := &tree{client: r.keys(), ranges: []keyRange{{}}, separator: r.separator, until: time.Now().Add(listTime)}
	err := read(t)
	if c.Username == "" || !isDenied(err) { // without the user's name, the roles cannot be read
		return t, err
	}
	if t.ranges, err = r.findReadable(ctx); err != nil {
		return nil, err
	}
	if prefix := r.query.Get("prefix"); prefix != "" && len(t.below(prefix)) == 0 {
		return nil, rpctypes.ErrPermissionDenied
	}
	t.isLimited, t.until = true, time.Now().Add(listTime)
	return t, read(t)
}

// readAllowedRanges returns the sorted ranges in which the user's roles allow access, which is READ
// or WRITE. It joins ranges that overlap or touch, because a member accepts a request that spans
// several permissions if they leave no gap. The role root gets one range with all keys.
func readAllowedRanges(ctx context.Context, c *clientv3.Client, access authpb.Permission_Type) ([]keyRange, error) {
	user, err := c.UserGet(ctx, c.Username)
	if err != nil {
		return nil, err
	}
	if slices.Contains(user.Roles, rootRole) {
		return []keyRange{{}}, nil
	}
	var all []keyRange
	for _, name := range user.Roles {
		role, err := c.RoleGet(ctx, name)
		if err != nil {
			return nil, err
		}
		for _, p := range role.Perm {
			if p.PermType == access || p.PermType == authpb.READWRITE {
				all = append(all, parseRange(string(p.Key), string(p.RangeEnd)))
			}
		}
	}
	return joinRanges(all), nil
}

// parseRange returns the range for a key and an end in etcd's API, where a single key has no end.
func parseRange(key, end string) keyRange {
	switch end {
	case "":
		return keyRange{key, key + "\x00"}
	case firstKey:
		return keyRange{key, ""}
	}
	return keyRange{key, end}
}

// joinRanges returns the ranges in order, with those that overlap or touch joined into one. It
// sorts its argument in place.
func joinRanges(all []keyRange) []keyRange {
	slices.SortFunc(all, func(a, b keyRange) int { return cmp.Compare(a.Start, b.Start) })
	var joined []keyRange
	for _, r := range all {
		if len(joined) == 0 {
			joined = append(joined, r)
			continue
		}
		switch last := &joined[len(joined)-1]; {
		case last.End == "": // last has all further keys
		case last.End < r.Start: // there is a gap between them
			joined = append(joined, r)
		case r.End == "" || r.End > last.End: // r extends last
			last.End = r.End
		}
	}
	return joined
}
