package inplace

import (
	"fmt"
	"slices"
	"strings"
)

// Result is the outcome of a check, or of all checks together.
type Result string

// The results.
const (
	OK        Result = "ok"
	Failed    Result = "failed"
	Unchecked Result = "unchecked"
)

// The names of the checks. Scripts rely on them.
const (
	checkFlags        = "flags"
	checkSupervisor   = "supervisor"
	checkData         = "data"
	checkVersion      = "version"
	checkMembers      = "members"
	checkCertificates = "certificates"
	checkV2           = "v2-data"
	checkSpace        = "disk-space"
)

// Report says whether a swap will work.
type Report struct {
	// Verdict is Failed if any check has failed, and OK only if all have passed.
	Verdict Result `json:"verdict"`
	// Image is the image of Dolmen that fits, if the member runs in a container.
	Image  string  `json:"image"`
	Checks []Check `json:"checks"`
	// Notes do not prevent the swap.
	Notes []string `json:"notes"`
	// NotCovered lists the causes of a failed start that no check looks for.
	NotCovered []string `json:"not_covered"`
	Next       string   `json:"next"`
}

// Check is the result for one subject.
type Check struct {
	Name    string `json:"name"`
	Result  Result `json:"result"`
	Message string `json:"message"`
}

const notReached = "depends on another check"

// newReport returns a report in which nothing is checked, so a check that is left out cannot pass.
func newReport() *Report {
	r := &Report{Image: imageEtcd, Notes: []string{}, NotCovered: []string{
		"damage to the stored keys and log entries",
		"whether the member may open its files and ports",
		"memory",
		"tools that read etcd's files",
	}}
	for _, name := range []string{
		checkFlags, checkData, checkVersion, checkMembers, checkCertificates, checkV2, checkSpace,
	} {
		r.Checks = append(r.Checks, Check{name, Unchecked, notReached})
	}
	return r
}

// record adds a finding to a check. A check keeps its worst result, and all messages of problems.
func (r *Report) record(name string, result Result, format string, args ...any) {
	found := Check{name, result, fmt.Sprintf(format, args...)}
	i := slices.IndexFunc(r.Checks, func(c Check) bool { return c.Name == name })
	switch {
	case i < 0:
		r.Checks = append(r.Checks, found)
	case r.Checks[i].Message == notReached || r.Checks[i].Result == OK:
		r.Checks[i] = found
	case result != OK:
		r.Checks[i].Message += "\n" + found.Message
		r.Checks[i].Result = worse(r.Checks[i].Result, result)
	}
}

func worse(a, b Result) Result {
	if a == Failed || b == OK {
		return a
	}
	return b
}

// String returns the report for people.
func (r *Report) String() string {
	var text strings.Builder
	for _, c := range r.Checks {
		head := fmt.Sprintf("%-13s %-10s ", c.Name, c.Result)
		fmt.Fprintln(&text, head+strings.ReplaceAll(c.Message, "\n", "\n"+strings.Repeat(" ", len(head))))
	}
	text.WriteString("\n")
	for _, note := range r.Notes {
		fmt.Fprintln(&text, "Note:", note)
	}
	fmt.Fprintf(&text, "Not covered: %s.\n\n", strings.Join(r.NotCovered, "; "))

	verdict := map[Result]string{
		OK:        "This member is ready for the swap.",
		Failed:    "The swap will not work.",
		Unchecked: "It is unknown whether the swap will work.",
	}[r.Verdict]
	fmt.Fprintf(&text, "%s Nothing was changed.\nNext: %s\n", verdict, r.Next)
	return text.String()
}
