package integration

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"

	"github.com/stretchr/testify/require"
)

// Members on the machines of a page run under systemd, as deploy/dolmen.service has them.
const (
	machineConfig = "/etc/dolmen"
	machineState  = "/var/lib/dolmen"
)

// settingLine changes only the shell in which it is typed.
var settingLine = regexp.MustCompile(`^(?:set -a; \. \S+; set \+a|\w+\(\) \{ .* \})$`)

var (
	exampleHost    = regexp.MustCompile(`10\.0\.0\.(\d)(?::(\d+))?`)
	advertisedHost = regexp.MustCompile(`(ADVERTISE_\w+=http://)10\.0\.0\.1`)
	etcdSettings   = regexp.MustCompile("```ini\n([^`]*DOLMEN_INITIAL_CLUSTER=[^`]*)```")
)

// addMachines makes machines with the settings of etcd-flags.md, each with its own name and
// address. Words with "=" are further settings.
func (r *reader) addMachines(words []string) {
	r.t.Helper()
	var more string
	for _, word := range words {
		if strings.Contains(word, "=") {
			more += r.address(word) + "\n"
		}
	}

	for i, name := range words {
		if strings.Contains(name, "=") {
			continue
		}
		env := r.machineAddresses(r.machineSettings(name, i+1))
		for _, dir := range []string{machineConfig, machineState} {
			require.NoError(r.t, os.MkdirAll(r.onMachine(name, dir), 0o755))
		}
		require.NoError(r.t, os.WriteFile(r.onMachine(name, machineConfig+"/dolmen.env"), []byte(env+more), 0o600))
	}
}

// addSettings appends variables to the dolmen.env of the machines on which commands are typed.
func (r *reader) addSettings(variables []string) {
	r.t.Helper()
	added := r.machineAddresses(r.address(strings.Join(variables, "\n") + "\n"))
	for _, machine := range r.machines {
		path := r.onMachine(machine, machineConfig+"/dolmen.env")
		require.NoError(r.t, os.WriteFile(path, []byte(readText(r.t, path)+r.onMachine(machine, added)), 0o600))
	}
}

// machineAddresses puts free ports of this machine in the place of the addresses 10.0.0.n. An
// address without a port is that for members.
func (r *reader) machineAddresses(text string) string {
	return exampleHost.ReplaceAllStringFunc(text, func(address string) string {
		parts := exampleHost.FindStringSubmatch(address)
		return r.address("127.0.0.1:" + strings.TrimPrefix(parts[1], "1") + cmp.Or(parts[2], "2380"))
	})
}

// removeMachines ends all members and removes their data. The page goes on without machines, and
// without the variables that it has exported.
func (r *reader) removeMachines() {
	r.t.Helper()
	for name := range r.members {
		r.end(name, syscall.SIGKILL)
		require.NoError(r.t, os.RemoveAll(filepath.Join(r.dir, name+".etcd")))
		require.NoError(r.t, os.RemoveAll(r.onMachine(name, machineState)))
	}
	r.machines, r.exports = []string{""}, nil
}

// startOnMachines starts a member with a command line on each machine. Of the machine's settings,
// it gets only the name and the ports. It returns the members to wait for.
func (r *reader) startOnMachines(line string) (started []string) {
	r.t.Helper()
	for _, machine := range r.machines {
		env := slices.DeleteFunc(r.readSettings(machine), func(setting string) bool {
			return !strings.HasPrefix(setting, "DOLMEN_NAME=") && !strings.HasPrefix(setting, "DOLMEN_LISTEN_")
		})
		r.startProcess(machine, "dolmen", append(strings.Fields(line)[1:], "--log-format=json"), env...)
	}
	return r.machines
}

// readSettings returns the variables in the dolmen.env of a machine.
func (r *reader) readSettings(machine string) []string {
	return strings.Fields(readText(r.t, r.onMachine(machine, machineConfig+"/dolmen.env")))
}

// founders is the number of machines that found the cluster of a page.
const founders = 3

// machineSettings returns the dolmen.env of the machine at 10.0.0.number. A machine that is no
// founder joins the first one, however the cluster was formed.
func (r *reader) machineSettings(name string, number int) string {
	r.t.Helper()
	host := fmt.Sprintf("10.0.0.%d", number)

	// All machines of a test share the host name and the address, so each needs a name and ports.
	own := fmt.Sprintf("DOLMEN_NAME=%s\nDOLMEN_LISTEN_CLIENT_URLS=%s:2379\nDOLMEN_LISTEN_PEER_URLS=%[2]s:2380\n", name,
		host)
	switch {
	case number > founders:
		return own + "DOLMEN_JOIN=10.0.0.1:2380\n"
	case r.joins:
		return own + "DOLMEN_JOIN=10.0.0.1:2380,10.0.0.2:2380,10.0.0.3:2380\nDOLMEN_EXPECT=3\n"
	}

	example := etcdSettings.FindStringSubmatch(readText(r.t, docs+"etcd-flags.md"))
	require.NotNil(r.t, example)
	env := advertisedHost.ReplaceAllString(example[1], "${1}"+host)
	return strings.NewReplacer("_NAME=a\n", "_NAME="+name+"\n", "0.0.0.0", host).Replace(env)
}

// onMachine puts the directories of a machine in the place of those that the page names.
func (r *reader) onMachine(name, text string) string {
	if name == "" {
		return text
	}
	dir := filepath.Join(r.dir, name)
	return strings.NewReplacer(machineConfig, dir+machineConfig, machineState, dir+machineState).Replace(text)
}

// changeShell remembers a line that only changes the shell of a machine. It reports whether the
// line is one.
func (r *reader) changeShell(machine, line string) bool {
	if machine == "" || !settingLine.MatchString(line) {
		return false
	}
	r.shells[machine] += line + "\n"
	return true
}

// systemctl starts or stops the members of the machines on which it is typed. It returns those to
// wait for.
func (r *reader) systemctl(verb string) (started []string) {
	r.t.Helper()
	switch verb {
	case "start dolmen", "enable --now dolmen":
		for _, machine := range r.machines {
			env := append(r.readSettings(machine), "DOLMEN_DATA_DIR="+r.onMachine(machine, machineState+"/data"))
			r.startProcess(machine, "dolmen", []string{"--log-format=json"}, env...)
		}
		return r.machines
	case "stop dolmen":
		for _, machine := range r.machines {
			_ = r.members[machine].Signal(syscall.SIGTERM) // all together
		}
		for _, machine := range r.machines {
			r.end(machine, 0)
		}
	case "restart dolmen":
		r.systemctl("stop dolmen")
		return r.systemctl("start dolmen")
	default:
		require.Fail(r.t, "the test does not know this call of systemctl", verb)
	}
	return nil
}

// findPrinted returns the word that the last commands have printed after another one.
func (r *reader) findPrinted(after string) string {
	r.t.Helper()
	found := regexp.MustCompile(regexp.QuoteMeta(after) + `\s*([\w.-]+)`).FindStringSubmatch(r.printed)
	require.NotNil(r.t, found, "nothing follows %q in\n%s", after, r.printed)
	return found[1]
}
