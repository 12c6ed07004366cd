// Package folders lists the keys of a cluster level by level, as far as a user may read them. The
// cost of a list follows its entries, and not the keys inside its folders. It uses only etcd's API.
package folders

import (
	"context"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// Entry is a key, or a folder: all keys that begin with Key, which ends with the separator.
type Entry struct {
	Key      string
	IsFolder bool
	Revision int64 // of a key
}

// RequestKeys is how many keys one request reads, without their values. Small folders then need no
// request of their own. The last key says whether a page of 100 entries has a successor.
const RequestKeys = 101

// Tree lists keys by folders. Only Count may be called concurrently.
type Tree struct {
	Client    clientv3.KV
	Ranges    []Range   // that the user may read, in order
	Separator string    // empty for a list without folders
	Until     time.Time // when to end a page, even if it has few entries; zero for no limit
	// Split is a key at which List divides its ranges, or empty. The first requests then end at
	// this key, so a member of etcd need not count the keys after it.
	Split string

	slowest time.Duration // of the requests for the page
}

// IsLate reports whether a further request may end after t.Until. Its range may have the same large
// folder as the slowest request so far. So if counting a folder takes more than half of a page's
// time, the page does it only once.
func (t *Tree) IsLate() bool { return !t.Until.IsZero() && time.Now().Add(t.slowest).After(t.Until) }

// Below returns the ranges of the tree's keys that begin with a prefix. None of them is empty.
func (t *Tree) Below(prefix string) (all []Range) {
	for _, allowed := range t.Ranges {
		if keys := allowed.Intersect(WithPrefix(prefix)); !keys.EndsBefore(keys.Start) {
			all = append(all, keys)
		}
	}
	return all
}

// Allows reports whether the user may read a key.
func (t *Tree) Allows(key string) bool {
	return slices.ContainsFunc(t.Ranges, func(keys Range) bool { return keys.Start <= key && !keys.EndsBefore(key) })
}

// List returns up to maxEntries entries (keys and folders) for the keys that begin with prefix,
// starting at the key from. next is the key at which the following page begins, empty after the
// last page.
//
// Once it has an entry, List stops early if another request might end after the deadline t.Until.
// After a folder, it continues behind the folder's last key, so it need not read all keys in it.
func (t *Tree) List(
	ctx context.Context, prefix, from string, maxEntries int,
) (entries []Entry, next string, err error) {
	for _, keys := range splitRanges(t.Below(prefix), t.Split) {
		// from advances past each entry, so it is where the next request or page begins.
		for !keys.EndsBefore(max(keys.Start, from)) {
			if len(entries) > 0 && t.IsLate() {
				return entries, max(keys.Start, from), nil
			}
			began := time.Now()
			res, err := keys.Get(ctx, t.Client, from, clientv3.WithKeysOnly(), clientv3.WithLimit(RequestKeys))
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
// contains it. after is the lowest key behind the Entry, empty if there can be none.
func (t *Tree) newEntry(prefix string, kv *mvccpb.KeyValue) (e Entry, after string) {
	key := string(kv.Key)
	name, _, isInFolder := strings.Cut(key[len(prefix):], t.Separator)
	if !isInFolder || t.Separator == "" {
		return Entry{Key: key, Revision: kv.ModRevision}, key + "\x00"
	}
	folder := prefix + name + t.Separator
	return Entry{Key: folder, IsFolder: true}, WithPrefix(folder).End
}

// splitRanges splits ranges at a key, unless it is empty. Some parts of the result are empty.
func splitRanges(all []Range, at string) (parts []Range) {
	if at == "" {
		return all
	}
	for _, keys := range all {
		parts = append(parts, keys.Intersect(Range{End: at}), keys.Intersect(Range{Start: at}))
	}
	return parts
}

// Count returns the number of keys that begin with a prefix.
func (t *Tree) Count(ctx context.Context, prefix string) (n int64, err error) {
	for _, keys := range t.Below(prefix) {
		res, err := keys.Get(ctx, t.Client, "", clientv3.WithCountOnly())
		if err != nil {
			return 0, err
		}
		n += res.Count
	}
	return n, nil
}
