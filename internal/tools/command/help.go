package command

import (
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// AddGroup adds commands that the help lists together, below a title and in this order.
func AddGroup(root *cobra.Command, title string, commands ...*cobra.Command) {
	names := make([]string, len(commands))
	for i, cmd := range commands {
		cmd.GroupID, names[i] = title, cmd.Name()
	}
	root.AddGroup(&cobra.Group{ID: title, Title: title})
	root.AddCommand(commands...)

	// cobra sorts commands by their names.
	if root.Annotations == nil {
		root.Annotations = map[string]string{}
	}
	root.Annotations[title] = strings.Join(names, " ")
}

// printUsage prints the part of a command's help that follows its description.
func printUsage(cmd *cobra.Command) error {
	var text strings.Builder
	switch {
	case !cmd.HasParent():
		text.WriteString("Usage:\n  dolmen [flags of a member]\n  dolmen COMMAND\n")
	case cmd.HasAvailableSubCommands():
		fmt.Fprintf(&text, "Usage:\n  %s COMMAND\n", cmd.CommandPath())
	default:
		fmt.Fprintf(&text, "Usage:\n  %s\n", cmd.UseLine())
	}
	if cmd.HasExample() {
		fmt.Fprintf(&text, "\nExamples:\n%s\n", cmd.Example)
	}
	if cmd.HasAvailableSubCommands() {
		writeCommands(&text, cmd)
	}
	// The root's flags are those of a member. cobra does not know them; "dolmen --help" lists them.
	if cmd.HasParent() {
		writeFlags(&text, cmd.LocalFlags())
	}

	_, err := io.WriteString(cmd.OutOrStderr(), text.String())
	return err
}

// ListCommands returns the part of the help that lists the commands of root.
func ListCommands(root *cobra.Command) string {
	var text strings.Builder
	writeCommands(&text, root)
	return text.String()
}

// writeCommands lists the subcommands of parent, group by group. Those without a group come last.
func writeCommands(out io.Writer, parent *cobra.Command) {
	others := &cobra.Group{Title: "Commands"} // its empty ID matches the commands without a group
	if len(parent.Groups()) > 0 {
		others.Title = "Other commands"
	}
	for _, group := range append(slices.Clone(parent.Groups()), others) {
		commands := slices.DeleteFunc(slices.Clone(parent.Commands()), func(cmd *cobra.Command) bool {
			return cmd.GroupID != group.ID || !isListed(cmd)
		})

		// Restore the order in which the commands were passed to this package's AddGroup, which has
		// stored their names in the annotation. Commands without a group keep cobra's order.
		order := strings.Fields(parent.Annotations[group.ID])
		slices.SortStableFunc(commands, func(a, b *cobra.Command) int {
			return slices.Index(order, a.Name()) - slices.Index(order, b.Name())
		})

		if len(commands) > 0 {
			fmt.Fprintf(out, "\n%s:\n", group.Title)
		}
		for _, cmd := range commands {
			fmt.Fprintf(out, "  %-*s %s\n", cmd.NamePadding(), cmd.Name(), cmd.Short)
		}
	}
	fmt.Fprintf(out, "\n\"%s COMMAND --help\" describes a command.\n", parent.CommandPath())
}

// isListed reports whether the help lists a command. cobra does not count "help" as available.
func isListed(cmd *cobra.Command) bool { return cmd.IsAvailableCommand() || cmd.Name() == "help" }

// The titles of the sections in which the help lists flags.
const (
	ownFlags        = "Flags"
	ConnectionFlags = "Flags for the connection, TLS and users"
	S3Flags         = "Flags for S3"
)

// sectionAnnotation is the annotation of a flag that has the title of its section.
const sectionAnnotation = "dolmen_section"

// SetSection makes the help list some flags in a section after the command's own flags.
func SetSection(flags *pflag.FlagSet, title string, names ...string) {
	for _, name := range names {
		if err := flags.SetAnnotation(name, sectionAnnotation, []string{title}); err != nil {
			panic(err) // only without such a flag
		}
	}
}

// writeFlags lists flags by their sections. A flag without a section is listed under ownFlags.
func writeFlags(out io.Writer, flags *pflag.FlagSet) {
	for _, title := range []string{ownFlags, ConnectionFlags, S3Flags} {
		section := pflag.NewFlagSet(title, pflag.ContinueOnError)
		section.SortFlags = flags.SortFlags
		flags.VisitAll(func(f *pflag.Flag) {
			titles := f.Annotations[sectionAnnotation]
			if titles == nil {
				titles = []string{ownFlags}
			}
			if slices.Contains(titles, title) {
				section.AddFlag(f)
			}
		})
		if section.HasAvailableFlags() {
			fmt.Fprintf(out, "\n%s:\n%s\n", title, strings.TrimRight(section.FlagUsages(), " \n"))
		}
	}
}
