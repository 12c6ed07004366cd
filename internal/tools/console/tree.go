package console

import (
	"context"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/internal/tools/keyspace/folders"
)

// entry is a key or a folder on a page.
type entry struct {
	folders.Entry

	// A folder that is alone in its list is open. inner then has its first entries, unless the page
	// had no time left for them, and innerNext is the key at which its next page begins.
	IsOpen    bool
	inner     []entry
	innerNext string
}

const (
	// pageEntries is how many entries a page shows. One request reads them, and the key after them.
	pageEntries = folders.RequestKeys - 1
	// listTime is how long the requests of a page should take. For each of them, a member of etcd
	// counts all keys up to the end of the range.
	listTime = 100 * time.Millisecond
)

// tree lists the keys of a page.
type tree struct {
	folders.Tree
	isLimited bool // whether Ranges come from the user's roles, because a read was denied
}

// list is Tree.List for entries that a page can open.
func (t *tree) list(
	ctx context.Context, prefix, from string, maxEntries int,
) (entries []entry, next string, err error) {
	found, next, err := t.List(ctx, prefix, from, maxEntries)
	for _, e := range found {
		entries = append(entries, entry{Entry: e})
	}
	return entries, next, err
}

// narrowPrefix returns the prefix for a command or another page that reads the same keys as a page.
// It is longer than the page's if the user may read only one prefix below that. ok is false if no
// prefix has exactly the readable keys, so that a member would refuse the request.
func (t *tree) narrowPrefix(prefix string) (narrowed string, ok bool) {
	if !t.isLimited {
		return prefix, true
	}
	if ranges := t.Below(prefix); len(ranges) == 1 && ranges[0] == folders.WithPrefix(ranges[0].Start) {
		return ranges[0].Start, true
	}
	return prefix, false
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
	for joined := 0; joined < maxJoined && !t.IsLate(); joined++ {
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

// readTree runs read on the keys that the user may read, and returns the tree that read has used.
// After an error, the caller must ignore the tree.
//
// It first tries a tree of all keys. If the cluster denies that and the user's name is known,
// readTree limits the tree to the ranges that the user's roles allow, and calls read again with a
// new deadline. If the query has a "prefix" that none of these ranges overlaps, readTree returns
// ErrPermissionDenied instead of calling read again.
func (r *reader) readTree(ctx context.Context, read func(*tree) error) (*tree, error) {
	c := r.cluster.API()
	t := &tree{Tree: folders.Tree{
		Client: r.keys(), Ranges: []folders.Range{{}}, Separator: r.separator, Until: time.Now().Add(listTime),
	}}
	err := read(t)
	if c.Username == "" || !isDenied(err) { // without the user's name, the roles cannot be read
		return t, err
	}
	if t.Ranges, err = r.findReadable(ctx); err != nil {
		return nil, err
	}
	if prefix := r.query.Get("prefix"); prefix != "" && len(t.Below(prefix)) == 0 {
		return nil, rpctypes.ErrPermissionDenied
	}
	t.isLimited, t.Until = true, time.Now().Add(listTime)
	return t, read(t)
}
