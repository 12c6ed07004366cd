//go:build machine

package machine

import (
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/release"
	"github.com/dolmen-io/dolmen/tests/harness"
)

var (
	diskDir    = flag.String("disk", "../../bin/machine", "the directory that keeps the machine's disk")
	program    = flag.String("program", "../../bin/static/dolmen", "the static program")
	releaseDir = flag.String("release", "", "the directory of make release; by default, -program is packaged")
	base       = flag.String("base", harness.LatestRelease, "the released commit from which the package is upgraded")
)

func TestMachine(t *testing.T) {
	if runtime.GOOS != "linux" || runtime.GOARCH != "amd64" {
		t.Skip("the machine's disk can be built only on Linux for amd64")
	}
	files, err := filepath.Abs(*diskDir)
	require.NoError(t, err)
	runOnHost(t, "./disk.sh", files)

	lab := t.TempDir()
	m := boot(t, files, lab)
	provideRelease(t, lab)
	providePrevious(t, files, lab)
	m.awaitAgent(t)

	// Each installation takes a minute, so a step uses the package of the one before.
	for _, step := range []struct {
		name string
		run  func(*testing.T)
	}{
		{"install", m.testInstall},
		{"etcd's unit", m.testUnitOfEtcd},
		{"migration", m.testMigration},
		{"upgrade", m.testUpgrade},
		{"settings", m.testSettings},
		{"dead share", m.testDeadShare},
		{"restore", m.testRestore},
		{"purge", m.testPurge},
		{"image", m.testImage},
	} {
		if !t.Run(step.name, step.run) {
			m.try(t, "journalctl --lines=30 --unit=dolmen --unit=etcd")
		}
	}
}

func runOnHost(t *testing.T, name string, args ...string) {
	t.Helper()
	out, err := exec.CommandContext(t.Context(), name, args...).CombinedOutput()
	require.NoError(t, err, "%s: %s", name, out)
}

// provideRelease puts the deb with the checksums into lab/deb, and the image into lab/image.
func provideRelease(t *testing.T, lab string) {
	dir := *releaseDir
	if dir == "" {
		dir = t.TempDir()
		name := filepath.Join(dir, "dolmen-"+release.Number+"-linux-amd64")
		runOnHost(t, "../../tools/packages.sh", *program, "amd64", release.Number, name)
		runOnHost(t, "../../tools/images.sh", *program, "amd64", release.Number, name)
		runOnHost(t, "sh", "-c", `cd "$0" && sha256sum dolmen-* >SHA256SUMS`, dir)
	}
	runOnHost(t, "sh", "-ec", `cd "$0"; mkdir "$1/deb" "$1/image"
		cp dolmen-*-linux-amd64.deb SHA256SUMS "$1/deb"; cp dolmen-*-linux-amd64.dolmen.oci.tar "$1/image"`, dir, lab)
}

// providePrevious writes lab/previous.deb, the package of the commit -base with a version below all
// releases. It is made once, kept in cache, and not compressed, so that it installs faster.
func providePrevious(t *testing.T, cache, lab string) {
	commit, err := exec.CommandContext(t.Context(), "git", "rev-parse", "--short=8", *base+"^{commit}").Output()
	require.NoError(t, err, "-base is no commit")
	kept := filepath.Join(cache, "previous-"+strings.TrimSpace(string(commit))+".deb")

	if _, err := os.Stat(kept); err != nil {
		source, name := harness.CheckOut(t, *base), filepath.Join(t.TempDir(), "previous")
		previous := harness.BuildDolmen(t, source, "dolmen-"+*base)
		runOnHost(t, filepath.Join(source, "tools/packages.sh"), previous, "amd64", "0.1.0", name)
		runOnHost(t, "dpkg-deb", "--raw-extract", name+".deb", name)
		runOnHost(t, "dpkg-deb", "-Znone", "--build", name, kept+".new")
		require.NoError(t, os.Rename(kept+".new", kept))
	}
	runOnHost(t, "cp", kept, filepath.Join(lab, "previous.deb"))
}

var (
	heading   = regexp.MustCompile(`(?m)^##+ `)
	codeBlock = regexp.MustCompile("(?s)```(?:sh|ini)\n(.*?)```")
)

// readBlocks returns the blocks of commands or settings in a section of a page, without its
// subsections. Each block is a list of whole commands.
func readBlocks(t *testing.T, page, title string) (blocks [][]string) {
	t.Helper()
	_, section, found := strings.Cut(readText(t, "../../docs/"+page), "# "+title+"\n")
	require.True(t, found, "%s has no section %q", page, title)

	joinLines := strings.NewReplacer("\\\n", "", "&&\n", "&&")
	for _, block := range codeBlock.FindAllStringSubmatch(heading.Split(section, 2)[0], -1) {
		var commands []string
		for line := range strings.Lines(joinLines.Replace(block[1])) {
			if !strings.HasPrefix(line, "#") {
				commands = append(commands, strings.TrimSpace(line))
			}
		}
		blocks = append(blocks, commands)
	}
	return blocks
}

// blockWith returns the first block in a section of a page that has a text.
func blockWith(t *testing.T, page, title, text string) []string {
	t.Helper()
	for _, block := range readBlocks(t, page, title) {
		if strings.Contains(strings.Join(block, "\n"), text) {
			return block
		}
	}
	require.FailNow(t, "no such block", "%s has no %q under %q", page, text, title)
	return nil
}

// addSettings returns a command that appends lines to dolmen.env.
func addSettings(lines ...string) string {
	return "printf '%s\\n' " + strings.Join(lines, " ") + " >>/etc/dolmen/dolmen.env"
}

// addDropIn returns a command that gives a unit further lines, as `systemctl edit` does. The
// next reload of systemd reads them.
func addDropIn(unit string, lines ...string) string {
	dir := "/etc/systemd/system/" + unit + ".service.d"
	return "mkdir -p " + dir + " && printf '%s\\n' '[Service]' " + strings.Join(lines, " ") +
		" >" + dir + "/override.conf"
}
