package online

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/signal"
	"path"
	"regexp"
	"sync/atomic"
	"syscall"

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/past"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
)

// editCall is a call of "edit".
type editCall struct {
	*command.Process
	format command.Format
	yes    bool

	in   io.Reader
	conn *past.Connection
	// kept is the file with an edited text that is not known to be in the cluster, or "".
	kept string
	// isEditing is true while the editor runs.
	isEditing atomic.Bool
}

// EditCommand returns the command "edit".
func EditCommand(p *command.Process) *cobra.Command {
	c := &editCall{Process: p}
	cmd := &cobra.Command{
		Use:   "edit KEY",
		Short: "Change the value of a key in an editor",
		Long: `Opens the value of an existing key in $VISUAL, $EDITOR or vi. When the editor has ended, the command
shows the difference, asks for confirmation, and writes the value. The key keeps its lease.

Nothing is written if another client has changed the key meanwhile, if the editor fails, or if the
file is empty. The command then names a file that holds your text. It refuses binary values. If the
value had no line break at its end, it does not get one. The command works with etcd clusters too.`,
		Example: "  dolmen edit /app/config\n  VISUAL='code --wait' dolmen edit /app/config --context prod",
		Args:    command.OneArgument("key"),
		RunE: func(cmd *cobra.Command, args []string) error {
			c.in = cmd.InOrStdin()
			hadTerminal := command.IsTerminal(c.in)
			connected, stop := signal.NotifyContext(cmd.Context(), syscall.SIGHUP)
			defer stop()
			cmd.SetContext(connected)

			filtered := *p
			filtered.StopSignals = func() <-chan os.Signal { return c.awaitStop(connected) }
			err := withConnection(cmd, &filtered, func(ctx context.Context, conn *past.Connection) error {
				c.conn = conn
				return c.edit(ctx, args[0])
			})

			// Without a terminal, the user would not learn of a file that may hold a secret.
			if c.kept != "" && (connected.Err() != nil || hadTerminal != command.IsTerminal(c.in)) {
				c.removeDraft()
			}
			if c.kept != "" {
				return command.Failure(fmt.Errorf("%w\nYour text is in %s", err, command.Quote(c.kept)))
			}
			return err
		},
	}
	addAccessFlags(cmd.Flags(), accessFlags()...)
	c.format.AddFlags(cmd, command.FormatSimple, command.FormatJSON)
	cmd.Flags().BoolVarP(&c.yes, "yes", "y", false, "do not ask before the value is written")
	return cmd
}

// awaitStop returns a channel for the first signal that stops the command before ctx ends. As in
// Git, Ctrl-C belongs to the editor while that runs.
func (c *editCall) awaitStop(ctx context.Context) <-chan os.Signal {
	signals, stops := c.StopSignals(), make(chan os.Signal, 1)
	go func() {
		for ctx.Err() == nil {
			select {
			case <-ctx.Done():
			case s := <-signals:
				if s != os.Interrupt || !c.isEditing.Load() {
					stops <- s
					return
				}
			}
		}
	}()
	return stops
}

// editRecord is the result of "edit" as JSON.
type editRecord struct {
	IsChanged bool  `json:"changed"`
	Revision  int64 `json:"revision"` // at which the key was last written
}

// edit changes one key. c.kept is set only if it returns an error.
func (c *editCall) edit(ctx context.Context, key string) error {
	old, err := c.readKey(ctx, key)
	if err != nil {
		return err
	}
	if c.kept, err = writeDraft(old); err != nil {
		return fmt.Errorf("write the file for the editor: %w", err)
	}

	editorErr := c.runEditor()
	value, err := os.ReadFile(c.kept)
	if err == nil {
		value = trimAddedLineBreak(old.Value, trimAddedMark(old.Value, value))
	}
	isSame := bytes.Equal(value, old.Value)
	if isSame || len(value) == 0 {
		c.removeDraft()
	}
	switch {
	case editorErr != nil || err != nil:
		return fmt.Errorf("nothing was changed: %w", cmp.Or(editorErr, err))
	case isSame:
		return c.format.Print(c.Stdout, editRecord{Revision: old.ModRevision},
			"The value is unchanged. If your editor is still open, "+
				"add its flag for waiting to EDITOR, as in code --wait.\n")
	case len(value) == 0:
		return errors.New("nothing was changed, because the file is empty; to store an empty value, use dolmen ctl put")
	}

	if err := c.confirm(ctx, old, value); err != nil {
		return err
	}
	revision, err := c.write(ctx, old, value)
	if err != nil {
		return err
	}
	c.removeDraft()
	return c.format.Print(c.Stdout, editRecord{true, revision},
		fmt.Sprintf("Wrote %s at revision %d.\n", quoteKey(old.Key), revision))
}

// readKey returns a key whose value an editor can change without damage.
func (c *editCall) readKey(ctx context.Context, key string) (*mvccpb.KeyValue, error) {
	res, err := patientKV{c.conn.Client}.Get(ctx, key)
	switch {
	case err != nil:
		return nil, err
	case len(res.Kvs) == 0:
		return nil, fmt.Errorf("there is no key %s; find it with dolmen ls, or create it with dolmen ctl put",
			command.Quote(key))
	case !display.IsText(res.Kvs[0].Value):
		return nil, errors.New("the value is binary or has control characters, which an editor would damage; " +
			"use dolmen export and dolmen import")
	}
	return res.Kvs[0], nil
}

var fileExtension = regexp.MustCompile(`^\.\w{1,10}$`)

// writeDraft writes a value to a temporary file, whose extension tells the editor its syntax. The
// file has a private directory, because editors write copies beside it.
func writeDraft(kv *mvccpb.KeyValue) (string, error) {
	extension := path.Ext(string(kv.Key))
	if !fileExtension.MatchString(extension) {
		extension = ".txt"
		if isDocument(kv.Value) {
			extension = ".json"
		}
	}

	dir, err := os.MkdirTemp("", "dolmen-edit-")
	if err != nil {
		return "", err
	}
	file := path.Join(dir, "value"+extension)
	if err := os.WriteFile(file, kv.Value, 0o600); err != nil {
		return "", errors.Join(err, os.RemoveAll(dir))
	}
	return file, nil
}

// isDocument reports whether a value is an object or an array in JSON.
func isDocument(value []byte) bool { return bytes.ContainsAny(value, "{[") && json.Valid(value) }

func (c *editCall) removeDraft() {
	if err := os.RemoveAll(path.Dir(c.kept)); err != nil {
		fmt.Fprintln(c.Stderr, "Warning:", err)
	}
	c.kept = ""
}

// runEditor opens c.kept in the user's editor, and waits for its end. As in Git, a shell
// interprets the variable, which may have arguments.
func (c *editCall) runEditor() error {
	editor := cmp.Or(command.Getenv(c.Environ, "VISUAL"), command.Getenv(c.Environ, "EDITOR"), "vi")
	c.isEditing.Store(true)
	defer c.isEditing.Store(false)
	cmd := exec.Command("sh", "-c", "trap : INT; "+editor+` "$1"`, "sh", c.kept) // the shell outlasts Ctrl-C too
	cmd.Stdout, cmd.Stderr = c.format.Messages(c.Process), c.Stderr
	if command.IsTerminal(c.in) { // other input has the answer to the question
		cmd.Stdin = c.in
	}
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("the editor %q has failed: %w", editor, err)
	}
	return nil
}

// trimAddedMark removes a byte order mark that an editor has added.
func trimAddedMark(old, edited []byte) []byte {
	mark := []byte("\ufeff")
	if bytes.HasPrefix(old, mark) {
		return edited
	}
	return bytes.TrimPrefix(edited, mark)
}

// trimAddedLineBreak removes the line break that editors add at the end of a file. It would become
// a part of a value such as a password.
func trimAddedLineBreak(old, edited []byte) []byte {
	if bytes.HasSuffix(old, []byte("\n")) {
		return edited
	}
	if trimmed, found := bytes.CutSuffix(edited, []byte("\r\n")); found && !bytes.HasSuffix(old, []byte("\r")) {
		return trimmed
	}
	return bytes.TrimSuffix(edited, []byte("\n"))
}

// confirm prints the difference, and asks unless --yes is given.
func (c *editCall) confirm(ctx context.Context, old *mvccpb.KeyValue, value []byte) error {
	messages := c.format.Messages(c.Process)
	list := changeList{out: messages, values: true}
	change := revert.Change{Before: old, After: &mvccpb.KeyValue{Key: old.Key, Value: value}}
	if err := list.printStep(revert.Step{Change: change}); err != nil {
		return err
	}
	if isDocument(old.Value) && !json.Valid(value) {
		fmt.Fprintln(messages, "Warning: the value was valid JSON, and the new one is not.")
	}
	if c.yes {
		return ctx.Err()
	}
	return awaitConfirmation(ctx, messages, c.in, c.conn.Access)
}

// write replaces the value of a key that is still as in old, and returns the revision of the write.
func (c *editCall) write(ctx context.Context, old *mvccpb.KeyValue, value []byte) (int64, error) {
	key := string(old.Key)
	res, err := c.conn.Send(ctx, clientv3.OpTxn(
		[]clientv3.Cmp{clientv3.Compare(clientv3.ModRevision(key), "=", old.ModRevision)},
		[]clientv3.Op{clientv3.OpPut(key, string(value), clientv3.WithLease(clientv3.LeaseID(old.Lease)))},
		[]clientv3.Op{clientv3.OpGet(key, clientv3.WithCountOnly())}))
	switch {
	case err != nil && rpcerr.IsRefused(err):
		return 0, fmt.Errorf("nothing was changed: %w", err)
	case err != nil:
		return 0, fmt.Errorf("the value may or may not have been written: %w", err)
	case res.Txn().Succeeded:
		return res.Txn().Header.Revision, nil
	case res.Txn().Responses[0].GetResponseRange().GetCount() == 0:
		return 0, errors.New("nothing was changed, because the key was deleted meanwhile, or its lease has ended")
	}
	return 0, errors.New("nothing was changed, because another client has changed the key meanwhile; edit it again")
}
