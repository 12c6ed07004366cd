package console

import (
	"context"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/kubernetes"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/folders"
)

// keysPage is the body of a page with entries.
type keysPage struct {
	rowList
	IsContinued bool // the page is not the first one
	// The addresses of other pages about these keys. Each is empty if the user may not use it.
	// Versions is that of a key with the prefix as its whole name.
	Live, Size, Search, Versions, Changed, Export string
	New, Import, Delete, Undelete                 string
	Ranges                                        []link // the readable keys; nil if the user may read all
}

// rowList is one page of the entries of a folder.
type rowList struct {
	Rows []*row
	Next string // the address of the next page, empty after the last one
}

// row is an entry with its name relative to the folder, and its address.
type row struct {
	entry
	Name, Address string

	Size  string  // the address of the page with the number and size of a folder's keys
	Inner rowList // of an open folder

	Value    *preview // of a key; nil if its value was not read
	Bytes    int      // of the value
	IsBinary bool
	Lease    int64
	Written  time.Time // zero if members do not know it
}

// readKeys returns the page that lists the keys and folders below a prefix. The query has the
// prefix in "prefix", and the key at which the list begins in "from" (empty on the first page).
// With an error, it returns the page without a body, from which the caller builds the error page.
func (r *reader) readKeys(ctx context.Context) (page, error) {
	prefix, from := r.query.Get("prefix"), r.query.Get("from")
	p := r.newKeyPage(prefix, "")
	p.Title = "Keys"
	var entries []entry
	var next string
	t, err := r.readTree(ctx, func(t *tree) (err error) {
		// A member of etcd counts all keys up to the end of a requested range, so a short range is
		// faster. The keys of this page probably all begin with guessedPrefix, whose length the
		// previous page has put into its link as "shared" (see guessShared). So the first requests
		// end at t.Split, after the keys with guessedPrefix. If these keys do not fill the page,
		// further requests continue from t.Split.
		guessedLength := min(r.number("shared"), int64(len(from)))
		guessedPrefix := from[:guessedLength]
		t.Split = folders.WithPrefix(guessedPrefix).End
		entries, next, err = t.listPage(ctx, prefix, from)
		return err
	})
	if err != nil {
		return p, err
	}

	body := keysPage{rowList: r.newRowList(prefix, entries, next), Ranges: r.describeLimits(t), IsContinued: from != ""}
	listed := body.Rows
	if isSingleFolder(entries, next) {
		listed = body.Rows[0].Inner.Rows
	}
	r.describeKeys(ctx, listed)
	r.offerFolderActions(ctx, &body, t, prefix)
	body.Undelete = r.suggestUndelete(selection{Name: prefix})
	if body.Undelete == "" && !t.isLimited {
		body.Undelete = r.suggestUndeleteBelow(ctx, prefix)
	}
	if narrowed, ok := t.narrowPrefix(prefix); ok {
		p.Command = r.listCommand(narrowed, from)
	}
	p.Body = body
	return p, nil
}

// newRowList returns the rows for a page of the entries below a prefix. next is the key at which
// the following page begins.
func (r *reader) newRowList(prefix string, entries []entry, next string) (list rowList) {
	if next != "" { // a page that has a next one has at least one entry
		list.Next = r.address("keys", "prefix", prefix, "from", next, "shared",
			formatNumber(int64(guessShared(prefix, entries[0].Key, next))))
	}

	folder := r.folderOf(prefix)
	for _, e := range entries {
		one := &row{entry: e, Name: e.Key[len(folder):], Address: r.address("key", "key", e.Key)}
		if e.IsFolder {
			one.Address, one.Size = r.address("keys", "prefix", e.Key), r.address("size", "prefix", e.Key)
			one.Inner = r.newRowList(e.Key, e.inner, e.innerNext)
		}
		if one.Name == "" { // the key has the name of its folder
			one.Name = e.Key
		}
		list.Rows = append(list.Rows, one)
	}
	return list
}

// folderOf returns a key or prefix up to its last separator. It returns "" if there is none, or if
// folders are off.
func (r *reader) folderOf(name string) string {
	if at := strings.LastIndex(name, r.separator); at >= 0 && r.separator != "" {
		return name[:at+len(r.separator)]
	}
	return ""
}

const (
	// etcd's API tells the size and the lease of a key only together with its value. A list reads
	// listedValues of them with one request, and sends no further one after listedBytes.
	listedValues, listedBytes = 16, 8 << 20
	// detailsTimeout is how long a list waits for the values, and then for the times.
	detailsTimeout = time.Second
)

// describeKeys adds the size, the beginning of the value, the lease and the time to the rows of
// keys. The list is useful without them, so a row lacks what cannot be read in time.
func (r *reader) describeKeys(ctx context.Context, rows []*row) {
	keys := slices.DeleteFunc(slices.Clone(rows), func(one *row) bool { return one.IsFolder })

	// A look at a folder must not appear in the audit log as a read of its secrets.
	isSecret := func(one *row) bool { return kubernetes.IsSecretKey(one.Key) }
	r.addValues(ctx, slices.DeleteFunc(slices.Clone(keys), isSecret))
	if r.isStale { // members would wait for the missing majority
		return
	}

	var revisions []int64
	for _, one := range keys {
		revisions = append(revisions, one.Revision)
	}
	ctx, cancel := context.WithTimeout(ctx, detailsTimeout)
	defer cancel()
	times := r.cluster.FindTimes(ctx, revisions)
	for _, one := range keys {
		one.Written = times[one.Revision]
	}
}

// addValues reads the values of keys, and adds their previews to the rows.
func (r *reader) addValues(ctx context.Context, keys []*row) {
	ctx, cancel := context.WithTimeout(ctx, detailsTimeout)
	defer cancel()
	var options []clientv3.OpOption
	if r.isStale {
		options = append(options, clientv3.WithSerializable())
	}

	received := 0
	for batch := range slices.Chunk(keys, listedValues) {
		var gets []clientv3.Op
		for _, one := range batch {
			gets = append(gets, clientv3.OpGet(one.Key, options...))
		}
		res, err := r.cluster.API().Do(ctx, clientv3.OpTxn(nil, gets, nil))
		if err != nil {
			return
		}

		for i, answer := range res.Txn().Responses {
			for _, kv := range answer.GetResponseRange().GetKvs() { // none if the key was deleted meanwhile
				r.describeValue(batch[i], kv)
				received += len(kv.Value)
			}
		}
		if received > listedBytes {
			return
		}
	}
}

// describeValue adds a key's present state to its row.
func (r *reader) describeValue(one *row, kv *mvccpb.KeyValue) {
	value := r.previewStart(one.Key, 0, kv.Value)
	if one.IsBinary = value.After != "" && !display.IsText(kv.Value); one.IsBinary {
		value.After = ""
	}
	one.Value, one.Bytes, one.Lease, one.Revision = &value, len(kv.Value), kv.Lease, kv.ModRevision
}

// offerFolderActions adds to body the addresses of the pages that read or change the keys with a
// prefix, as far as the user may use them.
func (r *reader) offerFolderActions(ctx context.Context, body *keysPage, t *tree, prefix string) {
	if t.Allows(prefix) {
		body.Versions = r.address("versions", "key", prefix)
	}
	if len(t.Below(prefix)) == 0 {
		return
	}
	body.Live, body.Size = r.address("live", "prefix", prefix), r.address("size", "prefix", prefix)
	body.Search = r.address("search", "prefix", prefix)

	// The other pages need the right to read a whole prefix, which may be longer than this one.
	prefix, ok := t.narrowPrefix(prefix)
	if !ok {
		return
	}
	body.Changed, body.Export = r.address("changed", "prefix", prefix), r.address("export", "prefix", prefix)

	// mayWriteRange reads the user's roles through the raft log, so a part of a page skips it.
	if r.isPart || !r.mayWriteRange(ctx, folders.WithPrefix(prefix)) {
		return
	}
	body.New, body.Import = r.address("new", "prefix", prefix), r.address("import", "prefix", prefix)
	if prefix != "" { // the console refuses to delete all keys
		body.Delete = r.address("delete", "prefix", prefix)
	}
}

// listCommand returns the command that lists keys with a prefix, from a key on.
func (r *reader) listCommand(prefix, from string) string {
	const flags = " --keys-only --limit=100"
	from = strings.TrimRight(from, "\x00") // no command line can have this byte, so the list begins one key earlier
	switch end := folders.WithPrefix(prefix).End; {
	case from <= prefix:
		return r.cluster.Command("ctl get --prefix"+flags, prefix)
	case end == "":
		return r.cluster.Command("ctl get --from-key"+flags, from)
	default:
		return r.cluster.Command("ctl get"+flags, from, end)
	}
}
