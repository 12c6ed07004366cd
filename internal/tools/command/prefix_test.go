package command

import (
	"bytes"
	"fmt"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/stretchr/testify/require"
)

// TestKeyArguments: --prefix takes a value, or marks the key as a prefix, as in etcdctl.
func TestKeyArguments(t *testing.T) {
	t.Parallel()
	for line, want := range map[string]string{
		"a":                         `"a" false`,
		"--prefix a":                `"a" true`,
		"--prefix=a --to 1":         `"a" true`,
		"--to 1 -y --prefix a":      `"a" true`,
		"--prefix ":                 `"" true`,
		"--prefix=":                 `"" true`,
		"--prefix -a":               `"-a" true`,
		"--prefix true":             `"true" true`,
		"--prefix --":               `"--" true`,
		"--prefix=--to":             `"--to" true`,
		"--to --prefix a":           `"a" false`,
		"a --prefix":                `"a" true`,
		" --prefix":                 `"" true`,
		"a --prefix --to 1":         `"a" true`,
		"--prefix --to=1 a":         `"a" true`,
		"--prefix -y -- -a":         `"-a" true`,
		"--prefix -- --prefix":      `"--prefix" true`,
		"a --prefix=true":           `"a" true`,
		"a --prefix=false":          `"a" false`,
		"--prefix":                  "the key is missing",
		"--prefix --yes":            "the key is missing",
		"":                          "the key is missing",
		"a --prefix b":              "takes one key or --prefix",
		"--prefix a b":              "takes one key or --prefix",
		"--to day 14:03 --prefix a": "needs quotes",
		"--prefix a --to day 14:03": "needs quotes",
	} {
		var out bytes.Buffer
		var keys KeyArguments
		cmd := &cobra.Command{Use: "do", RunE: func(cmd *cobra.Command, args []string) error {
			key, isPrefix, err := keys.Parse(cmd, args)
			fmt.Fprintf(&out, "%q %v", key, isPrefix)
			return err
		}}
		keys.AddFlag(cmd.Flags())
		cmd.Flags().String("to", "", "")
		cmd.Flags().BoolP("yes", "y", false, "")
		p := &Process{Stdout: &out, Stderr: &out}
		root := p.NewRootCommand()
		root.AddCommand(cmd)
		p.Run(root, strings.Split("do "+line, " "))
		require.Contains(t, out.String(), want, line)
	}
}

// TestHelp: commands are listed by their groups, and a command's own flags come first.
func TestHelp(t *testing.T) {
	t.Parallel()
	help := func(args ...string) string {
		var out bytes.Buffer
		p := &Process{Stdout: &out}
		root := p.NewRootCommand()
		run := func(*cobra.Command, []string) {}
		put := &cobra.Command{Use: "put", Run: run}
		for _, name := range []string{"bucket", "cacert", "to"} {
			put.Flags().String(name, "", "")
		}
		SetSection(put.Flags(), S3Flags, "bucket")
		SetSection(put.Flags(), ConnectionFlags, "cacert")
		AddGroup(root, "Keys", put, &cobra.Command{Use: "get", Run: run})
		require.Equal(t, Outcome{}, p.Run(root, args))
		return out.String()
	}
	require.Regexp(t, `\nKeys:\n  put +\n  get +\n\nOther commands:\n  help `, help("help"))
	require.Regexp(t, `(?s)\nFlags:\n.*--to .*TLS and users:\n +--cacert .*S3:\n +--bucket `, help("put", "--help"))
}

// TestShellQuoteKeepsKeys: a repeated command line has its keys and users, but no secrets.
func TestShellQuoteKeepsKeys(t *testing.T) {
	t.Parallel()
	for _, line := range []string{
		"history /app/storage-secret-name --prefix=/image-secret-key-1 --user=root --from-user root",
		"put age-secret-name AGE-SECRET-KEY-1QQ", "put --lease=1 age-secret-a -- age-secret-b",
		"undo --prefix age-secret-name --prefix=app:age-secret-name", "put --prev-kv storage-secret-name a",
	} {
		require.Equal(t, line, ShellQuote(strings.Fields(line)))
	}
	require.Equal(t, `'--user=***' --password '***' --identity '***'`,
		ShellQuote(strings.Fields("--user=root:pw --password pw --identity AGE-SECRET-KEY-1QQ")))
}
