package online

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math"
	"os"
	"strconv"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/spf13/cobra"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/telemetry"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// topFlags are the flags of "top" for the form of its output.
type topFlags struct {
	format   command.Format
	interval time.Duration
	once     bool
	prefixes bool
}

// TopCommand returns the command "top".
func TopCommand(p *command.Process) *cobra.Command {
	var f topFlags
	cmd := &cobra.Command{
		Use:   "top",
		Short: "Show the keys, clients and requests that keep a cluster busy",
		Long: `Shows the keys, clients, users and methods with the most requests or bytes in the last minute, and
the clients with the most open watches, streams and leases. It also shows the slowest requests and
the largest responses, as many as fit in the window. The display refreshes until you press q or
Ctrl-C. If the output is not a terminal, the command prints once.

The command finds all members through the endpoints, and sums their counts. Requests of more than
512 KiB are counted exactly, and smaller ones are estimated from a sample. While authentication is
on, the command needs an administrator, but --prefixes shows any user the prefixes that it may read.
The connection flags and environment variables are the same as etcdctl's: ETCDCTL_ENDPOINTS,
ETCDCTL_USER and so on.`,
		Example: "  dolmen top\n  dolmen top --endpoints 10.0.0.1:2379 --interval 5s\n  dolmen top --user root:password --once\n" +
			"  dolmen top --json | jq .clients",
		Args: command.OnlyFlags("endpoints"),
		RunE: func(cmd *cobra.Command, _ []string) error {
			a, err := readLogin(cmd, p)
			if err != nil {
				return err
			}
			m, err := remote.LogIn(a)
			if err != nil {
				return command.Failure(a.ExplainFailure(cmd.Context(), err))
			}
			if f.prefixes {
				err = f.showPrefixes(p, m)
			} else {
				err = f.showTop(p, m)
			}
			return command.Failure(a.ExplainFailure(cmd.Context(), err))
		},
	}
	addAccessFlags(cmd.Flags(), accessFlags()...)
	f.format.AddFlags(cmd, command.FormatSimple, command.FormatTable, command.FormatJSON)
	cmd.Flags().Bool("watch", false, "has no effect, because top refreshes in a terminal by default")
	cmd.Flags().DurationVar(&f.interval, "interval", 2*time.Second, "time between two refreshes")
	cmd.Flags().BoolVar(&f.once, "once", false, "print one page and exit")
	cmd.Flags().BoolVar(&f.prefixes, "prefixes", false,
		"show key prefixes instead of requests, each with its exact size, key count, write rate and limit "+
			"(see --prefix-limits); the column OLD is the space that a compaction would free")
	return cmd
}

// showTop refreshes a page in the window until the user quits. If the output is no terminal, or
// with --once or --json, it prints a single page.
func (f *topFlags) showTop(p *command.Process, m *remote.Client) error {
	if window := command.WindowOf(p.Stdout); window != nil && !f.once && f.format != command.FormatJSON {
		return p.RunInterruptible(context.Background(), func(ctx context.Context) error {
			return refreshWindow(ctx, window, f.interval, func(ctx context.Context, width, height int) (string, error) {
				page, err := m.FetchTop(ctx)
				if err != nil {
					return "", err
				}
				fitted := fitToWindow(page, height)
				nameWidth := max(width-numbersWidth, minName)
				var text bytes.Buffer
				err = writeTop(&text, fitted, nameWidth)
				return text.String(), err
			})
		})
	}

	page, err := m.FetchTop(context.Background())
	if err != nil {
		return err
	}
	if f.format == command.FormatJSON {
		return json.NewEncoder(p.Stdout).Encode(page)
	}
	shortened := truncateLists(page, func(length int) int { return min(length, topRows) })
	return writeTop(p.Stdout, shortened, math.MaxInt) // without a window, names are not cut
}

// minInterval is the shortest refresh interval. It keeps "top" itself from loading the member.
const minInterval = 100 * time.Millisecond

// refreshWindow draws a new page in w once per interval. next returns the text of that page for the
// present size of w. refreshWindow returns nil when the user quits or ctx ends, and otherwise the
// first error.
func refreshWindow(
	ctx context.Context, w *command.Window, interval time.Duration,
	next func(ctx context.Context, width, height int) (string, error),
) error {
	ctx, quit := context.WithCancel(ctx)
	defer quit()
	restore, err := command.QuitByKey(os.Stdin, quit)
	if err != nil {
		return err
	}
	defer func() {
		restore()
		_, _ = io.WriteString(w, "\n") // later output begins below the page
	}()
	ticker := time.NewTicker(max(interval, minInterval))
	defer ticker.Stop()
	for {
		width, height := w.Size()
		page, err := next(ctx, width, height)
		if ctx.Err() != nil {
			return nil //nolint:nilerr // the user has quit
		}
		if err != nil {
			return err
		}
		if err := w.Draw(page, height); err != nil {
			return err
		}
		select {
		case <-ctx.Done():
			return nil
		case <-ticker.C:
		}
	}
}

const (
	// topRows is how many rows each list gets where there is no window.
	topRows = 8
	// maxKey is how much of a key is shown, and minName how much of a name in the narrowest window,
	// in characters.
	maxKey, minName = 60, 8
	// numbersWidth is the width of the columns with numbers after a name.
	numbersWidth = 27
)

// truncateLists returns a page with shorter lists. rows returns the number of rows to keep of a
// list with this length. It is called for each list, in the order in which they are shown.
func truncateLists(p *telemetry.TopPage, rows func(length int) int) *telemetry.TopPage {
	page, r := *p, *p.Report
	page.Report = &r
	for _, list := range []*[]telemetry.NameStats{&page.Members, &r.Prefixes, &r.Clients, &r.Users, &r.Methods} {
		*list = (*list)[:rows(len(*list))]
	}
	page.Holders = page.Holders[:rows(len(page.Holders))]
	for _, list := range []*[]telemetry.RequestStats{&r.Slowest, &r.Largest} {
		*list = (*list)[:rows(len(*list))]
	}
	return &page
}

// fitToWindow returns a page whose lists are cut to fit into a window of height lines. The lists
// share the lines evenly: each in turn gets one more row while there is room.
func fitToWindow(p *telemetry.TopPage, height int) *telemetry.TopPage {
	lengths := listLengths(p)
	rows := make([]int, len(lengths)) // how many rows of each list are shown

	freeLines := height - 1 // without the first line, which describes the members
	for addedRow := true; addedRow; {
		addedRow = false
		for i, length := range lengths {
			lines := 1 // the lines that one more row of this list needs
			if rows[i] == 0 {
				lines = 3 // the first row also needs an empty line and the heads of the columns
			}
			if rows[i] < length && lines <= freeLines {
				rows[i]++
				freeLines -= lines
				addedRow = true
			}
		}
	}

	// truncateLists calls the function once for each list, in the same order as in lengths.
	nextList := 0
	return truncateLists(p, func(int) int {
		shown := rows[nextList]
		nextList++
		return shown
	})
}

// listLengths returns the length of each list of a page, in the order of truncateLists.
func listLengths(p *telemetry.TopPage) (lengths []int) {
	// truncateLists serves only to visit the lists. It does not change p.
	truncateLists(p, func(length int) int {
		lengths = append(lengths, length)
		return length
	})
	return lengths
}

// writeTop writes a page as text: a summary line, and a table for each list that is not empty. In
// the tables of request rates, it cuts names to nameWidth characters.
func writeTop(out io.Writer, p *telemetry.TopPage, nameWidth int) error {
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	notShown := ""
	if len(p.NotShown) > 0 {
		notShown = "; not shown: " + display.ReplaceUnprintable(strings.Join(p.NotShown, ", "))
	}
	fmt.Fprintf(w, "%s, the last %d seconds; %d watches on %d streams, %d behind, %d events waiting%s\n",
		display.ReplaceUnprintable(p.Member), p.Seconds, p.Watches.Watches, p.Watches.Streams, p.Watches.Behind,
		p.Watches.Waiting, notShown)

	// The tables of request rates. The page has totals for p.Seconds, which may be 0.
	seconds := max(p.Seconds, 1)
	for _, list := range []struct {
		title string
		hot   []telemetry.NameStats
	}{
		{"MEMBER", p.Members},
		{"KEYS BELOW", p.Prefixes},
		{"CLIENT", p.Clients},
		{"USER", p.Users},
		{"METHOD", p.Methods},
	} {
		if len(list.hot) == 0 {
			continue
		}
		fmt.Fprintf(w, "\n%s\tREQUESTS/S\tBYTES/S\n", list.title)
		for _, h := range list.hot {
			fmt.Fprintf(w, "%s\t%.0f\t%s\n", display.TruncateName(h.Name, nameWidth),
				float64(h.Requests)/float64(seconds), units.FormatBytes(h.Bytes/seconds))
		}
	}

	if len(p.Holders) > 0 {
		fmt.Fprint(w, "\nHELD BY\tWATCHES\tSTREAMS\tLEASES\n")
	}
	for _, h := range p.Holders {
		fmt.Fprintf(w, "%s\t%d\t%d\t%d\n", display.TruncateName(h.Name, nameWidth), h.Watches, h.Streams, h.Leases)
	}

	// The tables of single requests.
	for _, list := range []struct {
		title string
		all   []telemetry.RequestStats
	}{{"SLOWEST", p.Slowest}, {"LARGEST", p.Largest}} {
		if len(list.all) == 0 {
			continue
		}
		fmt.Fprintf(w, "\n%s\tTOOK\tKEYS\tBYTES\tCLIENT\tUSER\tKEY\n", list.title)
		for _, s := range list.all {
			key := display.TruncateName(s.Key, maxKey)
			if s.End != "" {
				key += " to " + display.TruncateName(s.End, maxKey)
			}
			keys := "-" // for a request that is not about keys
			if s.Keys >= 0 {
				keys = strconv.FormatInt(s.Keys, 10)
			}
			fmt.Fprintf(w, "%s\t%v\t%s\t%s\t%s\t%s\t%s\n", display.ReplaceUnprintable(s.Method),
				s.Took.Round(10*time.Microsecond), keys, units.FormatBytes(s.Bytes),
				display.ReplaceUnprintable(s.Client), display.ReplaceUnprintable(s.User), key)
		}
	}
	return w.Flush()
}
