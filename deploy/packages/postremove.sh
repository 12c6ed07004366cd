#!/bin/sh
# dpkg and rpm run this after a removal or an upgrade. If no version stays installed, the argument is "remove" and later "purge" from dpkg, or 0 from rpm.
set -e

case $1 in
remove | purge | 0)
	[ ! -d /run/systemd/system ] || systemctl daemon-reload || true
	rmdir /var/log/dolmen 2>/dev/null || true # logs stay
	if [ -d /var/lib/dolmen ] && ! rmdir /var/lib/dolmen 2>/dev/null; then
		echo "dolmen: the member's data is still in /var/lib/dolmen. If you do not need it, delete it: rm -r /var/lib/dolmen"
	fi
	;;
esac
