package integration

import (
	"context"
	"encoding/json"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/release"
	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

// deploy has what the program is installed with: a unit, an image, a chart.
const deploy = "../../deploy/"

// longestStop is how long a member may take to stop, in seconds; supervisors must give it more.
const longestStop = 30

func readText(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	require.NoError(t, err)
	return string(text)
}

// TestChartFiles: the chart has copies of the alerts and the dashboard, because Flux drops links.
func TestChartFiles(t *testing.T) {
	t.Parallel()
	for _, original := range []string{"prometheus/dolmen.rules.yml", "grafana/dolmen.json"} {
		text, copied := readText(t, deploy+original), deploy+"helm/dolmen/files/"+filepath.Base(original)
		if *updateDocs {
			require.NoError(t, os.WriteFile(copied, []byte(text), 0o644))
		}
		info, err := os.Lstat(copied)
		require.NoError(t, err)
		require.True(t, info.Mode().IsRegular(), "%s is a link", copied)
		require.Equal(t, text, readText(t, copied), "make docs copies %s", original)
	}

	const chart = deploy + "helm/dolmen/Chart.yaml"
	text := regexp.MustCompile(`(?m)^(version|appVersion): .*`).
		ReplaceAllString(readText(t, chart), "$1: "+release.Number)
	if *updateDocs {
		require.NoError(t, os.WriteFile(chart, []byte(text), 0o644))
	}
	require.Equal(t, text, readText(t, chart), "make docs copies the version")
}

// directives are the settings of a unit. One that is given several times keeps the last, but
// Environment, which adds up.
func directives(t *testing.T, unit string) map[string]string {
	t.Helper()
	all := map[string]string{}
	for line := range strings.Lines(unit) {
		line = strings.TrimSpace(line)
		name, value, isSetting := strings.Cut(line, "=")
		switch {
		case line == "", line[0] == '#', line == "[Unit]", line == "[Service]", line == "[Install]":
		case !isSetting:
			require.Fail(t, "neither a section nor a setting", line)
		case name == "Environment" && all[name] != "":
			all[name] += " " + value
		default:
			all[name] = value
		}
	}
	return all
}

// unit is deploy/dolmen.service as systemd would run it, with its directory elsewhere.
type unit struct {
	*reader
	directives map[string]string
	socket     *net.UnixConn // what systemd listens on
	program    string
}

func newUnit(t *testing.T) *unit {
	t.Helper()
	text := readText(t, deploy+"dolmen.service")
	u := &unit{reader: newReader(t, false), directives: directives(t, text)}
	const installed = "/usr/local/bin/dolmen"
	require.Equal(t, installed, u.directives["ExecStart"])
	var err error
	u.program, err = harness.DolmenPath()
	require.NoError(t, err)
	if analyze, err := exec.LookPath("systemd-analyze"); err == nil {
		file := filepath.Join(u.dir, "dolmen.service")
		require.NoError(t, os.WriteFile(file, []byte(strings.ReplaceAll(text, installed, u.program)), 0o644))
		text, err := exec.CommandContext(t.Context(), analyze, "verify", file).CombinedOutput()
		require.NoError(t, err, "%s", text)
		require.NotContains(t, string(text), file)
	}
	u.socket, err = net.ListenUnixgram("unixgram", &net.UnixAddr{Name: filepath.Join(u.dir, "notify"), Net: "unixgram"})
	require.NoError(t, err)
	t.Cleanup(func() { _ = u.socket.Close() })
	return u
}

// start starts the member with what /etc/dolmen/dolmen.env says.
func (u *unit) start(env ...string) *proc.Process {
	u.t.Helper()
	state := "/var/lib/" + u.directives["StateDirectory"]
	require.Equal(u.t, state, u.directives["WorkingDirectory"])
	require.Contains(u.t, u.directives["Environment"], "="+state+"/")
	cmd := u.command(context.Background(), u.program)
	cmd.Env = append(cmd.Env, strings.Fields(strings.ReplaceAll(u.directives["Environment"], state, u.dir))...)
	cmd.Env = append(append(cmd.Env, "NOTIFY_SOCKET="+u.socket.LocalAddr().String()), env...)
	return harness.StartProcess(u.t, cmd)
}

// awaitReady waits for what systemd waits for.
func (u *unit) awaitReady() {
	u.t.Helper()
	require.NoError(u.t, u.socket.SetReadDeadline(time.Now().Add(memberPatience)))
	message := make([]byte, 100)
	n, err := u.socket.Read(message)
	require.NoError(u.t, err)
	require.Equal(u.t, "READY=1", string(message[:n]))
}

// urls are the flags for the addresses of a member alone, as variables or, written otherwise, in a
// file.
func (u *unit) urls() map[string]string {
	client, peer := u.address("http://127.0.0.1:2379"), u.address("http://127.0.0.1:2380")
	return map[string]string{"listen-client-urls": client, "advertise-client-urls": client, "listen-peer-urls": peer,
		"initial-advertise-peer-urls": peer, "initial-cluster": "default=" + peer}
}

// TestUnit starts a member as the unit does.
func TestUnit(t *testing.T) {
	t.Parallel()
	u := newUnit(t)
	require.Equal(t, "notify", u.directives["Type"])
	patience, err := strconv.Atoi(u.directives["TimeoutStopSec"])
	require.NoError(t, err)
	require.Greater(t, patience, longestStop)
	u.start(variables(u.urls())...)
	u.awaitReady()
	require.DirExists(t, filepath.Join(u.dir, "data", "member"))
}

// TestUnitWithSampleFile: the unit works with the sample configuration file, which it reloads.
func TestUnitWithSampleFile(t *testing.T) {
	t.Parallel()
	u := newUnit(t)
	sample := readText(t, deploy+"dolmen.yaml")
	for flag, value := range u.urls() {
		sample = regexp.MustCompile(`(?m)^#`+flag+`: .*$`).ReplaceAllLiteralString(sample, flag+": "+value)
	}
	file := filepath.Join(u.dir, "dolmen.yaml")
	require.NoError(t, os.WriteFile(file, []byte(sample), 0o600))
	member := u.start("DOLMEN_CONFIG_FILE=" + file)
	u.awaitReady()
	require.DirExists(t, filepath.Join(u.dir, "default.etcd", "member"))

	require.NoError(t, os.WriteFile(file, []byte(sample+"\nmax-txn-ops: 1000\n"), 0o600))
	require.Equal(t, "/bin/kill -HUP $MAINPID", u.directives["ExecReload"])
	require.NoError(t, member.Signal(syscall.SIGHUP))
	awaitText(t, member, "reloaded the configuration file")
}

// TestUnitGivesUp: a start that fails in the same way each time is not repeated.
func TestUnitGivesUp(t *testing.T) {
	t.Parallel()
	u := newUnit(t)
	require.Equal(t, "on-failure", u.directives["Restart"])
	// The data directory is one of a later version, which counts where the settings are good.
	require.NoError(t, os.MkdirAll(filepath.Join(u.dir, "data", "member"), 0o700))
	require.NoError(t, os.WriteFile(filepath.Join(u.dir, "data", "member", "FORMAT"),
		[]byte(`{"product":"dolmen","format":99,"engine":"pebble"}`), 0o600))
	for _, env := range []string{
		"", "DOLMEN_HEARTBEAT_INTERVAL=0", "DOLMEN_CONFIG_FILE=absent.yaml", "DOLMEN_STORAGE_ENGINE=granite",
		"DOLMEN_LISTEN_CLIENT_URLS=nonsense",
	} {
		member := u.start(append(variables(u.urls()), env)...)
		var exit *exec.ExitError
		require.ErrorAs(t, member.Wait(), &exit, env)
		require.Contains(t, strings.Fields(u.directives["RestartPreventExitStatus"]), strconv.Itoa(exit.ExitCode()),
			member.Output.String())
	}
}

// variables are settings as the lines of /etc/dolmen/dolmen.env.
func variables(settings map[string]string) (env []string) {
	for flag, value := range settings {
		env = append(env, "DOLMEN_"+strings.ToUpper(strings.ReplaceAll(flag, "-", "_"))+"="+value)
	}
	return env
}

// TestDockerfile starts a member as the image does, and asks what its health check asks.
func TestDockerfile(t *testing.T) {
	t.Parallel()
	last := map[string]string{} // the last of each instruction
	for _, line := range commandLines(readText(t, deploy+"Dockerfile")) {
		word, rest, _ := strings.Cut(line, " ")
		require.Regexp(t, `^(FROM|WORKDIR|COPY|RUN|ARG|ENV|USER|VOLUME|EXPOSE|HEALTHCHECK|STOPSIGNAL|ENTRYPOINT|CMD)$`,
			word)
		last[word] = rest
	}
	goVersion := regexp.MustCompile(`(?m)^go (\d+\.\d+)`).FindStringSubmatch(readText(t, "../../go.mod"))[1]
	require.Contains(t, readText(t, deploy+"Dockerfile"), " golang:"+goVersion+" AS build\n")
	require.Regexp(t, `^[1-9]\d*:`, last["USER"], "Kubernetes takes only a number for a user who is not root")

	words := func(list string) (all []string) {
		require.NoError(t, json.Unmarshal([]byte(list), &all), list)
		return all
	}
	program := words(last["ENTRYPOINT"])
	require.Equal(t, []string{"/usr/local/bin/dolmen"}, program)
	require.Contains(t, readText(t, deploy+"Dockerfile"), "tools/layout.sh images bin/static/dolmen /\n")
	require.Contains(t, instructions(t, "dolmen")["COPY"], "--from=build /dolmen /")
	for _, name := range []string{"dolmen", "etcd"} { // a manifest may name either as its command
		version, err := exec.CommandContext(t.Context(),
			filepath.Join(installedLayout(t, "image"), "usr/local/bin", name), "--version").Output()
		require.NoError(t, err)
		require.Contains(t, string(version), "Dolmen Version")
	}
	require.DirExists(t, filepath.Join(installedLayout(t, "image"), "tmp"), "undo and backup verify need it")
	r := newReader(t, false)
	client := r.address("http://127.0.0.1:2379")
	line := "dolmen " + strings.Join(words(last["CMD"]), " ") +
		" --data-dir data --listen-client-urls " + client + " --advertise-client-urls " + client
	peer := r.address("http://127.0.0.1:2380")
	r.awaitReady([]string{r.start(line + " --listen-peer-urls " + peer)})
	_, check, _ := strings.Cut(last["HEALTHCHECK"], "CMD ")
	health := words(check)
	require.Equal(t, program[0], health[0])
	require.Contains(t, r.runClient("dolmen "+strings.Join(health[1:], " "), false), "is healthy")
}
