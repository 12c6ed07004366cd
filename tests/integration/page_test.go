package integration

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

// The commands of the pages in docs are run. A page says what else happens in comments, which are
// not shown:
//
//	<!-- stop a -->, <!-- kill a -->    what the text says that happens to member a
//	<!-- a ends -->                     it ends by itself, without an error
//	<!-- ID is of a -->                 whose ID stands for ID in the commands that follow
//	<!-- 14:03 is now -->               which stands for this moment in the commands that follow
//	<!-- WORD was printed after TEXT -->
//	                                    by the last commands; it stands for what they have printed
//	<!-- machines a b NAME=VALUE -->    which have systemd, the settings of etcd-flags.md, and these. Such a page
//	                                    runs twice: with the flags of etcd, and with --join and --expect
//	<!-- only with --join -->, <!-- only without --join -->
//	                                    the next block or comment is left out in the other run
//	<!-- only with --join, until the machines are gone -->
//	                                    so is everything up to and including that comment
//	<!-- settings of the machines -->   the ini block that follows is added to the dolmen.env of those that "on" has named
//	<!-- on a b -->                     the commands that follow are typed on these machines
//	<!-- machines are gone -->          with all members; the commands that follow are typed on one machine again
//	<!-- until it prints this -->       the next block shows a state that takes a moment, as each of "dolmen status" does.
//	                                    A "run" just before is repeated with it
//	<!-- in the background -->          the members of the next block are not awaited: they need those that start later
//	<!-- fails -->                      the last command of the next block is refused, and what is shown is the refusal
//	<!-- not run -->                    the next block is for other machines; TestPagesNameWhatExists looks at it
//	<!-- start anew -->                 the rest is run as a page of its own, without members, files or machines
//	<!-- continues PAGE -->             the reader has followed that page, up to its first "start anew"
//	<!-- run ... -->                    commands that make what a reader of the page has already
//	<!-- file NAME ... -->              the lines of a file that the reader has written; a process that its commands start leaves its
//	                                    ID in a file *.pid for as long as it runs
//	<!-- file NAME -->                  the same for the lines of the yaml block that follows
const (
	docs       = "../../docs/"
	notRunNote = "not run"
	goneNote   = "machines are gone"
	startAnew  = "<!-- start anew -->\n"
)

// shared is a directory that the machines of the pages share. A reader has one below its own.
const shared = "/mnt/backups/dolmen"

// clientReady has the commands that are no members and go on all the same, and what they print when
// the page continues. A page stops them by these names.
var clientReady = map[string]string{
	"mirror": "", "cluster": "with an empty data directory", "console": "/?key=", "make": "the cluster runs",
}

// memberPatience is how long a member may take until it serves.
const memberPatience = 90 * time.Second

var (
	pageStep     = regexp.MustCompile("(?s)<!-- (.*?) ?-->|```sh\n(.*?)```\n(?:```text\n(.*?)```\n)?")
	pageINI      = regexp.MustCompile("<!-- settings of the machines -->\n```ini\n([^`]*)```")
	pageYAML     = regexp.MustCompile("<!-- (file \\S+) -->\n```yaml(\n[^`]*)```")
	continuation = regexp.MustCompile(`<!-- continues (\S+) -->`)
	anyAddress   = regexp.MustCompile(`(127\.0\.0\.1|localhost):(\d+)`)
	startMember  = regexp.MustCompile(`^(?:bin/)?(dolmen|etcd) --`)
	clientStart  = regexp.MustCompile(`^dolmen (mirror |cluster replace |console$)`)
	exportLine   = regexp.MustCompile(`^export (\w+=\S+)$`)
	clientsLog   = regexp.MustCompile(`(?m)^\{"level".*\n`)
	readyLine    = `"msg":"ready to serve client requests"`
)

// reader runs the commands of a documentation page in order, as a human reader would.
type reader struct {
	t       *testing.T
	dir     string
	ports   map[string]string // on the page, and which is free
	words   []string          // further words on the page, each followed by what stands for it
	members map[string]*proc.Process
	exports []string // variables that the page has exported
	whose   string   // name of the member that ID on the page stands for
	fails   bool
	goesOn  bool   // the members of the next block are not awaited
	repeats bool   // the next block is repeated until it prints what the page shows
	setUp   string // the commands of a "run" just before that block
	joins   bool   // the machines form their cluster with --join and --expect
	// machines are those on which commands are typed; the page has only one if its name is empty.
	// shells has for each what was typed there and still counts.
	machines []string
	shells   map[string]string
	printed  string // by the last commands
}

// newReader has our program, and etcd's if the page runs it, below bin.
func newReader(t *testing.T, withEtcd bool) *reader {
	t.Helper()
	r := &reader{
		t:        t,
		dir:      t.TempDir(),
		ports:    map[string]string{},
		members:  map[string]*proc.Process{},
		machines: []string{""},
		shells:   map[string]string{},
	}
	r.words = []string{shared, filepath.Join(r.dir, "shared")}
	require.NoError(t, os.Mkdir(r.words[1], 0o755))
	require.NoError(t, os.Mkdir(filepath.Join(r.dir, "bin"), 0o755))
	programs := map[string]func() (string, error){"dolmen": harness.DolmenPath}
	if withEtcd {
		programs["etcd"] = harness.EtcdPath
	}
	for name, build := range programs {
		path, err := build()
		require.NoError(t, err)
		require.NoError(t, os.Symlink(path, filepath.Join(r.dir, "bin", name)))
	}
	t.Cleanup(r.endOthers)
	return r
}

// endOthers ends what commands of the page have started.
func (r *reader) endOthers() {
	files, err := filepath.Glob(filepath.Join(r.dir, "*.pid"))
	require.NoError(r.t, err)
	for _, file := range files {
		pid, err := strconv.Atoi(strings.TrimSpace(readText(r.t, file)))
		require.NoError(r.t, err)
		_ = syscall.Kill(pid, syscall.SIGKILL) // it may have ended
	}
	// A process that a command has stopped may still be writing.
	require.Eventually(r.t, func() bool { return os.RemoveAll(r.dir) == nil }, memberPatience, 20*time.Millisecond)
}

// address puts ports that are free in the place of those on the page, and what stands for other
// words of it.
func (r *reader) address(text string) string {
	text = strings.NewReplacer(r.words...).Replace(text)
	return anyAddress.ReplaceAllStringFunc(text, func(a string) string {
		host, port, _ := strings.Cut(a, ":")
		if r.ports[port] == "" {
			free := harness.Addresses(r.t, 1)
			r.ports[port] = strings.TrimPrefix(free[0], "127.0.0.1:")
		}
		return host + ":" + r.ports[port]
	})
}

func (r *reader) command(ctx context.Context, name string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Dir = r.dir
	cmd.Env = append(os.Environ(), harness.QuickExit, "PATH="+filepath.Join(r.dir, "bin")+":"+os.Getenv("PATH"))
	return cmd
}

// start starts a member as in a terminal of its own. Where the page leaves a member at its default
// addresses, it gets those that stand for them.
func (r *reader) start(line string) (name string) {
	r.t.Helper()
	commands, err := splitCommands(line + "\n")
	require.NoError(r.t, err)
	program, args := commands[0][0], commands[0][1:]
	if _, isClient := clientReady[args[0]]; isClient {
		var env []string
		switch {
		case args[0] == "console": // its page names neither endpoints nor a port
			args, env = append(args, "--listen=127.0.0.1:0"), r.exports
		case r.machines[0] != "":
			env = r.clientVariables(line)
		}
		r.startProcess(args[0], program, args, env...)
		return args[0]
	}
	name = "default"
	if i := slices.Index(args, "--name"); i >= 0 {
		name = args[i+1]
	}
	if !slices.Contains(args, "--listen-client-urls") {
		scheme := "http"
		if strings.Contains(line, "--cluster-key") {
			scheme = "https"
		}
		client, peer := r.address(scheme+"://127.0.0.1:2379"), r.address(scheme+"://127.0.0.1:2380")
		args = append(args, "--listen-client-urls", client, "--advertise-client-urls", client,
			"--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer, "--initial-cluster", name+"="+peer)
	}
	if filepath.Base(program) == "dolmen" {
		args = append(args, "--log-format=json")
	}
	r.startProcess(name, program, args)
	return name
}

// makeCluster runs the script of "make cluster" with the program under test.
func (r *reader) makeCluster() (name string) {
	r.t.Helper()
	script, err := filepath.Abs("../../tools/cluster.sh")
	require.NoError(r.t, err)
	members := r.address("a:localhost:2379:localhost:2380 b:localhost:12379:localhost:12380 " +
		"c:localhost:22379:localhost:22380")

	cmd := r.command(context.Background(), script, "bin/dolmen", "cluster.etcd")
	cmd.Env = append(cmd.Env, "MEMBERS="+strings.ReplaceAll(members, "localhost:", ""))
	process := harness.StartProcess(r.t, cmd)
	r.t.Cleanup(func() { _ = process.Stop(memberPatience) }) // a kill would leave its members
	r.members["make"] = process
	return "make"
}

// startProcess starts what goes on until the page says that it is stopped.
func (r *reader) startProcess(name, program string, args []string, env ...string) {
	r.t.Helper()
	cmd := r.command(context.Background(), filepath.Join(r.dir, "bin", filepath.Base(program)), args...)
	cmd.Env = append(cmd.Env, env...)
	r.members[name] = harness.StartProcess(r.t, cmd)
}

func (r *reader) awaitReady(names []string) {
	r.t.Helper()
	for _, name := range names {
		line, isClient := clientReady[name]
		if !isClient {
			line = readyLine
		}
		if line != "" {
			awaitText(r.t, r.members[name], line)
		}
	}
}

// awaitText waits until a process has printed a line with a text.
func awaitText(t *testing.T, p *proc.Process, text string) {
	t.Helper()
	_, err := p.AwaitText(memberPatience, text)
	require.NoError(t, err, "%v has not printed %q", p, text)
}

func (r *reader) end(name string, sig syscall.Signal) {
	p := r.members[name]
	require.NotNil(r.t, p, "no member %s runs", name)
	delete(r.members, name)
	_ = p.End(sig) // a signal is what ended it
}

// runClient runs a command other than a member in a shell, and returns its output. It retries a
// request to a cluster while there is no leader.
func (r *reader) runClient(line string, fails bool) string { return r.runIn("", line, fails) }

// runIn is runClient in a shell in which other lines were typed before.
func (r *reader) runIn(shell, line string, fails bool) (printed string) {
	r.t.Helper()
	if strings.HasPrefix(line, "curl ") {
		return r.runCurl(line)
	}
	if strings.Contains(line, " ID") {
		line = strings.ReplaceAll(line, " ID", " "+r.idOf(r.whose))
	}
	patience := answerPatience
	if strings.HasPrefix(line, "dolmen migrate ") { // which starts members
		patience = memberPatience
	}
	var refusal strings.Builder // told when the patience is over
	run := func() bool {
		ctx, cancel := context.WithTimeout(r.t.Context(), patience)
		defer cancel()
		cmd := r.command(ctx, "sh", "-c", shell+line)
		// The answer to a command that asks.
		cmd.Stdin = strings.NewReader("y\n")
		if !fails { // an answer that is late on a busy machine is waited for, since not every command can be repeated
			cmd.Env = append(cmd.Env, "ETCDCTL_COMMAND_TIMEOUT="+answerPatience.String())
		}
		cmd.Env = append(cmd.Env, r.clientVariables(line)...)
		var out, errs bytes.Buffer
		cmd.Stdout, cmd.Stderr = &out, &errs
		err := cmd.Run()
		printed = out.String()
		refusal.Reset()
		refusal.WriteString(clientsLog.ReplaceAllString(errs.String(), ""))
		if fails {
			printed += refusal.String()
		} else {
			refusal.WriteString(printed) // status prints its problems to standard output
		}
		return (err != nil) == fails
	}
	if strings.Contains(line, "dolmen ctl ") || strings.HasPrefix(line, "dolmen status") {
		require.Eventually(r.t, run, memberPatience, 100*time.Millisecond, "%s: fails: %t, %s", line, !fails, &refusal)
	} else {
		require.True(r.t, run(), "%s: fails: %t, %s", line, !fails, &refusal)
	}
	return printed
}

// clientVariables returns the default endpoint and the page's exports, unless the command names its
// endpoints itself.
func (r *reader) clientVariables(line string) []string {
	if strings.Contains(line, "--endpoints") {
		return nil
	}
	return append([]string{"ETCDCTL_ENDPOINTS=" + r.address("127.0.0.1:2379")}, r.exports...)
}

// runCurl does without the program.
func (r *reader) runCurl(line string) string {
	r.t.Helper()
	commands, err := splitCommands(line + "\n")
	require.NoError(r.t, err)
	ctx, cancel := context.WithTimeout(r.t.Context(), answerPatience)
	defer cancel()
	body, err := sendLikeCurl(ctx, commands[0])
	require.NoError(r.t, err)
	defer body.Close()
	text, err := io.ReadAll(body)
	require.NoError(r.t, err)
	return strings.TrimRight(string(text), "\n") + "\n"
}

// idOf is the ID of a member, as a reader finds it in a list.
func (r *reader) idOf(name string) string {
	r.t.Helper()
	list := r.runClient("dolmen ctl member list", false)
	for line := range strings.Lines(list) {
		if fields := strings.Split(line, ", "); len(fields) > 2 && fields[2] == name {
			return fields[0]
		}
	}
	require.FailNow(r.t, "no such member", "%s in\n%s", name, list)
	return ""
}

// run runs the commands of a block and returns what those of clients print. Members that follow on
// each other come up together.
func (r *reader) run(block string) (printed string) {
	r.t.Helper()
	lines := commandLines(r.address(block))
	var started []string
	for i, line := range lines {
		if export := exportLine.FindStringSubmatch(line); export != nil {
			r.exports = append(r.exports, r.onMachine(r.machines[0], export[1]))
			continue
		}
		if r.machines[0] != "" {
			line = r.machineAddresses(line)
		}
		if r.machines[0] != "" && startMember.MatchString(line) {
			started = append(started, r.startOnMachines(line)...)
			continue
		}
		if startMember.MatchString(line) || clientStart.MatchString(line) && !strings.Contains(line, "--cut-over") {
			started = append(started, r.start(line))
			continue
		}
		if line == "make cluster" {
			started = append(started, r.makeCluster())
			continue
		}
		if verb, found := strings.CutPrefix(line, "systemctl "); found {
			started = append(started, r.systemctl(verb)...)
			continue
		}
		r.awaitReady(started)
		started = nil
		for _, machine := range r.machines {
			if on := r.onMachine(machine, line); !r.changeShell(machine, on) {
				printed += r.runIn(r.shells[machine], on, r.fails && i == len(lines)-1)
			}
		}
	}
	if !r.goesOn {
		r.awaitReady(started)
	}
	r.fails, r.goesOn, r.printed = false, false, printed
	return printed
}

// commandLines are the commands of a block, each on one line, without comments.
func commandLines(block string) (lines []string) {
	for line := range strings.Lines(strings.ReplaceAll(block, "\\\n", " ")) {
		if line = strings.TrimSpace(line); line != "" && !strings.HasPrefix(line, "#") {
			lines = append(lines, line)
		}
	}
	return lines
}

// awaitMoment returns a moment that is later than the last command by more than a second: so
// exactly do members know the times of revisions.
func (r *reader) awaitMoment() (now time.Time) {
	r.t.Helper()
	last := time.Now()
	require.Eventually(r.t, func() bool { return time.Since(last) > 2*time.Second }, memberPatience,
		20*time.Millisecond)
	return time.Now()
}

// followNote does what a comment of the page says.
func (r *reader) followNote(note, previous string) {
	r.t.Helper()
	words := strings.Fields(note)
	switch {
	case words[0] == "run":
		r.run(strings.TrimPrefix(note, "run"))
	case words[0] == "file":
		_, text, _ := strings.Cut(note, "\n")
		require.NoError(r.t, os.WriteFile(filepath.Join(r.dir, words[1]), []byte(r.address(text)), 0o600))
	case words[0] == "stop":
		r.end(words[1], syscall.SIGTERM)
	case words[0] == "kill":
		r.end(words[1], syscall.SIGKILL)
	case len(words) == 2 && words[1] == "ends":
		p := r.members[words[0]]
		delete(r.members, words[0])
		require.NoError(r.t, p.Wait(), "member %s", words[0])
	case words[0] == "settings":
		r.addSettings(words[1:])
	case note == goneNote:
		r.removeMachines()
	case note == "until it prints this":
		r.repeats = true
		if commands, isRun := strings.CutPrefix(previous, "run"); isRun {
			r.setUp = commands
		}
	case words[0] == "machines":
		r.addMachines(words[1:])
	case words[0] == "on":
		r.machines = words[1:]
	case strings.Contains(note, " was printed after "):
		_, text, _ := strings.Cut(note, " after ")
		r.words = append(r.words, words[0], r.findPrinted(text))
	case strings.HasSuffix(note, " is now"):
		r.words = append(r.words, words[0], r.awaitMoment().Format(time.RFC3339Nano))
	case strings.HasPrefix(note, "ID is of "):
		r.whose = words[3]
	case note == "in the background":
		r.goesOn = true
	case note == "fails":
		r.fails = true
	default:
		r.t.Fatalf("the test does not know the note %q", note)
	}
}

// printedAs compares lines, where "..." stands for anything, also for further lines if it stands
// alone.
func printedAs(want, got string) bool {
	var pattern strings.Builder
	for line := range strings.Lines(want) {
		if line == "...\n" {
			pattern.WriteString(`(?s:.*)`)
			continue
		}
		pattern.WriteString(strings.ReplaceAll(regexp.QuoteMeta(line), regexp.QuoteMeta("..."), ".*"))
	}
	return regexp.MustCompile("^" + pattern.String() + "$").MatchString(got)
}

// pages returns the texts of the pages in a directory by their names.
func pages(t *testing.T, dir string) map[string]string {
	t.Helper()
	files, err := filepath.Glob(dir + "*.md")
	require.NoError(t, err)
	require.NotEmpty(t, files)
	texts := map[string]string{}
	for _, file := range files {
		text, err := os.ReadFile(file)
		require.NoError(t, err)
		texts[filepath.Base(file)] = string(text)
	}
	return texts
}

// TestPages does what each page says, on free ports. The scenarios have the same form, and cover
// what the manual does not show. The JSON API has a test of its own, which also asks etcd.
func TestPages(t *testing.T) {
	for _, dir := range []string{docs, "testdata/scenarios/"} {
		for page, text := range pages(t, dir) {
			for i, part := range strings.Split(text, startAnew) {
				if page == jsonPage || !strings.Contains(part, "```sh\n") {
					continue
				}

				part = withEarlierPages(t, part)
				name := fmt.Sprintf("%s part %d", page, i+1)
				t.Run(name, func(t *testing.T) { followPage(t, part, false) })
				if strings.Contains(part, "<!-- machines ") {
					t.Run(name+" with --join", func(t *testing.T) { followPage(t, part, true) })
				}
			}
		}
	}
}

// withEarlierPages returns a part of a page with the steps of the page that it continues.
func withEarlierPages(t *testing.T, part string) string {
	t.Helper()
	return continuation.ReplaceAllStringFunc(part, func(note string) string {
		earlier, _, _ := strings.Cut(readText(t, docs+continuation.FindStringSubmatch(note)[1]), startAnew)
		return withEarlierPages(t, earlier)
	})
}

// The steps for lost machines also work with TLS and host names, in a cluster that one machine has
// founded and the others have joined.
func TestRestorePageAfterGrowth(t *testing.T) {
	_, steps, _ := strings.Cut(readText(t, docs+"recover.md"), "\n## Machines are gone\n")
	steps, _, found := strings.Cut(steps, "\n## ")
	require.True(t, found)

	//nolint:lll // a directive has one line
	followPage(t, `
<!-- machines a b c d DOLMEN_JOIN=localhost:2380 DOLMEN_EXPECT=1 DOLMEN_PEER_AUTO_TLS=true DOLMEN_BACKUP_TO=/mnt/backups/dolmen/prod -->
<!-- on a b c d -->
<!-- run systemctl start dolmen -->
<!-- on a -->
<!-- run dolmen ctl put /app/color red && dolmen backup now -->
<!-- on b c d -->
<!-- run sed -i /DOLMEN_EXPECT/d /etc/dolmen/dolmen.env -->
`+steps+`<!-- run dolmen ctl member list | grep ' a, https://localhost:2380,' -->`, true)
}

// The steps for lost machines work with a cluster key and users.
func TestRestorePageWithClusterKey(t *testing.T) {
	_, steps, _ := strings.Cut(readText(t, docs+"recover.md"), "\n## Machines are gone\n")
	steps, _, _ = strings.Cut(steps, "\n## ")

	followPage(t, `
<!-- run dolmen certs create cluster.key -->
<!-- machines a b c d DOLMEN_CLUSTER_KEY=cluster.key DOLMEN_BACKUP_TO=/mnt/backups/dolmen/prod -->
<!-- on a b c d -->
<!-- run systemctl start dolmen -->
<!-- on a -->
<!-- run export DOLMEN_CLUSTER_KEY=cluster.key -->
<!-- run dolmen ctl user add root --no-password && dolmen ctl auth enable -->
<!-- run dolmen ctl put /app/color red && dolmen backup now -->
`+steps, true)
}

// followPage does what a page says. joins says how its machines form their cluster.
func followPage(t *testing.T, text string, joins bool) {
	t.Parallel()
	r := newReader(t, strings.Contains(text, "\netcd --"))
	r.joins = joins
	r.follow(text)
}

// follow does what a page or a part of it says.
func (r *reader) follow(text string) {
	t, joins := r.t, r.joins
	text = pageYAML.ReplaceAllString(text, "<!-- $1$2-->")
	skipsNext := map[string]bool{notRunNote: true, "only with --join": !joins, "only without --join": joins}
	blocks, skip, skipSection, previous := 0, false, false, ""
	for _, step := range pageStep.FindAllStringSubmatch(pageINI.ReplaceAllString(text, "<!-- settings $1-->"), -1) {
		note, commands, want := step[1], step[2], step[3]
		if note == "" {
			blocks++
		}
		switch skips, isCondition := skipsNext[note]; {
		case skipSection:
			skipSection = note != goneNote
		case note == "only with --join, until the "+goneNote:
			skipSection = !joins
		case isCondition:
			skip = skips
		case skip:
			skip = false
		case note != "":
			r.followNote(note, previous)
		default:
			fails := r.fails
			r.repeats = r.repeats || want != "" && commands == "dolmen status\n"
			got := r.run(commands)
			want = r.onMachine(r.machines[0], r.address(want))
			for until := time.Now().Add(memberPatience); r.repeats && !printedAs(want, got) &&
				time.Now().Before(until); {
				r.run(r.setUp) // a leader that it has chosen may have changed since
				r.fails = fails
				got = r.run(commands)
			}
			r.repeats, r.setUp = false, ""
			if want != "" && !printedAs(want, got) {
				t.Errorf("%s\nis said to print\n%s\nand printed\n%s", commands, want, got)
			}
		}
		previous = note
	}
	require.Equal(t, strings.Count(text, "```sh\n"), blocks)
}

func TestPrintedAs(t *testing.T) {
	for _, tc := range []struct {
		want, got string
		same      bool
	}{
		{"a\nb ...\n", "a\nb c d\n", true},
		{"a\n...\nz\n", "a\nb\nc\nz\n", true},
		{"a\n", "a\nb\n", false},
		{"a ...\n", "a b\nc\n", false},
		{"a.c\n", "abc\n", false},
	} {
		if got := printedAs(tc.want, tc.got); got != tc.same {
			t.Errorf("%q and %q: %t", tc.want, tc.got, got)
		}
	}
}
