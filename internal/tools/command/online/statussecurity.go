package online

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"text/tabwriter"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// statusUnchecked is the exit status of "status --security" if it has no result. As for "check", it
// differs from that of a finding, so that a job can tell when to repeat the command.
const statusUnchecked = 3

// securityReport is the output of "status --security".
type securityReport struct {
	// State is Open if a check that is not accepted has found a gap. Otherwise it is Unknown if any
	// check is incomplete, even an accepted one, and Closed if all are complete.
	State  protocol.Exposure `json:"state"`
	Checks []securityResult  `json:"checks"`
	// Unchecked has the members for which a check has no result.
	Unchecked []uncheckedMember `json:"unchecked"`
}

type securityResult struct {
	diagnosis.SecurityResult
	// Accepted says that --accept names the check.
	Accepted bool `json:"accepted"`
}

type uncheckedMember struct {
	Member string `json:"member"`
	Reason string `json:"reason"`
}

// checkSecurityFlags returns an error if --accept names an unknown check, or if the flags conflict.
// It also trims the names in c.accepted and converts them to lower case.
func (c *statusCall) checkSecurityFlags() error {
	var keys []string
	for _, check := range diagnosis.SecurityChecks() {
		keys = append(keys, check.Key)
	}
	for i, key := range c.accepted {
		c.accepted[i] = strings.ToLower(strings.TrimSpace(key))
		if !slices.Contains(keys, c.accepted[i]) {
			return fmt.Errorf("--accept: there is no check %q; there are %s", key, strings.Join(keys, ", "))
		}
	}

	switch {
	case c.security && c.watch:
		return errors.New("--security checks once; remove --watch")
	case !c.security && len(c.accepted) > 0:
		return errors.New("--accept names checks of --security; add that flag")
	}
	return nil
}

// runSecurity runs "status --security": it checks the members for security gaps, prints the report,
// and returns the exit status. After an error, also one of printing, the caller ignores that status
// and exits with statusUnchecked.
func (c *statusCall) runSecurity(ctx context.Context) (int, error) {
	survey, err := c.surveyOnce(ctx)
	if err != nil {
		return statusUnchecked, err
	}
	survey.ProbeSecurity(ctx)

	report := newSecurityReport(survey.Cluster, c.accepted)
	exit := command.StatusOK
	switch report.State {
	case protocol.Open:
		exit = command.StatusFailed
	case protocol.Unknown:
		exit = statusUnchecked
	}
	return exit, c.form.Print(c.Stdout, report, report.describe(widthOf(c.Stdout)))
}

// newSecurityReport evaluates all security checks for a cluster. accepted has the keys of the
// checks that --accept names.
//
// The report is Open if a check that is not accepted has found a gap. Otherwise it is Unknown if
// any check, even an accepted one, is incomplete. Otherwise it is Closed.
func newSecurityReport(cluster *diagnosis.Cluster, accepted []string) *securityReport {
	report := &securityReport{State: protocol.Closed, Unchecked: []uncheckedMember{}}
	unknown := map[string]bool{}
	for _, r := range cluster.CheckSecurity() {
		result := securityResult{r, slices.Contains(accepted, r.Key)}
		report.Checks = append(report.Checks, result)
		for _, label := range r.Unknown {
			unknown[label] = true
		}

		// An Open check is incomplete too if it has no result for some member. And a check can be
		// Unknown although r.Unknown is empty: without the member list, members may be missing.
		isIncomplete := r.State == protocol.Unknown || len(r.Unknown) > 0
		switch {
		case r.State == protocol.Open && !result.Accepted:
			report.State = protocol.Open
		case isIncomplete && report.State != protocol.Open:
			report.State = protocol.Unknown
		}
	}

	for _, m := range cluster.Members {
		if unknown[m.Label()] {
			report.Unchecked = append(report.Unchecked, uncheckedMember{m.Label(), cluster.ExplainUnknown(m)})
		}
	}
	return report
}

// describe returns the report as text. It begins with a table of all checks. Then come advice for
// each open check that is not accepted, and the reason for each member that was not fully checked.
func (r *securityReport) describe(width int) string {
	names := func(labels []string) string {
		if len(labels) == 0 {
			return "-"
		}
		return display.ReplaceUnprintable(strings.Join(labels, ","))
	}

	var text strings.Builder
	table := tabwriter.NewWriter(&text, 0, 0, 2, ' ', 0)
	fmt.Fprintln(table, "CHECK\tSTATE\tOPEN AT\tUNKNOWN AT")
	for _, check := range r.Checks {
		state := string(check.State)
		if check.Accepted && check.State == protocol.Open {
			state = "accepted"
		}
		fmt.Fprintf(table, "%s\t%s\t%s\t%s\n", check.Key, state, names(check.Open), names(check.Unknown))
	}
	_ = table.Flush() // a strings.Builder does not fail

	for _, check := range r.Checks {
		if check.State == protocol.Open && !check.Accepted {
			fmt.Fprintf(&text, "\n%s: %s.\n%s\n", check.Key, check.Sentence, wrapText("  ", check.Advice+".", width))
		}
	}
	for _, m := range r.Unchecked {
		sentence := fmt.Sprintf("Member %s was not fully checked: %s.", m.Member, m.Reason)
		fmt.Fprintf(&text, "\n%s\n", wrapText("", display.ReplaceUnprintable(sentence), width))
	}

	if r.State == protocol.Closed {
		text.WriteString("\nAll members have passed.\n")
	}
	return text.String()
}
