package integration

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// runTool runs our own program and returns its standard output and exit status.
func runTool(t *testing.T, args ...string) (string, int) {
	t.Helper()
	return runToolFor(t, "", args...)
}

// runToolFor is runTool with the program that has an engine.
func runToolFor(t *testing.T, engine string, args ...string) (string, int) {
	t.Helper()
	dolmen, err := harness.DolmenPathFor(engine)
	must(t, err)
	cmd := exec.CommandContext(t.Context(), dolmen, args...)
	cmd.Env = append(cmd.Environ(), harness.QuickExit)
	var out, errs bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &errs
	if err := cmd.Run(); err != nil && cmd.ProcessState == nil {
		t.Fatal(err)
	}
	if errs.Len() > 0 {
		t.Logf("dolmen %v: %s", args, errs.String())
	}
	return out.String(), cmd.ProcessState.ExitCode()
}

// mustRunDolmen runs a command that has to succeed, and returns both of its outputs.
func mustRunDolmen(t *testing.T, args ...string) string {
	t.Helper()
	program, err := harness.DolmenPath()
	require.NoError(t, err)
	out, err := exec.CommandContext(t.Context(), program, args...).CombinedOutput()
	require.NoError(t, err, "%v: %s", args, out)
	return string(out)
}

// TestToolsOnData looks at the data of etcd and of ours, on each engine: while the member runs,
// after it was stopped, and after it was killed.
func TestToolsOnData(t *testing.T) {
	t.Parallel()
	for _, name := range append(harness.Engines(), "etcd") {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			kind, opts := harness.Dolmen, harness.Options{Engine: name}
			if name == "etcd" {
				kind, opts = harness.Etcd, harness.Options{}
			}
			server := harness.Start(t, kind, opts)
			client, ctx := newClient(t, server.Endpoint())
			const puts = 30
			for i := range puts {
				_, err := client.Put(ctx, fmt.Sprintf("key-%d", i), "a value that nobody is shown")
				must(t, err)
			}
			_, err := client.Compact(ctx, 10, clientv3.WithCompactPhysical())
			must(t, err)
			if out, status := runToolFor(t, name, "check", "--data-dir", server.DataDir); status != 3 || out != "" {
				t.Errorf("check of a running member: exit %d, %s", status, out)
			}
			if _, status := runTool(t, "wal", "dump", "--data-dir", server.DataDir); status != 0 {
				t.Errorf("wal dump of a running member: exit %d", status)
			}
			server.Kill()
			checkDataDir(t, name, server.DataDir, puts)
			server.Restart()
			server.Stop()
			checkDataDir(t, name, server.DataDir, puts)
		})
	}
}

func checkDataDir(t *testing.T, name, dir string, puts int) {
	t.Helper()
	out, status := runToolFor(t, name, "check", "--data-dir", dir, "--json")
	var report struct {
		Kind     string
		Sound    bool
		Findings []any
		Log      struct {
			Last   uint64 `json:"last_index"`
			Commit uint64
		}
		Keys *struct{ Revision, Keys int }
	}
	if err := json.Unmarshal([]byte(out), &report); err != nil || status != 0 || !report.Sound {
		t.Errorf("check: exit %d, %v, %s", status, err, out)
	}
	switch {
	case name == "etcd" && (report.Kind != "etcd" || report.Keys == nil):
		t.Errorf("not recognised as etcd's: %s", out)
	case name != "etcd" && report.Kind != "dolmen":
		t.Errorf("not recognised as ours: %s", out)
	case report.Log.Commit == 0 || report.Log.Last < report.Log.Commit:
		t.Errorf("the log ends at %d and is committed to %d", report.Log.Last, report.Log.Commit)
	}

	out, status = runTool(t, "wal", "dump", "--data-dir", dir, "--kind", "put", "--json")
	if n := strings.Count(out, "\n"); status != 0 || n != puts || strings.Contains(out, "nobody") ||
		!strings.Contains(out, `"key":"key-7"`) {
		t.Errorf("wal dump: exit %d, %d puts of %d:\n%s", status, n, puts, out)
	}
}

// TestLockedMemory: with --memory-mlock nothing of the member can be swapped out. A member that may
// not lock all of its memory, as that of an ordinary user under the usual limit, does not start and
// says why.
func TestLockedMemory(t *testing.T) {
	if !mayLockMemory(t) {
		out, _ := runRefused(t, t.TempDir(), nil, "--memory-mlock")
		require.Contains(t, out, "the process may not lock all that it will need")
		return
	}
	member := harness.Start(t, harness.Dolmen, harness.Options{Args: []string{"--memory-mlock"}})
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", member.Pid()))
	must(t, err)
	if !regexp.MustCompile(`VmLck:\s+[1-9]\d* kB`).Match(status) {
		t.Errorf("nothing is locked:\n%s", status)
	}
}

// mayLockMemory says whether this process, and so a member that it starts, has no limit of locked
// memory, or the capability to ignore it.
func mayLockMemory(t *testing.T) bool {
	t.Helper()
	limits, err := os.ReadFile("/proc/self/limits")
	must(t, err)
	status, err := os.ReadFile("/proc/self/status")
	must(t, err)
	found := regexp.MustCompile(`CapEff:\s+([0-9a-f]+)`).FindSubmatch(status)
	if found == nil {
		t.Fatalf("no capabilities in\n%s", status)
	}
	capabilities, err := strconv.ParseUint(string(found[1]), 16, 64)
	must(t, err)
	const ipcLock = 14 // CAP_IPC_LOCK
	return capabilities&(1<<ipcLock) != 0 || regexp.MustCompile(`Max locked memory\s+unlimited`).Match(limits)
}
