//go:build machine

package machine

import (
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// afterUpgrade is what dpkg runs at the end of an upgrade. Unpacking the package again would take
// most of a minute.
const afterUpgrade = "/var/lib/dpkg/info/dolmen.postinst configure 0.1.0"

// testInstall installs the package, which must not start its service.
func (m *machine) testInstall(t *testing.T) {
	install := blockWith(t, "install.md", "The binary", "apt install")
	m.run(t, append([]string{"cd /lab/deb"}, install...)...)
	require.Equal(t, "disabled\ninactive\ndolmen:dolmen 700\nroot:root 600\n", m.run(t,
		"! systemctl is-enabled dolmen", "! systemctl is-active dolmen",
		"stat -c '%U:%G %a' /var/lib/dolmen /etc/dolmen/dolmen.env"))
}

// testUnitOfEtcd upgrades a member that runs under the unit of Debian's etcd, as the manual once
// advised. It leaves that package installed, without data.
func (m *machine) testUnitOfEtcd(t *testing.T) {
	m.run(t, addDropIn("etcd", "ExecStart=", "ExecStart=/usr/bin/dolmen"),
		"dpkg --install /opt/debs/etcd-server_*.deb", "systemctl is-active etcd")
	printed := m.run(t, afterUpgrade, "! systemctl is-active dolmen")
	m.run(t, "systemctl stop etcd", "rm -r /etc/systemd/system/etcd.service.d /var/lib/etcd/default")

	assert.NotRegexp(t, "systemctl (enable|start)", printed)
	assert.Contains(t, printed, "dolmen: purging etcd-server would delete Dolmen's data")
}

// testMigration moves a member from Debian's etcd to Dolmen's unit, and purges etcd.
func (m *machine) testMigration(t *testing.T) {
	// Only a member with etcd's settings listens at secondURL. Their last line has no line break.
	const secondURL = "http://127.0.0.2:2379"
	m.run(t, `printf 'ETCD_DATA_DIR="/var/lib/etcd/default"\nETCD_ADVERTISE_CLIENT_URLS="http://127.0.0.1:2379"\n`+
		`ETCD_LISTEN_CLIENT_URLS="http://127.0.0.1:2379,`+secondURL+`"' >>/etc/default/etcd`,
		"systemctl daemon-reload", "systemctl start etcd", "dolmen ctl put a by-etcd")

	const page, title = "migration-debian.md", "Migrate from Debian's package"
	m.run(t, blockWith(t, page, title, "migrate plan")...)
	move := blockWith(t, page, title, "dolmen status")
	require.Len(t, move, 2)
	m.run(t, move[0], repeated(move[1]+" | grep '^a .* leader '")) // the status may also report a slow disk
	m.run(t, blockWith(t, page, title, "purge")...)

	m.run(t, "test ! -e /var/lib/etcd", "systemctl is-enabled dolmen", "systemctl restart dolmen")
	require.Equal(t, "a\nby-etcd\n", m.run(t, "dolmen ctl get a --endpoints="+secondURL))
}

// testUpgrade upgrades a lone member that has its backup on a default NFS share.
func (m *machine) testUpgrade(t *testing.T) {
	m.run(t, "systemctl stop dolmen", "rm -rf /var/lib/dolmen/data /var/log/dolmen", ": >/etc/dolmen/dolmen.env",
		"dpkg --install /lab/previous.deb")
	m.mountShare(t)
	m.run(t, addSettings("DOLMEN_BACKUP_TO=file:///mnt/backups/dolmen/prod"),
		blockWith(t, "install.md", "systemd", "systemctl enable")[0], "dolmen ctl put a before-upgrade")

	// The package restarts the member, which then reads its new settings.
	m.run(t, addSettings(blockWith(t, "audit.md", "Turn it on", "DOLMEN_AUDIT_LOG")...),
		"dpkg --install /lab/deb/*.deb")
	m.run(t, "test /usr/bin/dolmen -ef /proc/$(systemctl show --property=MainPID --value dolmen)/exe",
		"dolmen ctl put b audited", repeated("grep KV/Put /var/log/dolmen/audit.log"))
}

// testSettings checks changes of the running member's unit, and takes them back.
func (m *machine) testSettings(t *testing.T) {
	const (
		check   = "dolmen check-config --unit dolmen 2>&1; echo status $?"
		showPID = "systemctl show --property=MainPID --value dolmen"
	)
	pid := m.run(t, showPID)
	m.run(t, "dolmen certs create /etc/dolmen/root.key",
		"printf '#!/bin/sh\\ntouch /run/wrapper-ran\\n' >/etc/dolmen/wrapper", "chmod +x /etc/dolmen/wrapper")

	// The unit's sandbox hides /tmp. A program that lies there must still be able to check.
	m.run(t, "echo 'name: a' >/tmp/hidden.yaml", "cp /usr/bin/dolmen /tmp/dolmen")
	assert.Contains(t, m.run(t, "/tmp/"+check, "rm /tmp/dolmen"), "status 0")

	// The machine must not need a message bus.
	m.run(t, "systemctl stop dbus.socket dbus.service")
	defer m.run(t, "systemctl start dbus.socket")

	for _, test := range []struct {
		lines []string
		want  string
	}{
		{[]string{"'ExecStart=/usr/bin/dolmen --snapshot-cuont=5'"}, `did you mean --snapshot-count(?s:.*)status 2`},
		{[]string{"ExecStart=/usr/bin/dolmn"}, `dolmn(?s:.*)status 1`},
		{[]string{"'ExecStart=/usr/bin/dolmen --cluster-key=/etc/dolmen/root.key'"}, `permission denied(?s:.*)status 3`},
		{[]string{"'ExecStart=/usr/bin/dolmen --config-file=/tmp/hidden.yaml'"}, `no such file(?s:.*)status 3`},
		{[]string{"ExecStart=/usr/bin/dolmen", "EnvironmentFile=/missing"}, `environment files(?s:.*)status 3`},
		{[]string{"ExecStart=/etc/dolmen/wrapper"}, `would accept(?s:.*)status 0`},
		{
			[]string{`'ExecStart=/usr/bin/dolmen --name "a b" $MORE'`, `'Environment="MORE=--max-snapshots 1"'`},
			`max-snapshots is deprecated(?s:.*)/var/lib/dolmen/data would accept(?s:.*)status 0`,
		},
		{[]string{"ExecStart=/usr/bin/dolmen", "Environment=DOLMEN_SNAPSHOT_CUONT=5"}, `would start, but(?s:.*)status 0`},
	} {
		dropIn := addDropIn("dolmen", append([]string{"ExecStart="}, test.lines...)...)
		assert.Regexp(t, test.want, m.run(t, dropIn, "systemctl daemon-reload", check), test.lines)
	}

	m.run(t, "rm -r /etc/systemd/system/dolmen.service.d", "systemctl daemon-reload", "test ! -e /run/wrapper-ran",
		"rm /etc/dolmen/root.key /etc/dolmen/wrapper", "/var/lib/dpkg/info/dolmen.postinst abort-upgrade 9")
	require.Equal(t, pid, m.run(t, showPID), "the member was restarted")
}

// testPurge purges the package, which must stop the member and keep its data and logs.
func (m *machine) testPurge(t *testing.T) {
	require.Contains(t, m.run(t, "dpkg --purge dolmen"), "dolmen: the member's data is still in /var/lib/dolmen.")
	m.run(t, "! pgrep -x dolmen", "test ! -L /etc/systemd/system/multi-user.target.wants/dolmen.service",
		"test ! -e /etc/dolmen/dolmen.env", "test ! -e /usr/bin/dolmen",
		"test -d /var/lib/dolmen/data/member", "test -s /var/log/dolmen/audit.log")
}
