package diagnosis

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestGolden compares what "dolmen status" reports for each mishap in each setup with the files in
// testdata. After an intended change, "make docs" rewrites them.
func TestGolden(t *testing.T) {
	t.Parallel()
	texts := catalog{}
	report := func(changes ...change) (names []string) {
		s := newScene(3)
		for _, c := range changes {
			c.apply(s.members[2])
		}
		for _, p := range s.report().Problems {
			names = append(names, texts.add(p))
		}
		return names
	}

	var out strings.Builder
	out.WriteString("# The problems of each setup. problems.txt has their texts.\n")
	usual := map[string][]string{}
	for _, setup := range setups() {
		usual[setup.name] = report(setup)
		fmt.Fprintln(&out, strings.Join(append([]string{setup.name + ":"}, usual[setup.name]...), " "))
	}

	out.WriteString("\n# The problems that a mishap adds to a setup, or removes (-). * stands for the other setups.\n")
	for _, mishap := range mishaps() {
		var parts []string
		for _, setup := range setups() {
			effect := describeEffect(usual[setup.name], report(setup, mishap))
			if parts == nil {
				parts = []string{"*: " + effect}
			} else if parts[0] != "*: "+effect {
				parts = append(parts, setup.name+": "+effect)
			}
		}
		fmt.Fprintf(&out, "%s\n\t%s\n", mishap.name, strings.Join(parts, "\n\t"))
	}

	requireText(t, "testdata/situations.txt", func(string) string { return out.String() })
	requireText(t, "testdata/problems.txt", func(string) string { return texts.String() })
	for _, p := range Problems() {
		require.True(t, p.found == nil || texts[p.Key] != nil, "no mishap causes %s", p.Key)
	}
}

// describeEffect returns the names that were added, and with a minus those that were removed.
func describeEffect(before, after []string) string {
	names := slices.DeleteFunc(slices.Clone(after), func(name string) bool { return slices.Contains(before, name) })
	for _, name := range before {
		if !slices.Contains(after, name) {
			names = append(names, "-"+name)
		}
	}
	return cmp.Or(strings.Join(names, " "), "nothing")
}

// catalog has the different forms of each problem, by its key. A form is a list of fields.
type catalog map[string][][]string

// add returns the name of the form of a problem, as in member-down.2.
func (c catalog) add(p Reported) string {
	form := []string{
		"severity: " + p.Severity, "member: " + p.Member, "page: " + p.Page, "sentence: " + p.Sentence,
		"advice: " + p.Advice, "in the console: " + p.adviceAtMember, "command: " + p.Command,
		fmt.Sprint("first try: ", p.isFirstTry), "if lost: " + p.IfLostAdvice, "command if lost: " + p.IfLost,
		"settings: " + strings.Trim(fmt.Sprint(p.Settings), "[]"),
	}
	at := slices.IndexFunc(c[p.Problem], func(known []string) bool { return slices.Equal(known, form) })
	if at < 0 {
		at, c[p.Problem] = len(c[p.Problem]), append(c[p.Problem], form)
	}
	return fmt.Sprintf("%s.%d", p.Problem, at+1)
}

// String lists each form by its differences from the most similar earlier one.
func (c catalog) String() string {
	var out strings.Builder
	for _, p := range Problems() {
		forms := c[p.Key]
		for i, form := range forms {
			head, fields := "", slices.DeleteFunc(slices.Clone(form), func(field string) bool {
				return strings.HasSuffix(field, ": ") || field == "first try: false"
			})
			for j, earlier := range forms[:i] {
				other := slices.DeleteFunc(slices.Clone(form), func(f string) bool {
					return slices.Contains(earlier, f)
				})
				if len(strings.Join(other, "")) < len(strings.Join(fields, "")) {
					head, fields = fmt.Sprintf(" is like %d, but", j+1), other
				}
			}

			fmt.Fprintf(&out, "%s.%d%s\n", p.Key, i+1, head)
			for _, field := range fields {
				fmt.Fprintf(&out, "\t%s\n", strings.TrimSpace(field))
			}
		}
	}
	return out.String()
}
