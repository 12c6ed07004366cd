package integration

import (
	"crypto/sha256"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/release"
	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/site"
)

var withPackages = flag.Bool("packages", false, "test the packages of a release; needs root and rpm")

// machineCopy has the files of this machine. Changes stay in dir.
type machineCopy struct {
	t   *testing.T
	dir string
}

// fakeSystemctl records its arguments in /calls. The member runs if /active exists.
const fakeSystemctl = `#!/bin/sh
echo "$*" >>/calls
case "$*" in
*is-active*) [ -e /active ] ;;
"cat dolmen") cat /usr/lib/systemd/system/dolmen.service /etc/systemd/system/dolmen.service.d/*.conf 2>/dev/null ;;
esac
`

func newMachineCopy(t *testing.T) *machineCopy {
	t.Helper()
	m := &machineCopy{t: t, dir: t.TempDir()}
	for _, dir := range []string{"root", "work", "changes/run/systemd/system", "changes/usr/bin"} {
		require.NoError(t, os.MkdirAll(filepath.Join(m.dir, dir), 0o755))
	}
	require.NoError(t, os.WriteFile(filepath.Join(m.dir, "changes/usr/bin/systemctl"), []byte(fakeSystemctl), 0o755))
	return m
}

// run runs a script as root in the copy, without a network or other processes, and returns its
// output. The directory packages is at /mnt.
func (m *machineCopy) run(packages, script string) string {
	m.t.Helper()
	const enter = `cd "$0"; mount -t overlay overlay -o lowerdir=/,upperdir=changes,workdir=work root
		mount --bind "$1" root/mnt; mount --rbind /dev root/dev; mount -t proc proc root/proc; exec chroot root sh -exc "$2"`
	cmd := site.Isolated.Command(m.t.Context(), "sh", "-ec", enter, m.dir, packages, script)
	cmd.Env = []string{"PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LC_ALL=C"}
	out, err := cmd.CombinedOutput()
	require.NoError(m.t, err, "%s", out)
	return string(out)
}

// takeCalls returns what systemctl was asked since the last call.
func (m *machineCopy) takeCalls() string {
	m.t.Helper()
	file := filepath.Join(m.dir, "changes/calls")
	calls := readText(m.t, file)
	require.NoError(m.t, os.Remove(file))
	return calls
}

// makePackages returns a directory with packages whose program only prints the version. It fails if
// the file /refused exists.
func makePackages(t *testing.T, versions ...string) string {
	t.Helper()
	dir := t.TempDir()
	for _, version := range versions {
		program := filepath.Join(dir, "program")
		source := fmt.Appendf(nil, `package main; import ("fmt"; "os")
			func main() { fmt.Println(%q); if _, err := os.Stat("/refused"); err == nil { os.Exit(1) } }`, version)
		require.NoError(t, os.WriteFile(program+".go", source, 0o644))
		out, err := exec.CommandContext(t.Context(), "go", "build", "-o", program, program+".go").CombinedOutput()
		require.NoError(t, err, "%s", out)

		out, err = exec.CommandContext(t.Context(), repository+"/tools/packages.sh", program, "amd64", version,
			filepath.Join(dir, version)).CombinedOutput()
		require.NoError(t, err, "%s", out)
	}
	return dir
}

// TestRPM installs, upgrades and removes the rpm package, whose scripts are also those of the deb.
// `make test-packages` runs it. tests/machine runs the deb under a real systemd.
func TestRPM(t *testing.T) {
	if !*withPackages {
		return
	}
	packages := makePackages(t, "v1.0.0", "v1.1.0")
	m := newMachineCopy(t)
	run := func(script string) string { return m.run(packages, script) }
	install := func(version string) string { // Debian's rpm knows no installed package
		return run("rpm --upgrade --oldpackage --nodeps /mnt/" + version + ".rpm")
	}

	run("rm -f /usr/sbin/policy-rc.d") // with which images of Debian prevent restarts
	require.Contains(t, install("v1.0.0"), "dolmen: the service is not running")
	require.NotContains(t, install("v1.1.0"), "systemctl", "a member may run under another unit")
	require.NotRegexp(t, "start|enable", m.takeCalls())
	require.Contains(t, run("stat -c '%U:%G %a' /var/lib/dolmen /etc/dolmen/dolmen.env"),
		"\ndolmen:dolmen 700\nroot:root 600\n")
	require.Contains(t, run("cat /usr/share/doc/dolmen/copyright"), "======== Go's standard library")
	verified := run("/usr/bin/systemd-analyze verify /usr/lib/systemd/system/dolmen.service")
	require.Len(t, strings.Split(strings.TrimSpace(verified), "\n"), 1, verified) // the command itself

	// A member alone restarts. Its settings and data stay.
	run("touch /active /var/lib/dolmen/data; echo DOLMEN_MAX_WALS=7 >>/etc/dolmen/dolmen.env")
	install("v1.0.0")
	require.Contains(t, m.takeCalls(), "restart dolmen\n")
	require.Contains(t, run("dolmen; cat /etc/dolmen/dolmen.env"), "DOLMEN_MAX_WALS=7\n")

	// It keeps running if the new version refuses its settings.
	run("touch /refused")
	require.Contains(t, install("v1.1.0"), "DO NOT RESTART IT")
	require.NotContains(t, m.takeCalls(), "restart")
	run("rm /refused")
	install("v1.0.0")
	m.takeCalls()

	// The administrator restarts members that have others.
	const others = "echo DOLMEN_INITIAL_CLUSTER=a=http://10.0.0.1:2380,b=http://10.0.0.2:2380"
	const waits = "dolmen: the member still runs the old version. Restart one member after the other"
	const dropIns = "/etc/systemd/system/dolmen.service.d"
	run(others + " >/etc/default/etcd; mkdir -p " + dropIns +
		"; printf '[Service]\\nEnvironmentFile=-/etc/default/etcd\\n' >" + dropIns + "/etcd.conf")
	require.Contains(t, install("v1.1.0"), waits)
	run("sed -i s,default/etcd,dolmen/%H.env, " + dropIns + "/etcd.conf")
	require.Contains(t, install("v1.0.0"), waits)
	run("rm -r " + dropIns + "; " + others + " >>/etc/dolmen/dolmen.env")
	require.Contains(t, install("v1.1.0"), waits)
	require.NotContains(t, m.takeCalls(), "restart")

	require.Contains(t, run("rpm --erase dolmen"), "dolmen: the member's data is still in /var/lib/dolmen.")
	require.Contains(t, m.takeCalls(), "disable --now dolmen\n")
	run("test ! -e /etc/dolmen/dolmen.env; test ! -e /usr/bin/dolmen; test -e /var/lib/dolmen/data")
}

// TestPackageOrder: dpkg and rpm take each version, as tools/release.sh forms them, for an upgrade
// of the one before. The first is that of a build before 1.0.
func TestPackageOrder(t *testing.T) {
	if !*withPackages {
		return
	}
	versions := []string{
		"v0.0.0-20261230024604-4b83585caabb", "1.0.0+20261230190000.fedcba9", "1.0.0+20261231080000.0123456.dirty",
		"1.0.1+20270101080000.0000000",
	}
	packages := makePackages(t, versions...)
	for format, upgrade := range map[string]string{
		"deb": "dpkg --refuse-downgrade --install", "rpm": "rpm --upgrade --nodeps",
	} {
		m := newMachineCopy(t)
		for _, version := range versions {
			m.run(packages, fmt.Sprintf(`%s /mnt/%s.%s; test "$(/usr/bin/dolmen)" = %[2]s`, upgrade, version, format))
		}
	}
}

// TestParts: the list of a program's parts has its modules, Go's library and C libraries.
func TestParts(t *testing.T) {
	if !*withPackages {
		return
	}
	program, err := harness.DolmenPath()
	require.NoError(t, err)
	out, err := exec.CommandContext(t.Context(), repository+"/tools/parts.sh", program, "zlib1g-dev=1:1.2+b1").Output()
	require.NoError(t, err)
	type part struct{ Type, Name, Version, PURL string }
	var list struct {
		Metadata   struct{ Component part }
		Components []part
	}
	require.NoError(t, json.Unmarshal(out, &list))
	require.Equal(t, "application", list.Metadata.Component.Type)
	require.Equal(t, "v"+release.Number, list.Metadata.Component.Version)
	require.Contains(t, list.Components,
		part{"library", "zlib1g-dev", "1:1.2+b1", "pkg:deb/debian/zlib1g-dev@1:1.2%2Bb1"})
	goVersion := strings.TrimPrefix(runtime.Version(), "go")
	require.Contains(t, list.Components, part{"library", "stdlib", goVersion, "pkg:golang/stdlib@" + goVersion})
	require.Greater(t, len(list.Components), 50)
}

// If a package changes a file in /etc that the operator has edited, dpkg asks which one to keep, and
// an unattended upgrade fails. So these files keep their released bytes, comments included.
func TestPackagedSettingsStay(t *testing.T) {
	for name, released := range map[string]string{
		"dolmen.env":       "24aa74a53020f860553415ff92fafb41150a02b6f1e1773d877a73f68e51de6e",
		"needrestart.conf": "af847838a25394e31c2d693e79b0bf8c7ec1212bf347350926d78e3b889b8cf1",
	} {
		sum := sha256.Sum256([]byte(readText(t, deploy+"packages/"+name)))
		require.Equal(t, released, fmt.Sprintf("%x", sum), "%s has changed", name)
	}
}
