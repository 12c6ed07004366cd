package online

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strconv"
	"sync"

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/api/v3/authpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/protocol/refusal"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/folders"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/past"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
)

// lsCall is a call of "ls".
type lsCall struct {
	*command.Process
	format    command.Format
	separator string
}

// LsCommand returns the command "ls".
func LsCommand(p *command.Process) *cobra.Command {
	c := &lsCall{Process: p}
	cmd := &cobra.Command{
		Use:   "ls [PREFIX]",
		Short: "List one level of folders and keys",
		Long: `Lists the keys that begin with PREFIX, each with the size of its value and its lease. Keys that have
a further slash are summed up as a folder, with their number. If PREFIX matches only the folder of
that name, the command lists the folder's content.

A user sees the keys that its roles allow it to read. With --json, each row is an object on a line
of its own. The command works with etcd clusters too.`,
		Example: "  dolmen ls\n  dolmen ls /app/\n  dolmen ls /app/ --context prod --json",
		Args:    cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			prefix := append(args, "")[0]
			return withConnection(cmd, p, func(ctx context.Context, conn *past.Connection) error {
				return c.list(ctx, conn, prefix)
			})
		},
	}
	addAccessFlags(cmd.Flags(), accessFlags()...)
	c.format.AddFlags(cmd, command.FormatSimple, command.FormatTable, command.FormatJSON)
	cmd.Flags().StringVar(&c.separator, "separator", "/", `the text that ends a folder; "" lists all keys`)
	return cmd
}

// withConnection connects to the cluster of a command, and calls use until a signal arrives.
func withConnection(cmd *cobra.Command, p *command.Process, use func(context.Context, *past.Connection) error) error {
	a, err := readLogin(cmd, p)
	if err != nil {
		return err
	}
	conn, err := past.Connect(a)
	if err != nil {
		return newFailure(a.ExplainFailure(cmd.Context(), err))
	}
	defer func() { _ = conn.Close() }() // no request is in flight
	return newFailure(p.RunInterruptible(cmd.Context(), func(ctx context.Context) error {
		return a.ExplainFailure(ctx, use(ctx, conn))
	}))
}

// patientKV reads with the timeout of a client, and waits while a rate limit refuses it.
type patientKV struct{ *revert.Client }

// Get implements clientv3.KV.
func (kv patientKV) Get(ctx context.Context, key string, options ...clientv3.OpOption) (*clientv3.GetResponse, error) {
	res, err := kv.Send(ctx, clientv3.OpGet(key, options...))
	return res.Get(), err
}

// levelPage is the number of entries of a level that are read together.
const levelPage = 500

// level is the first page of the entries below a prefix, and the tree that has the further ones.
type level struct {
	tree    *folders.Tree
	entries []folders.Entry
	next    string
}

// readLevel lists what the user may read below a prefix. It reads the user's roles only if the
// cluster denies the whole prefix.
func readLevel(ctx context.Context, conn *past.Connection, prefix, separator string) (l level, err error) {
	l.tree = &folders.Tree{Client: patientKV{conn.Client}, Ranges: []folders.Range{{}}, Separator: separator}
	l.entries, l.next, err = l.tree.List(ctx, prefix, "", levelPage)
	user := findCaller(conn.Access)
	if user == "" || !errors.Is(err, rpctypes.ErrPermissionDenied) {
		return l, err
	}

	reading, cancel := context.WithTimeout(ctx, conn.Timeout)
	defer cancel()
	if l.tree.Ranges, err = folders.ReadAllowedRanges(reading, conn.Auth, user, authpb.READ); err != nil {
		return l, err
	}
	if len(l.tree.Below(prefix)) == 0 {
		return l, rpctypes.ErrPermissionDenied
	}
	l.entries, l.next, err = l.tree.List(ctx, prefix, "", levelPage)
	return l, err
}

// list prints the level below a prefix, page by page.
func (c *lsCall) list(ctx context.Context, conn *past.Connection, prefix string) error {
	l, err := readLevel(ctx, conn, prefix, c.separator)
	if err == nil && len(l.entries) == 1 && l.entries[0].IsFolder && l.entries[0].Key == prefix+c.separator {
		prefix += c.separator
		l.entries, l.next, err = l.tree.List(ctx, prefix, "", levelPage)
	}
	switch {
	case err != nil:
		return err
	case len(l.entries) == 0:
		fmt.Fprintf(c.Stderr, "No key begins with %s.\n", command.Quote(prefix))
		return nil
	case c.format != command.FormatJSON:
		fmt.Fprintf(c.Stdout, lsColumns, "KEYS", "SIZE", "LEASE", "NAME")
	}

	for {
		rows, err := readRows(ctx, conn.Client, l)
		if err == nil {
			err = c.printRows(rows)
		}
		if err != nil || l.next == "" {
			return err
		}
		if l.entries, l.next, err = l.tree.List(ctx, prefix, l.next, levelPage); err != nil {
			return err
		}
	}
}

// lsRow is a key or a folder, also in JSON. It names its key as an export does.
type lsRow struct {
	Key       string `json:"key,omitempty"`
	KeyBase64 []byte `json:"key_base64,omitempty"`
	IsFolder  bool   `json:"folder"`
	Keys      int64  `json:"keys"` // 1 for a key; 0 if the entry was deleted after it was listed
	Size      *int64 `json:"size,omitempty"`
	Lease     string `json:"lease,omitempty"`
}

// parallelCounts is the number of folders that are counted at a time, which hides the round trips.
const parallelCounts = 16

// readRows counts the folders of a page, and reads the sizes and leases of its keys.
func readRows(ctx context.Context, client *revert.Client, l level) ([]lsRow, error) {
	rows := make([]lsRow, len(l.entries))
	var keys []*mvccpb.KeyValue
	var keyRows, folderRows []*lsRow
	for i, e := range l.entries {
		rows[i] = lsRow{Key: e.Key, IsFolder: e.IsFolder}
		if e.IsFolder {
			folderRows = append(folderRows, &rows[i])
		} else {
			keys, keyRows = append(keys, &mvccpb.KeyValue{Key: []byte(e.Key)}), append(keyRows, &rows[i])
		}
	}

	// etcd's API tells the size of a value only with the value.
	const currentRevision = 0
	err := client.CompareEach(ctx, currentRevision, keys, func(c revert.Change) error {
		row := keyRows[0]
		keyRows = keyRows[1:]
		if c.Before != nil {
			row.Keys, row.Size = 1, new(int64(len(c.Before.Value)))
		}
		if lease := c.Before.GetLease(); lease != 0 {
			row.Lease = fmt.Sprintf("%016x", uint64(lease))
		}
		return nil
	})
	if err != nil {
		return nil, err
	}

	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	var counting sync.WaitGroup
	for first := range min(parallelCounts, len(folderRows)) {
		counting.Go(func() {
			for i := first; i < len(folderRows) && ctx.Err() == nil; i += parallelCounts {
				var err error
				folderRows[i].Keys, err = l.tree.Count(ctx, folderRows[i].Key)
				if refusal.ReasonOf(err) == refusal.Rate { // the other counts have used up a low rate
					i -= parallelCounts
				} else if err != nil {
					fail(err)
				}
			}
		})
	}

	counting.Wait()
	return rows, context.Cause(ctx)
}

// lsColumns has fixed widths and the name last, so that all pages line up.
const lsColumns = "%9s  %9s  %-16s  %s\n"

func (c *lsCall) printRows(rows []lsRow) error {
	out := bufio.NewWriter(c.Stdout) // it keeps the first error for Flush
	encoder := json.NewEncoder(out)
	for _, row := range rows {
		key := []byte(row.Key)
		switch {
		case row.Keys == 0:
		case c.format == command.FormatJSON:
			if !display.IsText(key) {
				row.Key, row.KeyBase64 = "", key
			}
			if err := encoder.Encode(row); err != nil {
				return err
			}
		case row.IsFolder:
			fmt.Fprintf(out, lsColumns, strconv.FormatInt(row.Keys, 10), "-", "-", quoteKey(key))
		default:
			fmt.Fprintf(out, lsColumns, "-", units.FormatBytes(*row.Size), cmp.Or(row.Lease, "-"), quoteKey(key))
		}
	}
	return out.Flush()
}
