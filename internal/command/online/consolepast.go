package online

import (
	"cmp"
	"context"
	"io"
	"os"
	"strings"

	"github.com/spf13/pflag"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/internal/command"
	"github.com/dolmen-io/dolmen/internal/console"
	"github.com/dolmen-io/dolmen/internal/keyspace/past"
	"github.com/dolmen-io/dolmen/internal/keyspace/revert"
	"github.com/dolmen-io/dolmen/internal/when"
)

// consoleArchive has the flags for the archive that "console --backup" reads.
type consoleArchive struct {
	pastArchive
	flags *pflag.FlagSet // those of the archive
}

// addFlags defines the flags. Pages name a state only by its time or revision, so there are no
// flags that choose another history.
func (a *consoleArchive) addFlags(flags *pflag.FlagSet, p *command.Process) {
	quiet, form := *p, command.Format(command.FormatJSON) // this format has no progress bar
	quiet.Stdout, quiet.Stderr, quiet.Terminal = io.Discard, io.Discard, false
	quiet.StopSignals = func() <-chan os.Signal { return nil } // the console ends its pages itself
	a.process, a.format, a.processOwnsSignals = &quiet, &form, true

	a.flags = pflag.NewFlagSet("archive", pflag.ContinueOnError)
	a.flags.StringVar(&a.url, "backup", "",
		`target of the continuous backup, from which "What changed?" reads what the cluster has compacted`)
	a.flags.StringVar(&a.scratch, "scratch-dir", "", "directory for temporary files of --backup (default: the system's)")
	a.source.AddFlags(a.flags)
	flags.AddFlagSet(a.flags)
}

// repeatFlags returns the given flags, quoted for a shell. Without --backup they have no effect.
func (a *consoleArchive) repeatFlags() string {
	if a.url == "" {
		return ""
	}
	var text strings.Builder
	a.flags.VisitAll(func(f *pflag.Flag) {
		if f.Changed {
			text.WriteString(" " + command.ShellQuote([]string{"--" + f.Name + "=" + f.Value.String()}))
		}
	})
	return text.String()
}

// FindState implements console.Cluster. It returns the keys k as they were at a time or a revision.
// If the cluster no longer has that state, it reads the archive that the console's --backup names.
// If it needs an archive and none is named, it returns a *console.MissingStateError.
func (c *consoleCluster) FindState(ctx context.Context, k revert.Keys, at when.When) (*console.State, error) {
	client, err := c.openPast(ctx, k)
	if err != nil {
		return nil, err
	}
	if at.Revision > client.Current {
		return nil, rpctypes.ErrFutureRev
	}

	found, err := client.Find(ctx, past.At(at), k)
	if past.IsMissing(err) {
		return nil, &console.MissingStateError{Archive: client.BackupStatus(ctx).Target}
	}
	if err != nil {
		return nil, cmp.Or(ctx.Err(), err)
	}
	state := &console.State{State: found.State, Time: found.Time}
	if found.Saved != nil {
		state.Flags = c.archiveFlags
	}
	return state, nil
}

// openPast returns a client for one page, if the user may read the keys k.
func (c *consoleCluster) openPast(ctx context.Context, k revert.Keys) (*past.Client, error) {
	logIn := func() (past.Members, error) {
		m, err := c.openMembers()
		if err != nil {
			return past.Members{}, err
		}
		return pastMembers(m), nil
	}
	return past.Open(ctx, past.Config{
		Client: c.Client, Members: pastMembers(c.members), LogIn: logIn, Archive: c.archive, RequiresOwnCluster: true,
	}, k)
}
