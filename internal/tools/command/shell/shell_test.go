package shell

import (
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// TestMain acts as the shell if the test binary has its name.
func TestMain(m *testing.M) {
	if filepath.Base(os.Args[0]) == Name {
		os.Exit(Run(&command.Process{Args: os.Args[1:], Environ: os.Environ(), Stdout: os.Stdout, Stderr: os.Stderr}))
	}
	m.Run()
}

// TestLikeARealShell compares the output and the exit status with those of /bin/sh.
func TestLikeARealShell(t *testing.T) {
	ours, err := os.Executable()
	require.NoError(t, err)
	run := func(path string, args ...string) (stdout, stderr string, status int) {
		var out, errs strings.Builder
		cmd := exec.CommandContext(t.Context(), path, args...)
		cmd.Args[0], cmd.Stdout, cmd.Stderr = Name, &out, &errs
		cmd.Env = append(os.Environ(), "WORD=a#'b", "SPACED=a  b", "EMPTY=", "STARRED=pass*word")
		_ = cmd.Run() // the status is compared
		return out.String(), errs.String(), cmd.ProcessState.ExitCode()
	}
	compare := func(args ...string) {
		wantOut, wantErrs, wantStatus := run("/bin/sh", args...)
		out, errs, status := run(ours, args...)
		require.Equal(t, wantOut, out, args)
		require.Equal(t, wantStatus, status, args)
		if !strings.Contains(errs, "this image has only") && wantStatus < 128 { // shells have own words
			require.Equal(t, wantErrs, errs, args)
		}
	}

	const show = "printf '<%s>' "
	for _, text := range []string{
		show + "--endpoints=http://127.0.0.1:2379 \t endpoint health\n",
		show + `'a  "$b' "c  'd" e\ f '' "" a#b a~ größe A=b "\$\"\\\a" '|| exit 1'`,
		show + `root:$WORD ${WORD}x "$SPACED" $EMPTY "$EMPTY" $UNSET. '$WORD'`,
		show + "a \\\n b\\\nc",
		`A=$SPACED WORD=new B= printenv A WORD B`,
		`WORD=new ` + show + `$WORD`,
		`sh -c 'exit 7'`,
		`sh -c 'exit 7' || exit 1`,
		`false||exit 0`,
		show + `a || exit 1`,
		`no-such-program`,
		`no-such-program || exit 3`,
		`PATH=/nowhere printenv`,
		show + `$STARRED "$WORD"~ a=~`,
		`A=b=~ B='~' printenv A B`,
		`$EMPTY A=b printenv A`,
		`WORD=new printenv UNSET || printenv WORD`,
		`PATH=/nowhere printenv || printenv WORD`,
		"sh -c 'exit 7' ||\n sh -c 'exit 8' || exit",
		`sh -c 'kill -KILL $$' || exit`,
		`no-such-program || true`,
		`true || exit 1`,
		`no-such-program || false`,
		`exit 300 || exit 4`,
		`exit`,
		`export A=$SPACED B; B=b; printenv A B`,
		`A=a; export A && readonly B=b && printenv A; exit 3`,
		`export A="$(printenv WORD)"; printenv A`,
		`exec sh -c 'exit 7' || exit 1`,
		`exec no-such-program || exit 1`,
		`A=b exec printenv A`,
		`false && exit 3; cd / && printenv ${UNSET:-WORD}; sh -c pwd`,
		`(exec printenv WORD); ! printenv UNSET`,
		`unset WORD; if true; then exec printenv WORD; fi; exit 5`,
	} {
		compare("-c", text)
	}

	for _, redirections := range []string{
		">/dev/null", " > /dev/null 2>&1", " 2>&1 1>/dev/null", " 2>>/dev/null", " >&2", " 2>&2", " a2>/dev/null b",
	} {
		const both = `sh -c 'echo out; echo error >&2; exit 7'`
		compare("-c", both+redirections)
		compare("-c", both+redirections+"|| printenv WORD")
	}
	for _, options := range []string{"-ec", "-ce", "-e -c", "-c -e"} {
		compare(append(strings.Fields(options), "false || printenv WORD")...)
	}
}

func TestRefusals(t *testing.T) {
	refused := [][]string{
		nil, {"script.sh"}, {"-c"}, {"-x", "true"}, {"-e", "true"}, {"-c", "-e"}, {"-c", "true", "name"},
	}
	for _, rest := range []string{"| grep a", "|& grep a", "||", "||| b", "'b", `"b`, "(b)"} {
		refused = append(refused, []string{"-c", "no-such-program secret " + rest})
	}

	for _, args := range refused {
		var out strings.Builder
		status := Run(&command.Process{Args: args, Stderr: &out})
		require.Equal(t, statusRefused, status, args)
		require.Contains(t, out.String(), "this image has no real shell", args)
		require.NotContains(t, out.String(), "secret")
	}
}

// TestProbeOfTestcontainers: its Go library repeats this probe until the status is 0, or one that
// Docker gives for an image without a shell. Older versions know only 126.
func TestProbeOfTestcontainers(t *testing.T) {
	const probe = "true && (cat /proc/net/tcp* | awk '{print $2}' | grep -i :094b || nc -vz -w 1 localhost 2379)"
	require.Equal(t, 126, Run(&command.Process{Args: []string{"-c", probe}, Stderr: io.Discard}))
}

// TestProgramGetsSignals: the last program, or that of exec, has the process ID of the shell.
func TestProgramGetsSignals(t *testing.T) {
	ours, err := os.Executable()
	require.NoError(t, err)
	const showID = `/bin/sh -c 'echo $$'`
	for _, text := range []string{
		showID, "A=b " + showID, "true && " + showID, "exec " + showID + "; exit 1",
		"if true; then exec " + showID + "; fi; exit 1", "case a in a) { " + showID + "; } ;; esac",
	} {
		cmd := exec.CommandContext(t.Context(), ours, "-c", text)
		cmd.Args[0] = Name
		out, err := cmd.Output()
		require.NoError(t, err, text)
		require.Equal(t, fmt.Sprintln(cmd.Process.Pid), string(out), text)
	}
}

// TestFailingPrograms runs in this process, because no program can replace it.
func TestFailingPrograms(t *testing.T) {
	damaged := filepath.Join(t.TempDir(), "damaged")
	require.NoError(t, os.WriteFile(damaged, []byte{0}, 0o700))
	for text, want := range map[string]string{
		"no-such-program": "this image has only",
		"true & wait; if /bin/sh -c 'exit 0'; then A=b $DAMAGED; fi": "exec format error",
		"case a in a) { true && exec $DAMAGED; } ;; esac":            "exec format error",
	} {
		var out strings.Builder
		environ := []string{"DAMAGED=" + damaged}
		status := Run(&command.Process{Args: []string{"-ec", text}, Environ: environ, Stderr: &out})
		require.Equal(t, statusCannotRun, status, text)
		require.Contains(t, out.String(), want)
	}
}

// TestMissingProgramInSubstitution: the script must not go on with an empty password.
func TestMissingProgramInSubstitution(t *testing.T) {
	for _, text := range []string{
		`export PASSWORD=$(no-such-program /run/secret); echo went on`,
		`echo "went on as root:$(no-such-program 2>/dev/null)"`,
		"A=`no-such-program` /bin/echo went on || echo went on",
	} {
		var out strings.Builder
		status := Run(&command.Process{Args: []string{"-c", text}, Stdout: &out, Stderr: &out})
		require.Equal(t, statusCannotRun, status, text)
		require.Contains(t, out.String(), "this image has only", text)
		require.NotContains(t, out.String(), "went on")
	}
}
