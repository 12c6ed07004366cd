package offline

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// WALCommand returns the tree of commands that look into a raft log.
func WALCommand(p *command.Process) *cobra.Command {
	cmd := &cobra.Command{
		Use:     "wal COMMAND",
		Short:   "Inspect a raft log",
		Long:    "Inspects the raft log of a Dolmen or an etcd member. Dolmen and etcd use the same log format.",
		Example: "  dolmen wal dump --data-dir /var/lib/a",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return errors.New("a command is missing: " + cmd.Commands()[0].Name())
		},
	}
	cmd.AddCommand(dumpCommand(p))
	return cmd
}

// dumpCommand returns the command "wal dump".
func dumpCommand(p *command.Process) *cobra.Command {
	var (
		at   DataDirFlags
		o    DumpOptions
		form command.Format
	)
	cmd := &cobra.Command{
		Use:   "dump",
		Short: "Print a raft log record by record",
		Long: `Prints the records of a raft log with their positions. The records hold the member and cluster IDs,
snapshot markers, raft's state, and the log entries with their requests. Without --values, the
command prints only the size of each value. It prints no passwords, writes nothing, and needs little
memory even for a large log.

--kind takes the names of records (crc, metadata, snapshot, state, entry) and of the requests in
entries (put, delete_range, txn, compaction, lease_grant, lease_revoke, auth_user_add, conf_change,
and so on).

Exit status:
  0  the log is intact
  1  the log is damaged; the command prints the records before the damage, and the damage's position
  2  the command line is invalid
  3  there is no log, or it cannot be read`,
		Example: "  dolmen wal dump --data-dir /var/lib/a\n" +
			"  dolmen wal dump --wal-dir /var/lib/a/member/wal --from 1000 --to 1010\n" +
			"  dolmen wal dump --data-dir /var/lib/a --kind put,delete_range --json | jq -r .request.key",
		Args: command.OnlyFlags("data-dir"),
		RunE: func(cmd *cobra.Command, _ []string) error {
			for _, kind := range o.Kinds {
				if !slices.Contains(DumpKinds(), kind) {
					return fmt.Errorf("there is no kind %q; the kinds are: %s", kind, strings.Join(DumpKinds(), ", "))
				}
			}

			if o.To != 0 && o.To < o.From {
				return fmt.Errorf("--to %d is before --from %d", o.To, o.From)
			}
			o.JSON = form == command.FormatJSON
			return dumpLog(p, datadir.WALDir(at.data, at.wal), o)
		},
	}

	at.AddFlags(cmd)
	cmd.Flags().Uint64Var(&o.From, "from", 0, "the first index to print")
	cmd.Flags().Uint64Var(&o.To, "to", 0, "the last index to print; 0 is the end")
	cmd.Flags().StringSliceVar(&o.Kinds, "kind", nil,
		"comma-separated kinds of records and requests to print (default all)")
	cmd.Flags().BoolVar(&o.Values, "values", false, "also print the values of keys")
	form.AddFlags(cmd, command.FormatSimple, command.FormatJSON)
	return cmd
}

// dumpLog prints the raft log in dir to standard output. It adds a note on standard error if the
// end of the log may be incomplete. Its error carries the exit status: StatusFailed if the log is
// damaged or has a request that cannot be decoded, and statusUnknown for any other error.
func dumpLog(p *command.Process, dir string, o DumpOptions) error {
	summary, err := DumpLog(p.Stdout, dir, o)
	if summary.Running {
		fmt.Fprintln(p.Stderr, "note: a member has this log open; its end may be incomplete")
	}
	if summary.Torn != nil {
		fmt.Fprintf(p.Stderr, "note: a crash has torn the end, %s at offset %d; the next start truncates it\n",
			summary.Torn.Path, summary.Torn.Offset)
	}
	switch {
	case errors.Is(err, wal.ErrCorrupt), errors.Is(err, ErrBadRequest):
		return command.NewExitError(command.StatusFailed, err)
	case err != nil:
		return command.NewExitError(statusUnknown, err)
	}
	return nil
}

// DumpOptions select the records of a log to print, and the format.
type DumpOptions struct {
	// From and To are the first and the last index of the entries and snapshot records to print; To
	// 0 is the end. With either set, records that have no index are left out.
	From, To uint64
	// Kinds are names of records or of requests, out of DumpKinds; none means all.
	Kinds []string
	// Values prints the values of keys. Passwords are never printed.
	Values bool
	// JSON prints each record as a JSON object on a line of its own.
	JSON bool
}

// recordKinds returns the kinds that are not fields of a request: the types of records, and the
// kinds of entries without such a request.
func recordKinds() []string {
	return []string{
		"crc", "metadata", "snapshot", "state", "entry", "conf_change", "conf_change_v2", "empty", "unreadable",
	}
}

// DumpKinds returns the valid values of DumpOptions.Kinds: the names of records, and of requests in
// entries.
func DumpKinds() []string {
	kinds := recordKinds()
	fields := (&pb.InternalRaftRequest{}).ProtoReflect().Descriptor().Fields()
	for i := range fields.Len() {
		if d := fields.Get(i); d.Message() != nil && d.Name() != "header" {
			kinds = append(kinds, string(d.Name()))
		}
	}
	return append(kinds, siteKind)
}

// DumpSummary describes the log that DumpLog has read.
type DumpSummary struct {
	// Torn is where a crash has cut off the last record; nil if the log is complete.
	Torn *wal.TornWrite
	// Running says that a member has the log open. Its last record may be incomplete then.
	Running bool
}

// ErrBadRequest says that entries are intact, but their requests cannot be decoded.
var ErrBadRequest = errors.New("a request in the raft log cannot be read")

// DumpLog prints the raft log in dir to w. etcd or Dolmen may have written the log. Only one record
// is in memory at a time.
//
// The error is ErrNoData if there is no log. If the log is damaged, DumpLog prints the records
// before the damage and returns a *wal.CorruptionError, which matches wal.ErrCorrupt. If the
// request of an entry cannot be decoded, it continues to the end and then returns ErrBadRequest. It
// also returns errors of w and of the file system. The summary is valid even with an error: it has
// the facts that DumpLog has found until then.
func DumpLog(w io.Writer, dir string, o DumpOptions) (DumpSummary, error) {
	d := &dumper{o: o, out: bufio.NewWriter(w)}
	segments, err := wal.SegmentFiles(files.OS(), dir)
	if err != nil {
		return d.DumpSummary, fmt.Errorf("read the raft log: %w", err)
	}
	if len(segments) == 0 {
		return d.DumpSummary, fmt.Errorf("%w: %s has no raft log files", ErrNoData, dir)
	}

	// A running member holds a lock on the last segment. Try to lock it, only to learn whether a
	// member has the log open. The log is read in either case.
	switch lock, err := shareLock(segments[len(segments)-1].Path); {
	case errors.Is(err, ErrInUse):
		d.Running = true
	case err != nil:
		return d.DumpSummary, err
	default:
		if err := lock.Close(); err != nil {
			return d.DumpSummary, fmt.Errorf("unlock the raft log: %w", err)
		}
	}

	d.Torn, err = wal.Scan(dir, wal.Options{}, d.dumpRecord)
	if err == nil {
		err = d.unreadable // the error of the first request that could not be decoded, or nil
	}

	// Flush after an error too, so that the records before it are printed.
	return d.DumpSummary, errors.Join(err, d.out.Flush())
}

type dumper struct {
	DumpSummary
	o          DumpOptions
	out        *bufio.Writer
	path       string // the file of the last printed record
	unreadable error  // the error for the first entry whose request cannot be decoded
}

// dumpRecord prints a record as one line, if the options select it.
func (d *dumper) dumpRecord(r wal.Record) error {
	line := dumpLine{File: filepath.Base(r.Path), Offset: r.Offset, Record: r.TypeName()}

	// Fill in the line, and find the kind and index by which the options select records. kind is
	// the type of the record or, for an entry, of its request. Only entries and snapshot records
	// (r.Checkpoint) have an index.
	kind, index := line.Record, uint64(0)
	switch {
	case r.Metadata != nil:
		line.fields = []field{{"member", hex(r.Metadata.NodeID)}, {"cluster", hex(r.Metadata.ClusterID)}}
	case r.Checkpoint != nil:
		index = r.Checkpoint.Index
		line.Index, line.Term = &r.Checkpoint.Index, &r.Checkpoint.Term
	case r.HardState != nil:
		line.Term = new(r.HardState.GetTerm())
		line.fields = []field{
			{"vote", hex(r.HardState.GetVote())},
			{"commit", rawText(fmt.Sprint(r.HardState.GetCommit()))},
		}
	case r.Entry != nil:
		index = r.Entry.GetIndex()
		kind = d.fillEntry(&line, r.Entry)
	default: // a record of the kind crc
		line.fields = []field{{"checksum", rawText(fmt.Sprintf("%08x", r.Checksum))}}
	}

	if !d.matchesOptions(line.Record, kind, index) {
		return nil
	}
	return d.printLine(&line)
}

func hex(id uint64) rawText { return rawText(fmt.Sprintf("%x", id)) }

// fillEntry fills the line of an entry and returns the kind of its request.
func (d *dumper) fillEntry(line *dumpLine, e *raftpb.Entry) string {
	req := decodeRequest(e, d.o.Values)
	if req.Err != nil && d.unreadable == nil {
		d.unreadable = fmt.Errorf("%w: entry %d of term %d at offset %d of %s: %w",
			ErrBadRequest, e.GetIndex(), e.GetTerm(), line.Offset, line.File, req.Err)
	}
	line.Index, line.Term = new(e.GetIndex()), new(e.GetTerm())
	line.Bytes = new(len(e.GetData()))
	line.request = &req
	return req.Kind
}

// matchesOptions reports whether the options select a record. record is its type, kind that of the
// request in an entry, and index is 0 for a record without an index.
func (d *dumper) matchesOptions(record, kind string, index uint64) bool {
	if len(d.o.Kinds) > 0 && !slices.Contains(d.o.Kinds, record) && !slices.Contains(d.o.Kinds, kind) {
		return false
	}
	if d.o.From == 0 && d.o.To == 0 {
		return true
	}
	return (record == "entry" || record == "snapshot") && index >= d.o.From && (d.o.To == 0 || index <= d.o.To)
}

// dumpLine is the printed form of one record.
type dumpLine struct {
	File        string
	Offset      int64
	Record      string
	Index, Term *uint64
	Bytes       *int // the size of the request
	request     *Request
	fields      []field
}

// printLine prints a line as JSON or as text. In text, the name of a file comes once, before its
// first record.
func (d *dumper) printLine(line *dumpLine) error {
	if d.o.JSON {
		b, err := json.Marshal(line)
		if err != nil {
			return fmt.Errorf("render a record: %w", err)
		}
		_, err = d.out.Write(append(b, '\n'))
		return err
	}

	if line.File != d.path {
		d.path = line.File
		fmt.Fprintln(d.out, d.path)
	}
	_, err := fmt.Fprintf(d.out, "%10d  %-8s %s\n", line.Offset, line.Record, line)
	return err
}

// String returns the text that follows the kind of the record.
func (l *dumpLine) String() string {
	var b strings.Builder
	if l.Index != nil {
		fmt.Fprintf(&b, " index=%d", *l.Index)
	}
	if l.Term != nil {
		fmt.Fprintf(&b, " term=%d", *l.Term)
	}
	writeFields(&b, l.fields)
	if l.request != nil {
		fmt.Fprintf(&b, " %s", l.request)
	}
	return strings.TrimPrefix(b.String(), " ")
}

// MarshalJSON implements json.Marshaler. It returns one object with the position, the type and the
// fields of the record. For an entry, the fields of its request are nested under "request".
func (l *dumpLine) MarshalJSON() ([]byte, error) {
	object := jsonFields(l.fields)
	object["file"], object["offset"], object["record"] = l.File, l.Offset, l.Record
	if l.Index != nil {
		object["index"] = *l.Index
	}
	if l.Term != nil {
		object["term"] = *l.Term
	}
	if l.request != nil { // the record is an entry, for which fillEntry also sets l.Bytes
		object["kind"], object["bytes"] = l.request.Kind, *l.Bytes
		object["request"] = jsonFields(l.request.fields)
		if l.request.Err != nil {
			object["error"] = l.request.Err.Error()
		}
	}
	return json.Marshal(object)
}
