package integration

import (
	"io/fs"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
)

var (
	flagWord     = regexp.MustCompile("(?:^|[\\s`(/=])--([a-z][a-z0-9-]+)")
	variableWord = regexp.MustCompile(`\b(?:DOLMEN|ETCD)_([A-Z_]+[A-Z])\b`)
	bitnamiWord  = regexp.MustCompile(`^ETCD_(ROOT_PASSWORD(_FILE)?|NAME_FILE|START_FROM_SNAPSHOT|DISASTER_RECOVERY)$`)
	pageLink     = regexp.MustCompile(`\]\(([^)\s]+)\)`)
	fence        = regexp.MustCompile("(?s)(<!-- not run -->\n)?```([a-z]*)\n(.*?)```")
	tableCode    = regexp.MustCompile("`([^`]+)`")
)

// knownFlags are those of a member and those that the tools tell of.
func knownFlags(t *testing.T) map[string]bool {
	t.Helper()
	known := map[string]bool{
		"help": true,
		// Flags of systemctl and Helm.
		"now": true, "no-block": true, "no-hooks": true, "atomic": true, "rollback-on-failure": true, "wait": true,
		"property": true, "reuse-values": true, "set": true, "set-file": true, "wait-for-jobs": true,
		// A flag of Docker.
		"health-cmd": true,
		// Flags of kubeadm, RKE2 and the etcdutl of etcd.
		"etcd-upgrade": true, "cluster-reset-restore-path": true, "target-version": true, "force": true,
		// Flags of kube-apiserver and kubectl.
		"etcd-servers-overrides": true, "from-literal": true, "cascade": true, "endpoint-reconciler-type": true,
		"encryption-provider-config-automatic-reload": true,
	}
	texts := config.Help(engines.DescribeAll())
	for _, command := range []string{
		"ctl options", "help ctl get", "help ctl member add", "help ctl role grant-permission",
		"help ctl endpoint status", "help ctl compaction", "help top", "help status", "help audit verify",
		"help ctl user add", "help check", "help wal dump", "help snapshot restore", "help snapshot status",
		"help mirror", "help export", "help import", "help ls",
		"help history", "help diff", "help undo", "help cluster replace", "help console", "help backup prune",
		"help backup verify", "help migrate plan", "help migrate run", "help migrate status", "help grpc-proxy start",
		"help gateway start", "help migrate back", "help cluster take-over", "help cluster lost-writes",
		"help certs client", "help auth apply", "help check-config",
	} {
		text, status := runTool(t, strings.Fields(command)...)
		require.Zero(t, status, command)
		texts += text
	}
	texts += runCommand(t, nil, linkAs(t, "etcdutl"), "snapshot", "restore", "--help")
	for _, match := range regexp.MustCompile(`(?m)^\s+(?:-\w, )?--([a-z0-9-]+)`).FindAllStringSubmatch(texts, -1) {
		known[match[1]] = true
	}
	return known
}

// dolmenArguments is what a command line hands to our program, "" if that is not in it.
func dolmenArguments(line string) string {
	words := strings.Fields(line)
	for i := len(words) - 1; i >= 0; i-- {
		if words[i] == "dolmen" || words[i] == "bin/dolmen" {
			return strings.Join(words[i+1:], " ")
		}
	}
	return ""
}

// TestPagesNameWhatExists: the flags and variables that a page names exist. TestLinks in
// internal/testkit/lint checks its links.
func TestPagesNameWhatExists(t *testing.T) {
	known := knownFlags(t)
	texts := pages(t, docs)
	for name, text := range pages(t, docs+"internals/") {
		texts["internals/"+name] = text
	}
	for name, text := range texts {
		// Of the commands for other machines only what is ours counts.
		text = fence.ReplaceAllStringFunc(text, func(block string) string {
			parts := fence.FindStringSubmatch(block)
			if parts[1] == "" {
				return block
			}
			var kept strings.Builder
			for _, line := range commandLines(parts[3]) {
				kept.WriteString(dolmenArguments(line) + "\n")
			}
			return kept.String()
		})
		checkNames(t, known, name, text)
	}
	for _, file := range []string{"dolmen.service", "Dockerfile", "kubernetes.yaml"} {
		var kept strings.Builder
		for line := range strings.Lines(readText(t, deploy+file)) {
			if file != "Dockerfile" || strings.HasPrefix(line, "CMD") {
				kept.WriteString(strings.ReplaceAll(line, `"`, " "))
			}
		}
		checkNames(t, known, file, kept.String())
	}
}

// TestProblemsNameWhatExists: the flags in the advice of dolmen status exist.
func TestProblemsNameWhatExists(t *testing.T) {
	known := knownFlags(t)
	for _, p := range diagnosis.Problems() {
		checkNames(t, known, p.Key, p.Sentence+" "+p.Advice)
	}

	// The golden file has the texts that depend on the situation.
	for line := range strings.Lines(readText(t, "../../internal/diagnosis/testdata/problems.txt")) {
		if !strings.HasPrefix(line, "\tcommand") {
			checkNames(t, known, "problems.txt", line)
		}
	}
}

// TestGoPageShowsExamples: the code in go.md is that of examples, which their packages' tests run.
func TestGoPageShowsExamples(t *testing.T) {
	t.Parallel()
	examples := readText(t, "../../embed/example_test.go") + readText(t, "../../concurrency/example_test.go") +
		readText(t, "../../etcd/v3client/example_test.go")
	examples = strings.ReplaceAll(examples, "\n\t", "\n")

	blocks := 0
	for _, block := range fence.FindAllStringSubmatch(readText(t, docs+"go.md"), -1) {
		if block[2] == "go" {
			blocks++
			require.Contains(t, examples, block[3])
		}
	}
	require.NotZero(t, blocks)
}

func checkNames(t *testing.T, known map[string]bool, where, text string) {
	t.Helper()
	for _, match := range flagWord.FindAllStringSubmatch(text, -1) {
		if !known[match[1]] && !beginsFlag(known, match[1]) && (where != "configuration.md" || !isAccepted(match[1])) {
			t.Errorf("%s: there is no flag --%s", where, match[1])
		}
	}
	for _, match := range variableWord.FindAllStringSubmatch(text, -1) {
		flag := strings.ToLower(strings.ReplaceAll(match[1], "_", "-"))
		if !known[flag] && !bitnamiWord.MatchString(match[0]) {
			t.Errorf("%s: %s stands for no flag", where, match[0])
		}
	}
}

// isAccepted reports whether a member knows a flag. Its help leaves out those of older versions of
// etcd, which configuration.md lists.
func isAccepted(flag string) bool {
	_, _, err := config.Parse([]string{"--" + flag + "="}, nil, engines.DescribeAll())
	return err == nil || !strings.Contains(err.Error(), "provided but not defined")
}

// beginsFlag reports whether a word is the common beginning of several flags, as in "the flags
// --peer-".
func beginsFlag(known map[string]bool, word string) bool {
	if !strings.HasSuffix(word, "-") {
		return false
	}
	for flag := range known {
		if strings.HasPrefix(flag, word) {
			return true
		}
	}
	return false
}

// TestLogLinesOfTroubles: what the page tells an operator to look for in the log is what the
// program writes.
func TestLogLinesOfTroubles(t *testing.T) {
	var source strings.Builder
	for _, dir := range []string{"../../cmd", "../../internal"} {
		require.NoError(t, filepath.WalkDir(dir, func(path string, _ fs.DirEntry, err error) error {
			if err == nil && strings.HasSuffix(path, ".go") && !strings.HasSuffix(path, "_test.go") {
				source.WriteString(readText(t, path))
			}
			return err
		}))
	}
	_, table, _ := strings.Cut(readText(t, docs+"troubleshooting.md"), "\n| line | do |\n|---|---|\n")
	table, _, _ = strings.Cut(table, "\n\n")
	lines := 0
	for row := range strings.Lines(table) {
		for _, line := range tableCode.FindAllStringSubmatch(strings.Split(row, "|")[1], -1) {
			lines++
			for part := range strings.SplitSeq(line[1], "...") {
				if !strings.Contains(source.String(), part) {
					t.Errorf("nothing writes %q", line[1])
				}
			}
		}
	}
	require.Greater(t, lines, 5)
}
