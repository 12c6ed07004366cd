// Package transfer exports the keys of a running cluster to a file, and imports such files. It uses
// only etcd's API, and never has all values in memory. docs/export.md describes the file.
package transfer

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
)

// formatVersion is the value of the field dolmen_export in a file.
const formatVersion = 1

// Export writes keys to a file.
type Export struct {
	Client *revert.Client
	Keys   revert.Keys
	// Revision is that of the exported state, 0 for the current one.
	Revision int64
	// Leased also exports keys that have a lease. They belong to running clients, as locks do.
	Leased bool
	// Omit, if not nil, reports whether a key is left out.
	Omit func(*mvccpb.KeyValue) bool
}

// Exported counts what an Export has written.
type Exported struct {
	Revision int64 `json:"revision"`
	Keys     int   `json:"keys"`
	Bytes    int64 `json:"bytes"` // of the keys and values
	// Leased counts the keys that were left out because of their lease, and Omitted those of Omit.
	Leased  int `json:"skipped_leased"`
	Omitted int `json:"omitted,omitempty"`
}

// Write writes the file to w, with the keys in ascending order. It writes nothing unless the
// revision can be read. After a later error, the file lacks its end, so Import refuses it. The
// result then counts the keys that were read before the error, even if they have not reached w.
func (e Export) Write(ctx context.Context, w io.Writer) (Exported, error) {
	header, err := e.Client.ReadHeader(ctx, e.Keys, e.Revision)
	if err != nil {
		return Exported{}, err
	}
	if e.Revision == 0 {
		e.Revision = header.Revision
	}
	return e.WriteKeys(w, func(fn func(*mvccpb.KeyValue) error) error {
		return e.Client.ReadAll(ctx, e.Keys, e.Revision, fn)
	})
}

// WriteKeys is Write for the keys that read passes to its argument. It ignores e.Client.
func (e Export) WriteKeys(w io.Writer, read func(func(*mvccpb.KeyValue) error) error) (Exported, error) {
	done := Exported{Revision: e.Revision}
	out := bufio.NewWriterSize(w, 64<<10) // it keeps the first error for later writes and for Flush
	fmt.Fprintf(out, `{"dolmen_export": %d, "revision": %d, `, formatVersion, done.Revision)

	// Import.Prune must know of which prefix the file has all keys without a lease.
	isWhole := e.Keys == revert.WithPrefix("")
	if start := e.Keys.Start; e.Keys == revert.WithPrefix(start) && display.IsText([]byte(start)) {
		isWhole = true
		quoted, _ := json.Marshal(start) // it cannot fail for a string
		fmt.Fprintf(out, `"prefix": %s, `, quoted)
	}
	fmt.Fprintln(out, `"keys": [`)
	records := recordWriter{out: out}
	err := read(func(kv *mvccpb.KeyValue) error {
		switch {
		case e.Omit != nil && e.Omit(kv):
			done.Omitted++
			isWhole = isWhole && kv.Lease != 0
		case kv.Lease != 0 && !e.Leased:
			done.Leased++
		default:
			done.Keys++
			done.Bytes += int64(len(kv.Key) + len(kv.Value))
			return records.write(kv)
		}
		return nil
	})
	if err != nil {
		return done, err
	}

	if done.Keys > 0 { // the last record has no line end yet
		fmt.Fprintln(out)
	}
	if isWhole {
		fmt.Fprintln(out, "]}")
	} else {
		fmt.Fprintln(out, `], "incomplete": "it is not for --prune"}`)
	}
	return done, out.Flush()
}

// record is a key in a file. The fields that end in base64 are for bytes that JSON cannot hold.
type record struct {
	Key         *string `json:"key,omitempty"`
	KeyBase64   []byte  `json:"key_base64,omitempty"`
	Value       *string `json:"value,omitempty"`
	ValueBase64 []byte  `json:"value_base64,omitempty"`
	Lease       string  `json:"lease,omitempty"` // hexadecimal, as etcdctl prints it
}

// recordWriter writes the items of the list of keys, each on a line.
type recordWriter struct {
	out       io.Writer
	line      bytes.Buffer
	separator string
}

// write writes a key as one line, but without the line end. The next call begins with the comma and
// the line end, because the last record must have no comma.
func (w *recordWriter) write(kv *mvccpb.KeyValue) error {
	var r record
	r.Key, r.KeyBase64 = encodeBytes(kv.Key)
	r.Value, r.ValueBase64 = encodeBytes(kv.Value)
	if kv.Lease != 0 {
		r.Lease = fmt.Sprintf("%016x", uint64(kv.Lease))
	}

	w.line.Reset()
	w.line.WriteString(w.separator)
	w.separator = ",\n"
	encoder := json.NewEncoder(&w.line)
	encoder.SetEscapeHTML(false)
	if err := encoder.Encode(r); err != nil {
		return err
	}
	_, err := w.out.Write(bytes.TrimSuffix(w.line.Bytes(), []byte("\n")))
	return err
}

// encodeBytes returns bytes either as text or as binary. Control characters count as binary, so
// that printing a file cannot control a terminal.
func encodeBytes(b []byte) (text *string, binary []byte) {
	if !display.IsText(b) {
		return nil, b
	}
	return new(string(b)), nil
}
