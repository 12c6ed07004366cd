package online

import (
	"io"
	"os"
	"strings"

	"github.com/spf13/pflag"

	"github.com/dolmen-io/dolmen/internal/command"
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
