//go:build machine

package machine

import (
	"regexp"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

// rejectNFS is a rule of iptables that makes the machine's own NFS server look dead. A server that
// was really stopped would serve again only after its grace period.
const rejectNFS = " INPUT -p tcp --dport 2049 -j REJECT --reject-with tcp-reset"

// mountShare exports a directory with NFS's default options, and mounts it at /mnt/backups.
func (m *machine) mountShare(t *testing.T) {
	// Without actimeo=0, the client would hide the server's death for the first minute.
	m.run(t, "install -d /mnt/backups /srv/backups", "install -d -o dolmen -g dolmen /srv/backups/dolmen",
		"echo '/srv/backups 127.0.0.1(rw,no_subtree_check)' >/etc/exports", "systemctl start nfs-server",
		"mount -t nfs -o actimeo=0 127.0.0.1:/srv/backups /mnt/backups")
}

// testDeadShare restarts the member while the server of its backup is down.
func (m *machine) testDeadShare(t *testing.T) {
	m.run(t, "iptables --insert"+rejectNFS, "timeout 5 stat /mnt/backups; test $? = 124")
	t.Cleanup(func() { m.run(t, "iptables --delete"+rejectNFS) })

	// The control has the settings that the unit and the manual once had. It must hang meanwhile,
	// or the restart would prove nothing.
	m.run(t, "systemd-run --no-block --unit=control --service-type=oneshot "+
		"--property=ProtectSystem=strict --property=ReadWritePaths=-/mnt/backups true")
	m.run(t, "systemctl restart dolmen", "dolmen ctl put c without-share")
	require.Equal(t, "activating\n", m.run(t, "systemctl show --property=ActiveState --value control"))
}

// testRestore restores the member from the share, which gives root no rights.
func (m *machine) testRestore(t *testing.T) {
	m.run(t, repeated("dolmen backup now"))

	const page = "recover.md"
	load := blockWith(t, "archive.md", "First load the settings", "backup list")
	settings, list := load[0], load[1]
	refusal, ok := m.try(t, settings, list)
	require.False(t, ok)
	advice := regexp.MustCompile("belongs to dolmen.*`(.*)`").FindStringSubmatch(refusal)
	require.NotNil(t, advice, "the refusal names no owner and no command")
	m.run(t, settings, advice[1]+" "+list)

	// Each script has a new shell, whereas the reader stays in one.
	shell := slices.Concat([]string{settings}, blockWith(t, "archive.md", "First load the settings", "dolmen()"))
	m.run(t, blockWith(t, page, "1. Prepare each machine", "systemctl stop")...)
	chosen := m.run(t, slices.Concat(shell, blockWith(t, page, "2. Choose the state, on one machine", "--at"))...)
	point := regexp.MustCompile(`Point ID: (\S+)`).FindStringSubmatch(chosen)
	require.NotNil(t, point)

	restore := blockWith(t, page, "3. Restore each machine", "--at")[0]
	restore = regexp.MustCompile(`--at \S+`).ReplaceAllString(restore, "--at "+point[1])
	m.run(t, append(shell, restore)...)
	m.run(t, blockWith(t, page, "4. Start all members", "systemctl start")...)
	require.Equal(t, "before-upgrade\naudited\nwithout-share\n",
		m.run(t, `dolmen ctl get --prefix "" --print-value-only`))
}
