package surface

import (
	"bytes"
	_ "embed"
	"encoding/json"
	"errors"
	"fmt"
	"go/types"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/tools/go/packages"
	"sigs.k8s.io/yaml"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// The scripts say themselves what they are. flagPrinter becomes a part of the program.
var (
	//go:embed testdata/running
	runningScript string
	//go:embed testdata/stopped
	stoppedScript string
	//go:embed testdata/standby
	standbyScript string
	//go:embed testdata/print_flags.go
	flagPrinter string
)

// version is one of the versions that are compared, with what was found of it.
type version struct {
	surface
	t       *testing.T
	source  string
	overlay string            // the flag with which the source is compiled
	dir     string            // where commands run
	env     map[string]string // of commands
}

// build compiles a version so that it can list its flags.
func build(t *testing.T, source string) *version {
	t.Helper()
	dir := t.TempDir()
	bin := filepath.Join(dir, "bin")
	overlay := harness.Overlay{filepath.Join(source, "cmd", "dolmen", "print_flags.go"): flagPrinter}
	const parse = "func (f *FlagSet) Parse(arguments []string) error {\n"
	overlay.EditLibrary(t, "flag/flag.go", parse, "var BeforeParse = func(*FlagSet) {}\n\n"+parse+"\tBeforeParse(f)\n")
	v := &version{surface: surface{}, t: t, source: source, overlay: overlay.Flag(t), dir: dir, env: map[string]string{
		"PATH":    bin + string(filepath.ListSeparator) + os.Getenv("PATH"),
		"HOME":    dir,
		"ARCHIVE": filepath.Join(dir, "archive"),
	}}
	harness.BuildDolmen(t, source, filepath.Join(bin, "dolmen"), v.overlay)
	for _, name := range []string{"etcd", "etcdctl", "etcdutl"} {
		require.NoError(t, os.Symlink("dolmen", filepath.Join(bin, name)))
	}
	return v
}

// loadPackage returns the types of a package of the version.
func (v *version) loadPackage(name string) *types.Package {
	v.t.Helper()
	config := &packages.Config{
		Dir:        v.source,
		BuildFlags: []string{v.overlay},
		Mode:       packages.NeedName | packages.NeedImports | packages.NeedTypes,
	}
	loaded, err := packages.Load(config, "./"+name)
	require.NoError(v.t, err)
	require.Len(v.t, loaded, 1)
	require.Empty(v.t, loaded[0].Errors)
	return loaded[0].Types
}

// observe adds all that users see of the version, and returns the lines of the scripts that fail.
// settings is a configuration file in which all settings are comments.
func (v *version) observe(settings string) (failed []string) {
	v.t.Helper()
	v.listFlags()
	v.listVariables()
	v.listKeys(settings)
	options := harness.Options{Program: filepath.Join(v.dir, "bin", "dolmen")}
	if v.hasMemberFlag("--audit-log") {
		options.Args = []string{"--audit-level=write", "--audit-log=" + filepath.Join(v.dir, "audit.log")}
	}
	v.env["OTHER"] = harness.Start(v.t, harness.Dolmen, options).URL()
	options.Args = []string{"--metrics=extensive", "--enable-pprof"}
	if v.hasMemberFlag("--backup-to") {
		options.Args = append(options.Args, "--backup-to="+v.env["ARCHIVE"])
	}
	for _, flag := range []string{"--console=read", "--audit-level=write", "--prefix-limits=app/=1GiB:99keys:999/s"} {
		if name, _, _ := strings.Cut(flag, "="); v.hasMemberFlag(name) {
			options.Args = append(options.Args, flag)
		}
	}
	cluster := harness.StartCluster(v.t, harness.Dolmen, 3, harness.ClusterOptions{Options: options})
	member := cluster.Members[0]
	v.env["CLIENT"], v.env["PEER"], v.env["DATA"], v.env["ETCDCTL_ENDPOINTS"] = member.URL(), member.PeerURL(),
		member.DataDir, member.Endpoint()
	keys := pb.NewKVClient(member.Dial())
	for range 1000 { // "dolmen top" shows a sample of the requests
		_, err := keys.Range(v.t.Context(), &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("b")})
		require.NoError(v.t, err)
	}
	failed = v.play(runningScript)
	v.scrape(cluster.Members...)
	secure := harness.NewTLSFiles(v.t)
	options.TLS, options.Args = secure.Authority.ClientConfig(nil), secure.Args
	v.scrape(harness.Start(v.t, harness.Dolmen, options))
	cluster.Members[2].Kill()
	require.Eventually(v.t, func() bool {
		v.scrape(cluster.Members[:2]...)
		_, measured := v.surface["metric etcd_network_peer_round_trip_time_seconds"]
		_, missed := v.surface["metric etcd_network_peer_sent_failures_total"]
		return measured && missed // members look at each other every few seconds
	}, time.Minute, 100*time.Millisecond)
	member.Stop()
	return slices.Concat(failed, v.play(stoppedScript), v.observeStandby())
}

// observeStandby is observe for a standby, if the version knows standbys.
func (v *version) observeStandby() (failed []string) {
	v.t.Helper()
	if !v.hasMemberFlag("--standby-of") {
		return nil
	}
	options := harness.Options{Program: filepath.Join(v.dir, "bin", "dolmen")}
	source := harness.Start(v.t, harness.Dolmen, options)
	options.Args = []string{"--standby-of=" + source.Endpoint(), "--initial-cluster-token=standby"}
	standby := harness.Start(v.t, harness.Dolmen, options)

	delete(v.env, "ETCDCTL_ENDPOINTS") // it would conflict with --endpoints
	v.env["SOURCE"], v.env["STANDBY"] = source.URL(), standby.URL()
	v.scrape(standby)
	return v.play(standbyScript)
}

func (v *version) hasMemberFlag(name string) bool {
	_, exists := v.surface["a member: flag "+name]
	return exists
}

// scrape adds the metrics of members.
func (v *version) scrape(members ...*harness.Server) {
	v.t.Helper()
	for _, m := range members {
		answer, err := m.HTTPClient().Get(m.URL() + "/metrics")
		if err == nil {
			err = errors.Join(v.addMetrics(answer.Body), answer.Body.Close())
		}
		require.NoError(v.t, err)
	}
}

// listFlags adds all commands and flags, hidden ones too.
func (v *version) listFlags() {
	for tree, line := range map[string]string{
		"member":  "dolmen",
		"dolmen":  "dolmen help",
		"ctl":     "dolmen ctl version",
		"etcdctl": "etcdctl version",
		"etcdutl": "etcdutl version",
	} {
		list, _, _ := v.run(line, "PRINT_FLAGS="+tree)
		if !v.addFlags(list) {
			v.t.Log("not compared, because this version has no such program: ", line)
		}
	}
}

// listVariables adds the environment variables that a member reads: one for each flag, with both
// prefixes. The log names all others. The values are no valid settings, so that the member does not
// start.
func (v *version) listVariables() {
	v.t.Helper()
	for _, prefix := range []string{"DOLMEN_", "ETCD_"} {
		env := []string{prefix + "UNKNOWN=?"}
		for name := range v.surface {
			flag, found := strings.CutPrefix(name, "a member: flag --")
			isReadFirst := flag == "config-file" || flag == "image-defaults" // a wrong value would hide the others
			if found && !isReadFirst && flag != "log-outputs" {              // the log has to stay here
				env = append(env, prefix+strings.ToUpper(strings.ReplaceAll(flag, "-", "_"))+"=?")
			}
		}
		_, log, status := v.run("dolmen", env...)
		require.NotZero(v.t, status)
		require.Contains(v.t, log, env[0])
		for _, variable := range env {
			if !strings.Contains(log, `"environment-variable":"`+variable) {
				v.surface["environment variable "+strings.TrimSuffix(variable, "=?")] = ""
			}
		}
	}
}

// commentedSetting is a line of a configuration file in which all settings are comments.
var commentedSetting = regexp.MustCompile(`(?m)^#((?:  )*[a-z][-\w]*:)`)

// listKeys adds the settings that a member reads from a configuration file. The log names all
// others. One value is wrong, so that the member does not start.
func (v *version) listKeys(settings string) {
	v.t.Helper()
	settings = commentedSetting.ReplaceAllString(settings, "$1")
	settings = strings.Replace(settings, "\nsnapshot-count: ", "\nunknown: 1\nsnapshot-count: wrong", 1)
	require.NoError(v.t, os.WriteFile(filepath.Join(v.dir, "all.yaml"), []byte(settings), 0o600))
	_, log, status := v.run("dolmen --config-file all.yaml")
	require.NotZero(v.t, status)
	require.Contains(v.t, log, `"key":"unknown"`)
	var values any
	require.NoError(v.t, yaml.Unmarshal([]byte(settings), &values))
	fields := surface{}
	fields.addFields("", values)
	for field := range fields {
		key, _, _ := strings.Cut(strings.TrimPrefix(field, "."), " ")
		if !strings.Contains(log, `"key":"`+key+`"`) {
			v.surface["configuration file: "+key] = ""
		}
	}
}

// play runs a script and adds the results of its lines. It returns the lines that fail and should
// not.
func (v *version) play(script string) (failed []string) {
	v.t.Helper()
	for line := range strings.Lines(script) {
		line = strings.TrimSpace(line)
		command, mayFail := strings.CutPrefix(line, "! ")
		method, request, _ := strings.Cut(line, " ")
		switch {
		case line == "" || line[0] == '#':
		case method == http.MethodGet || method == http.MethodPost:
			v.send(line, method, request)
		default:
			stdout, stderr, status := v.run(command)
			if status != 0 && !mayFail {
				failed = append(failed, fmt.Sprintf("%s: exit status %d: %s", line, status, stderr))
				continue
			}
			v.surface[line+" has exit status"] = fmt.Sprint(status)
			for values := json.NewDecoder(strings.NewReader(stdout)); v.addJSON(line, values); {
			}
		}
	}
	return failed
}

// run runs a line of a shell.
func (v *version) run(line string, env ...string) (stdout, stderr string, status int) {
	v.t.Helper()
	var out, errs bytes.Buffer
	command := exec.CommandContext(v.t.Context(), "sh", "-c", line)
	command.Dir, command.Env, command.Stdout, command.Stderr = v.dir, env, &out, &errs
	for name, value := range v.env {
		command.Env = append(command.Env, name+"="+value)
	}
	if err := command.Run(); command.ProcessState == nil {
		require.NoError(v.t, err)
	}
	return out.String(), errs.String(), command.ProcessState.ExitCode()
}

// send sends an HTTP request, and adds the answer with its first JSON value: streams do not end.
func (v *version) send(line, method, request string) {
	v.t.Helper()
	url, body, _ := strings.Cut(os.Expand(request, func(name string) string { return v.env[name] }), " ")
	r, err := http.NewRequestWithContext(v.t.Context(), method, url, strings.NewReader(body))
	require.NoError(v.t, err)
	client := http.Client{Timeout: time.Minute}
	answer, err := client.Do(r)
	require.NoError(v.t, err)
	defer answer.Body.Close()
	kind := answer.Header.Get("Content-Type")
	if answer.StatusCode == http.StatusNotFound && strings.HasPrefix(kind, "text/plain") {
		return // there is no such path
	}
	v.surface[line+" answers"] = fmt.Sprint(answer.StatusCode, " ", kind)
	v.addJSON(line, json.NewDecoder(answer.Body))
}
