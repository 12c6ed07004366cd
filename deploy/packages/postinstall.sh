#!/bin/sh
# dpkg and rpm run this after an installation or an upgrade.
set -e

# dpkg also runs it to undo a failed upgrade or removal. The member must then go on as it is.
case ${1-} in
abort-*) exit 0 ;;
esac

systemd-sysusers dolmen.conf
# The unit has no LogsDirectory, because systemd would change the owner and the mode of one that the administrator has made.
for directory in /var/lib/dolmen /var/log/dolmen; do
	[ -e $directory ] || install -d -m 700 -o dolmen -g dolmen $directory
done

# etcd's package deletes its directory when it is purged. Only Dolmen writes a file FORMAT.
if [ -e /var/lib/dpkg/info/etcd-server.postrm ] && find /var/lib/etcd/ -maxdepth 3 -path '*/member/FORMAT' 2>/dev/null | grep -q .; then
	echo "dolmen: purging etcd-server would delete Dolmen's data in /var/lib/etcd. To move it, see docs/migration-debian.md"
fi

running=
if [ -d /run/systemd/system ]; then
	systemctl daemon-reload || true
	! systemctl --quiet is-active dolmen || running=yes
fi

# settings prints the unit, its drop-ins and the files of variables that they name.
settings() {
	systemctl cat dolmen
	systemctl cat dolmen | sed -n 's/^[[:space:]]*EnvironmentFile[[:space:]]*=[[:space:]]*-\{0,1\}//p' | while read -r pattern; do
		# shellcheck disable=SC2086 # systemd expands wildcards in these names too
		[ -z "$pattern" ] || grep -h '' $pattern 2>/dev/null || true # unlike cat, grep ends each last line
	done
}

# names_others reports whether the settings name other members or a configuration file. Such a member is not restarted here, because an upgrade of
# several machines at the same time would stop the whole cluster. A file whose name has a specifier or a space is not read, and may name others.
names_others() {
	settings | grep -qiE '^[^#]*(config.file|discovery|initial|join|EnvironmentFile *= *([^ ]*%|[^ ]+ +[^ ]))'
}

if [ -z "$running" ]; then
	# No advice to start the service: beside a member under another unit, it would wait for the port, and then serve an empty store.
	echo "dolmen: the service is not running, and the package does not start it. A member under another unit runs its old version until you restart that unit."
	echo "dolmen: for a new member, see docs/install.md#systemd. To replace etcd, see docs/migration.md#in-place"
elif ! /usr/bin/dolmen check-config --unit dolmen; then
	# The upgrade itself succeeds, so that the other packages of the run are configured.
	echo "dolmen: the member still runs the old version. DO NOT RESTART IT before this command succeeds: dolmen check-config --unit dolmen"
elif names_others; then
	echo "dolmen: the member still runs the old version. Restart one member after the other, the leader last: dolmen cluster may-stop --wait=5m && systemctl restart dolmen"
else
	# Debian's command respects the administrator's policy-rc.d.
	"$(command -v deb-systemd-invoke || echo systemctl)" restart dolmen || true # systemctl has said why it failed
fi
