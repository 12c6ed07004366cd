#!/bin/sh
# dpkg and rpm run this after an installation or an upgrade.
set -e

systemd-sysusers dolmen.conf
[ -e /var/lib/dolmen ] || install -d -m 700 -o dolmen -g dolmen /var/lib/dolmen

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
	echo "dolmen: the member is not running. Edit /etc/dolmen/dolmen.env before its first start, and then run: systemctl enable --now dolmen"
elif names_others; then
	echo "dolmen: the member still runs the old version. Restart one member after the other, the leader last: dolmen cluster may-stop --wait=5m && systemctl restart dolmen"
else
	# Debian's command respects the administrator's policy-rc.d.
	"$(command -v deb-systemd-invoke || echo systemctl)" restart dolmen || true # systemctl has said why it failed
fi
