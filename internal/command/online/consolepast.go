package online

import (
	"context"
	"io"
	"os"
	"strings"
	"time"

	"github.com/spf13/pflag"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/internal/command"
	"github.com/dolmen-io/dolmen/internal/console"
	"github.com/dolmen-io/dolmen/internal/keyspace/revert"
	"github.com/dolmen-io/dolmen/internal/when"
)

// consoleArchive is the archive that "console --backup" reads for all its browsers.
type consoleArchive struct {
	pastArchive
	flags *pflag.FlagSet // those of the archive
	// reading lets one page at a time replay the archive, which needs the memory of a member.
	reading chan struct{}
}

// addFlags defines the flags. Pages name a state only by its time or revision, so there are no
// flags that choose another history.
func (a *consoleArchive) addFlags(flags *pflag.FlagSet, p *command.Process) {
	quiet, form := *p, command.Format(command.FormatJSON) // this format has no progress bar
	quiet.Stdout, quiet.Stderr, quiet.Terminal = io.Discard, io.Discard, false
	quiet.StopSignals = func() <-chan os.Signal { return nil } // the console ends its pages itself
	a.process, a.format, a.processOwnsSignals = &quiet, &form, true
	a.reading = make(chan struct{}, 1)

	a.flags = pflag.NewFlagSet("archive", pflag.ContinueOnError)
	a.flags.StringVar(&a.url, "backup", "",
		`target of the continuous backup, from which "What changed?" reads what the cluster has compacted`)
	a.flags.StringVar(&a.scratch, "scratch-dir", "", "directory for temporary files of --backup (default: the system's)")
	a.source.AddFlags(a.flags)
	flags.AddFlagSet(a.flags)
}

// repeatFlags returns the given flags, quoted for a shell.
func (a *consoleArchive) repeatFlags() string {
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
	// An archive does not check permissions. So a read at the cluster's current revision first
	// proves that the user may read the keys.
	now, err := c.ReadHeader(ctx, k, currentRevision)
	if err != nil {
		return nil, err
	}
	if at.Revision > now.Revision {
		return nil, rpctypes.ErrFutureRev
	}

	// Pages of one session may run at once, so each has its own pastClient. This one is given no
	// archive to read, which makes findState look only in the cluster.
	past := &pastClient{
		Client: c.Client, access: c.access, members: c.members, archive: &pastArchive{}, current: now.Revision,
	}

	// findState is shared with commands, so it takes the time or revision in the form of a flag.
	flag := stateFlag{name: "to", text: at.String(), when: at, parsedAt: time.Now()}
	found, err := past.findState(ctx, flag, k)
	if err == nil {
		return &console.State{State: found.state(), Time: found.Time}, nil
	}
	if !isMissing(err) {
		return nil, err
	}

	// The cluster does not have the state. Ask the members for the status of their backup, which
	// names the archive and the timeline to which they write.
	if past.userClient, err = c.openMembers(); err != nil {
		return nil, err
	}
	status := past.backupStatus(ctx)
	if c.archive == nil || c.archive.url == "" {
		return nil, &console.MissingStateError{Archive: status.Target}
	}

	// Only one page at a time reads the archive, because that needs as much memory as a member.
	select {
	case c.archive.reading <- struct{}{}:
		defer func() { <-c.archive.reading }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}

	// The archive may have several clusters and timelines. Follow selects those of the running
	// cluster, by their IDs in the archive. archive.cluster is another ID, the one that raft uses.
	// It makes the read refuse a state of a different cluster.
	archive := c.archive.pastArchive // a copy, because all pages share c.archive
	archive.cluster = now.ClusterId
	archive.source.Follow(status.Cluster, status.Line)
	if found, err = archive.readState(ctx, flag, k); err != nil {
		return nil, err
	}
	return &console.State{State: found.state(), Time: found.Time, Flags: c.archive.repeatFlags()}, nil
}
