package online

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math"
	"strings"
	"text/tabwriter"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/prefix"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

const (
	// prefixNumbersWidth is the width of the columns after a prefix.
	prefixNumbersWidth = 70
	// prefixOtherLines is the number of lines of a page that are no prefixes.
	prefixOtherLines = 5
	// minPrefixName is the width of a prefix in a narrow window, which cuts the last columns.
	minPrefixName = 32
)

// showPrefixes shows the page of "top --prefixes", and refreshes it in the window until the user
// quits. If the output is no terminal, or with --once or --json, it prints a single page.
func (f *topFlags) showPrefixes(p *command.Process, m *remote.Client) error {
	if window := command.WindowOf(p.Stdout); window != nil && !f.once && f.format != command.FormatJSON {
		return p.RunInterruptible(context.Background(), func(ctx context.Context) error {
			return refreshWindow(ctx, window, f.interval, func(ctx context.Context, width, height int) (string, error) {
				page, err := m.FetchPrefixes(ctx)
				if err != nil {
					return "", err
				}
				rows := max(height-prefixOtherLines-len(page.Drops()), 1)
				page.Prefixes = page.Prefixes[:min(len(page.Prefixes), rows)]
				var text bytes.Buffer
				err = writePrefixes(&text, page, max(width-prefixNumbersWidth, minPrefixName))
				return text.String(), err
			})
		})
	}

	page, err := m.FetchPrefixes(context.Background())
	if err != nil {
		return err
	}
	if f.format == command.FormatJSON {
		return json.NewEncoder(p.Stdout).Encode(withDrops(page))
	}
	return writePrefixes(p.Stdout, page, math.MaxInt)
}

// prefixReport is the output of "top --prefixes --json".
type prefixReport struct {
	*protocol.PrefixPage
	Dropped []droppedLimit `json:"dropped_limits,omitempty"`
}

// droppedLimit is a prefix.Drop with its rules as in the flag.
type droppedLimit struct {
	Rule    string       `json:"rule"`
	Drops   prefix.Limit `json:"drops"`
	From    []string     `json:"from"`
	ToKeep  string       `json:"to_keep"`
	IfMeant string       `json:"if_meant"`
}

func withDrops(page *protocol.PrefixPage) prefixReport {
	report := prefixReport{PrefixPage: page}
	for _, d := range page.Drops() {
		report.Dropped = append(report.Dropped, droppedLimit{
			Rule: d.Rule.String(), Drops: d.Lost, From: d.From,
			ToKeep: d.Keeping().String(), IfMeant: d.Waiving().String(),
		})
	}
	return report
}

// writePrefixes writes a page of "top --prefixes" as a summary and a table. A prefix longer than
// nameWidth characters is cut to that length, and followed by "...".
func writePrefixes(out io.Writer, p *protocol.PrefixPage, nameWidth int) error {
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	counting := ""
	if p.Counting {
		counting = "; the member is still counting"
	}
	counts := fmt.Sprintf("prefixes: %d, rules: %d", p.Tracked, len(p.Rules))
	if p.Rules == nil { // only administrators get them
		counts = fmt.Sprintf("prefixes that you may read: %d", p.Tracked)
	}
	fmt.Fprintf(w, "%s; %s%s\n", display.ReplaceUnprintable(p.Member), counts, counting)
	if len(p.Unmatched) > 0 {
		fmt.Fprintln(w, "rules without keys:", display.ReplaceUnprintable(strings.Join(p.Unmatched, " ")))
	}
	for _, d := range p.Drops() {
		fmt.Fprintln(w, display.ReplaceUnprintable(d.String()))
	}

	fmt.Fprintln(w, "\nPREFIX\tSIZE\tOLD\tKEYS\tWRITES/S\tREFUSED\tUSED\tLIMIT")
	for _, u := range p.Prefixes {
		used, limit := "-", "-"
		if u.Limit != nil {
			limit = u.Limit.String()
		}
		if u.Full {
			used = "full"
		} else if share := u.Share(); share > 0 {
			used = fmt.Sprintf("%.0f%%", math.Floor(100*share))
		}
		fmt.Fprintf(w, "%s\t%s\t%s\t%d\t%.1f\t%d\t%s\t%s\n", display.TruncateName(u.Label(), nameWidth),
			units.FormatBytes(u.Bytes), units.FormatBytes(u.OldBytes), u.Keys, u.WritesPerSecond, u.Refused,
			used, limit)
	}
	return w.Flush()
}
