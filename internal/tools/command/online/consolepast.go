package online

import (
	"context"
	"io"
	"strings"

	"github.com/spf13/pflag"

	"github.com/dolmen-io/dolmen/internal/backup/reader"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/command/backup"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/past"
)

// consoleArchive has the flags for the archive that "console --backup" reads.
type consoleArchive struct {
	process      *command.Process
	source       backup.Source
	url, scratch string
	flags        *pflag.FlagSet // those of the archive
}

// addFlags defines the flags. Pages name a state only by its time or revision, so there are no
// flags that choose another history.
func (a *consoleArchive) addFlags(flags *pflag.FlagSet, p *command.Process) {
	a.process = p
	a.flags = pflag.NewFlagSet("archive", pflag.ContinueOnError)
	a.flags.StringVar(&a.url, "backup", "",
		"archive of the continuous backup; the page \"What changed?\" reads compacted history from there")
	a.flags.StringVar(&a.scratch, "scratch-dir", "", "directory for temporary files of --backup (default: the system's)")
	a.source.AddFlags(a.flags)
	flags.AddFlagSet(a.flags)
}

// newArchive returns the archive that the flags name, nil without --backup. A wrong setting fails only
// the pages that read the archive.
func (a *consoleArchive) newArchive() *past.Archive {
	if a.url == "" {
		return nil
	}

	options, badSetting := a.source.TargetOptions(a.process.Environ)
	return past.NewArchive(func(ctx context.Context, read past.ReadFunc) error {
		if badSetting != nil {
			return badSetting
		}
		opened, err := reader.Open(ctx, a.url, options, io.Discard, backup.Args(a.process.Args))
		if err != nil {
			return err
		}
		opened.RefusesSuspect = true
		return read(ctx, opened, func() {})
	}, a.source.History(), a.scratch)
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
