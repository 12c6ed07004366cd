package online

import (
	"context"
	"os"
	"os/signal"
	"slices"
	"syscall"

	"github.com/spf13/pflag"

	"github.com/dolmen-io/dolmen/internal/backup/reader"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/command/backup"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/past"
)

// pastArchive has the flags for the archive of the continuous backup. From it, "history", "diff"
// and "undo" read the history that the cluster has compacted.
type pastArchive struct {
	process *command.Process
	source  backup.Source
	url     string // empty without an archive
	scratch string // the directory for temporary files; empty means the system's
	typed   []typedValue
	format  *command.Format // of the command's result
}

// typedValue is the exact value of a flag that names states. It means the same when it is typed
// later, unlike "14:03" or "10m".
type typedValue struct{ flag, exact string }

// addFlags defines the flags. format is the format of the command's result.
func (a *pastArchive) addFlags(flags *pflag.FlagSet, p *command.Process, format *command.Format) {
	a.process, a.format = p, format
	flags.StringVar(&a.url, "backup", "",
		"target of the continuous backup, to read what the cluster has compacted: s3://bucket/prefix or a directory")
	flags.StringVar(&a.scratch, "scratch-dir", "", "directory for temporary files (default: the system's)")
	a.source.AddFlags(flags)
	a.source.AddTimelineFlags(flags)
}

// newArchive returns the archive that the flags name, nil without --backup.
func (a *pastArchive) newArchive() *past.Archive {
	if a.url == "" {
		return nil
	}
	return past.NewArchive(a.open, a.source.History(), a.scratch)
}

// open opens the archive and calls read with it. Meanwhile SIGINT and SIGTERM cancel the context of
// read instead of ending the process, so that no temporary files are left behind.
func (a *pastArchive) open(ctx context.Context, read past.ReadFunc) error {
	// RunInterruptible catches signals, and they stay caught after it returns. So their default
	// action is restored here.
	defer signal.Reset(os.Interrupt, syscall.SIGTERM)
	return a.process.RunInterruptible(ctx, func(ctx context.Context) error {
		opened, eraseProgress, err := a.source.OpenForRestore(ctx, a.process, a.url, *a.format)
		if err != nil {
			return err
		}
		opened.Call = backup.Args(a.writeExactTimes(a.process.Args))
		endProgress := makeProgressEndable(opened, eraseProgress)
		defer endProgress()
		return read(ctx, opened, endProgress)
	})
}

// makeProgressEndable returns a function that erases the progress bar of an archive and keeps it
// from being drawn again, for example between the lines of a command's output. To that end, it
// replaces opened.Progress. end may be called more than once.
func makeProgressEndable(opened *reader.Archive, erase func()) (end func()) {
	isEnded := false
	draw := opened.Progress // nil if no progress is shown
	opened.Progress = func(step string, done, total int64) {
		if !isEnded && draw != nil {
			draw(step, done, total)
		}
	}
	return func() {
		if !isEnded {
			isEnded = true
			erase()
		}
	}
}

// suggestArchive returns advice for history that the cluster has compacted: to repeat the command
// with the target of the continuous backup.
func (c *pastClient) suggestArchive(ctx context.Context) string {
	return c.describeArchive(c.BackupStatus(ctx).Target)
}

// describeArchive is suggestArchive for a target, which is empty if it is unknown.
func (c *pastClient) describeArchive(target string) string {
	if target == "" {
		return "If the cluster has a continuous backup, add its target, as in --backup s3://bucket/prefix"
	}
	args := backup.Args(c.archive.writeExactTimes(c.archive.process.Args))
	return "The continuous backup may have it; type:\n  " + args.WithFlag("backup", target)
}

// writeExactTimes returns the arguments of a call with exact dates and times, so that they mean the
// same when they are typed later.
func (a *pastArchive) writeExactTimes(args []string) []string {
	args = slices.Clone(args)
	for _, v := range a.typed {
		args = backup.SetFlag(args, v.flag, v.exact)
	}
	return args
}
