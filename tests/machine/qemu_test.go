//go:build machine

package machine

import (
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

// patience is how long a script may take. It only detects hangs, because emulation on a busy host
// is a hundred times slower than a real machine.
const patience = 10 * time.Minute

// agent runs in the machine. It reads the names of scripts from the second serial port, and answers
// there with their exit statuses. Scripts do not inherit the variables of its service. OpenSSL
// must not use vector instructions, which are slow in an emulator.
const agent = `exec 3<>/dev/ttyS1
stty raw -echo <&3
cd /root
echo "the agent is ready" >&3
while read -r name seconds <&3; do
	env -i HOME=/root PATH=$PATH DEBIAN_FRONTEND=noninteractive OPENSSL_ia32cap=0 \
		ETCDCTL_DIAL_TIMEOUT=3m ETCDCTL_COMMAND_TIMEOUT=3m \
		timeout --signal=KILL $seconds bash /lab/$name.sh </dev/null >/lab/$name.out 2>&1 3<&-
	echo "$name has ended with $?" >&3
done
`

// kernelFlags turn off the checks and the randomness that cost time in an emulator, and the
// timeouts that a busy host would exceed.
const kernelFlags = "root=/dev/vda rw console=ttyS0 quiet mitigations=off nokaslr norandmaps no_timer_check " +
	"tsc=reliable nowatchdog cryptomgr.notests systemd.default_timeout_start_sec=600 " +
	"systemd.default_device_timeout_sec=600 init_on_alloc=0 audit=0"

// machine is a running Debian. It forgets all changes to its disk when the test ends.
type machine struct {
	lab     string // the directory that the machine has as /lab
	qemu    *proc.Process
	input   io.Writer // of the agent
	scripts int       // how many have been sent
}

// boot starts a machine with the files of disk.sh. It has one processor, because emulating two
// costs more CPU time.
func boot(t *testing.T, files, lab string) *machine {
	require.NoError(t, os.WriteFile(filepath.Join(lab, "agent"), []byte(agent), 0o644))
	console := filepath.Join(t.TempDir(), "console")
	t.Cleanup(func() {
		if text, _ := os.ReadFile(console); t.Failed() {
			t.Logf("the machine's console:\n%s", text)
		}
	})

	cmd := exec.Command("qemu-system-x86_64", "-nodefaults", "-nic", "none", "-display", "none", "-no-reboot",
		"-accel", "tcg", "-cpu", "Nehalem", "-m", "3072", "-device", "virtio-rng-pci",
		"-kernel", files+"/kernel", "-initrd", files+"/initrd", "-append", kernelFlags,
		"-drive", "file="+files+"/disk,format=raw,if=virtio,snapshot=on,discard=unmap",
		"-virtfs", "local,path="+lab+",mount_tag=lab,security_model=none",
		"-serial", "file:"+console, "-serial", "stdio")
	cmd.Env = append(os.Environ(), "TMPDIR="+t.TempDir()) // for the changes to the disk
	input, err := cmd.StdinPipe()
	require.NoError(t, err)

	return &machine{lab: lab, qemu: harness.StartProcess(t, cmd), input: input}
}

// awaitAgent waits until the machine runs commands.
func (m *machine) awaitAgent(t *testing.T) {
	_, err := m.qemu.AwaitText(patience, "the agent is ready")
	require.NoError(t, err)
}

// try runs commands in one shell of root, until one fails. It returns what they have printed, and
// reports whether all have succeeded.
func (m *machine) try(t *testing.T, commands ...string) (printed string, ok bool) {
	t.Helper()
	var script strings.Builder
	for _, command := range commands {
		fmt.Fprintf(&script, "{ %s\n} || exit\n", command) // set -e would overlook a failure before &&
	}
	m.scripts++
	name := fmt.Sprint("script", m.scripts)
	require.NoError(t, os.WriteFile(filepath.Join(m.lab, name+".sh"), []byte(script.String()), 0o644))

	began := time.Now()
	_, err := fmt.Fprintln(m.input, name, patience.Seconds())
	require.NoError(t, err)
	answer, err := m.qemu.AwaitText(2*patience, name+" has ended")
	require.NoError(t, err)

	printed = readText(t, filepath.Join(m.lab, name+".out"))
	t.Logf("%s after %v:\n$ %s\n%s", answer, time.Since(began).Round(time.Second), strings.Join(commands, "\n$ "),
		printed)
	return printed, strings.HasSuffix(answer, " with 0")
}

// run is try for commands that must succeed.
func (m *machine) run(t *testing.T, commands ...string) string {
	t.Helper()
	printed, ok := m.try(t, commands...)
	require.True(t, ok, "a command has failed")
	return printed
}

// repeated returns a command that repeats another until it succeeds, but at most 20 times.
func repeated(command string) string {
	return fmt.Sprintf("(for _ in $(seq 20); do %s && exit; sleep 5; done; false)", command)
}

func readText(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	require.NoError(t, err)
	return string(text)
}
