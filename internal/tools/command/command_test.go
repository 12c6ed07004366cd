package command

import (
	"bytes"
	"context"
	"errors"
	"os"
	"syscall"
	"testing"

	"github.com/spf13/cobra"
	"github.com/stretchr/testify/require"
)

// TestRun: each kind of an error ends the process in its own way.
func TestRun(t *testing.T) {
	for _, tc := range []struct {
		name string
		err  error
		want Outcome
		errs string
	}{
		{"dolmen", nil, Outcome{}, ""},
		{"dolmen", NewExitError(3, errors.New("a\x1b[2J")), Outcome{Status: 3}, "Error: a�[2J\n"},
		{"dolmen", NewExitError(3, nil), Outcome{Status: 3}, ""},
		{"dolmen", SignalError(syscall.SIGTERM), Outcome{Signal: syscall.SIGTERM}, ""},
		{"dolmen", errors.New("no such flag"), Outcome{Status: StatusUsage},
			"Error: no such flag\nSee 'dolmen do --help'.\n"},
		{EtcdName, errors.New("no such flag"), Outcome{Status: StatusFailed},
			"Error: no such flag\nSee 'etcd do --help'.\n"},
	} {
		var errs bytes.Buffer
		p := &Process{Name: tc.name, Stderr: &errs}
		root := p.NewRootCommand()
		root.AddCommand(&cobra.Command{Use: "do", RunE: func(*cobra.Command, []string) error { return tc.err }})
		require.Equal(t, tc.want, p.Run(root, []string{"do"}))
		require.Equal(t, tc.errs, errs.String())
	}
}

// TestSuggestFlag: the error for an unknown flag names one that is like it.
func TestSuggestFlag(t *testing.T) {
	for typed, want := range map[string]string{
		"--dryrun":   "Error: unknown flag: --dryrun; did you mean --dry-run?\n",
		"--Dry_Run":  "Error: unknown flag: --Dry_Run; did you mean --dry-run?\n",
		"--at=5":     "Error: unknown flag: --at; did you mean --to?\n",
		"--nonsense": "Error: unknown flag: --nonsense\n",
		"-x":         "Error: unknown shorthand flag: 'x' in -x\n",
	} {
		var errs bytes.Buffer
		p := &Process{Name: "dolmen", Stderr: &errs}
		root := p.NewRootCommand()
		cmd := &cobra.Command{Use: "do", RunE: func(*cobra.Command, []string) error { return nil }}
		cmd.Flags().Bool("dry-run", false, "")
		cmd.Flags().String("to", "", "")
		root.AddCommand(cmd)
		require.Equal(t, Outcome{Status: StatusUsage}, p.Run(root, []string{"do", typed}))
		require.Equal(t, want+"See 'dolmen do --help'.\n", errs.String())
	}
}

// TestInterruptible: a signal cancels what a command does, which may still succeed.
func TestInterruptible(t *testing.T) {
	signals := make(chan os.Signal, 1)
	signals <- syscall.SIGINT
	p := &Process{StopSignals: func() <-chan os.Signal { return signals }}
	err := p.RunInterruptible(t.Context(), func(ctx context.Context) error {
		<-ctx.Done()
		return ctx.Err()
	})
	require.ErrorIs(t, err, context.Canceled)
	require.NoError(t, p.RunInterruptible(t.Context(), func(context.Context) error { return nil }))
}

// TestFlags: --json is short for a format, other formats are refused, and a list of endpoints may
// have spaces.
func TestFlags(t *testing.T) {
	parse := func(args ...string) (form Format, endpoints []string, err error) {
		cmd := &cobra.Command{}
		form.AddFlags(cmd, FormatSimple, "table", FormatJSON)
		cmd.Flags().StringSliceVar(&endpoints, "endpoints", nil, "")
		AllowSpaces(cmd.Flags(), "endpoints")
		if err = cmd.ParseFlags(args); err == nil {
			err = cmd.PreRunE(cmd, nil)
		}
		return form, endpoints, err
	}
	form, endpoints, err := parse("--endpoints", "a:1, b:2 ,")
	require.NoError(t, err)
	require.Equal(t, Format(FormatSimple), form)
	require.Equal(t, []string{"a:1", "b:2"}, endpoints)
	form, _, err = parse("--json")
	require.NoError(t, err)
	require.Equal(t, Format(FormatJSON), form)
	_, _, err = parse("--json=maybe")
	require.Error(t, err)
	_, _, err = parse("-w", "xml")
	require.EqualError(t, err, "--write-out=xml is not a format; give simple, table or json")
}

// TestArguments: the error for a misplaced argument shows the command line that was probably meant,
// without passwords.
func TestArguments(t *testing.T) {
	cmd := &cobra.Command{Use: "do"}
	require.NoError(t, OnlyFlags("file")(cmd, nil))
	require.EqualError(t, OnlyFlags("file")(cmd, []string{"a b", "c"}),
		"do takes only flags; type:\n  do --file 'a b'")
	require.EqualError(t, OnlyFlags()(cmd, []string{"help"}), "use the flag --help instead of \"help\"")
	require.NoError(t, OneArgument("file")(cmd, []string{"a"}))
	require.EqualError(t, OneArgument("file")(cmd, nil), "the file is missing; type:\n  do FILE")
	require.EqualError(t, OneArgument("file")(cmd, []string{"a", "b"}),
		"do takes one file at a time, but has also got b")
	require.Equal(t, `--user '***' 'it'\''s'`, ShellQuote([]string{"--user", "root:secret", "it's"}))
}

func TestGetenv(t *testing.T) {
	environ := []string{"AB=1", "A=b=c", "B="}
	require.Equal(t, "b=c", Getenv(environ, "A"))
	require.Empty(t, Getenv(environ, "B"))
	require.Empty(t, Getenv(environ, "C"))
}
