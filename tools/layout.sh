#!/bin/sh
# Lays out what is handed to users, from one static program:
#
#   layout.sh archive PROGRAM DIRECTORY   what an archive of a release holds; further arguments name C libraries, as for licenses.sh
#   layout.sh image PROGRAM DIRECTORY     the files of Dolmen's own image
#   layout.sh etcd PROGRAM DIRECTORY      the files of the image that takes the place of etcd's official one
#   layout.sh bitnami PROGRAM DIRECTORY   the files of the image that takes the place of Bitnami's
#   layout.sh images PROGRAM DIRECTORY    all that deploy/Dockerfile copies into its images, except the certificates
set -eu
umask 022

cd "$(dirname "$0")/.."
kind=$1 program=$2 directory=$3
shift 3

# programs DIRECTORY puts the program there, with links for the names of etcd's programs.
programs() {
	install -m 755 "$program" "$1/dolmen"
	for name in etcd etcdctl etcdutl; do
		ln -s dolmen "$1/$name"
	done
}

# licenses puts the licences into an image, where the packages have them too.
licenses() {
	install -d -m 755 "$directory/usr/share/doc/dolmen"
	{
		tools/licenses.sh "$program"
		printf '\n======== /etc/ssl/certs/ca-certificates.crt\n\n%s\n' \
			"These certificates are from Mozilla's NSS, under the Mozilla Public License 2.0: https://mozilla.org/MPL/2.0/"
	} >"$directory/usr/share/doc/dolmen/copyright"
}

archive() {
	programs "$directory"
	tools/licenses.sh "$program" "$@" >"$directory/LICENSES.txt"
	install -m 644 LICENSE README.md README.zh-CN.md CHANGELOG.md ARCHITECTURE.md CONTRIBUTING.md SECURITY.md \
		deploy/dolmen.service deploy/dolmen.yaml "$directory"
	cp -R docs deploy "$directory"
	mkdir "$directory/bench"
	cp -R bench/REPORT.md bench/reports "$directory/bench"
}

image() {
	install -d -m 755 "$directory/usr/local/bin"
	install -d -m 1777 "$directory/tmp"
	programs "$directory/usr/local/bin"
	licenses
}

# The official image has Google's distroless/static below etcd: no shell, these users, /tmp.
etcd() {
	install -d -m 755 "$directory/usr/local/bin" "$directory/etc" "$directory/var/etcd" "$directory/var/lib/etcd" "$directory/home/nonroot"
	install -d -m 700 "$directory/root"
	install -d -m 1777 "$directory/tmp"
	install -m 755 "$program" "$directory/usr/local/bin/etcd"
	for name in etcdctl etcdutl dolmen; do
		ln -s etcd "$directory/usr/local/bin/$name"
	done
	cat >"$directory/etc/passwd" <<-END
		root:x:0:0:root:/root:/sbin/nologin
		nobody:x:65534:65534:nobody:/nonexistent:/sbin/nologin
		nonroot:x:65532:65532:nonroot:/home/nonroot:/sbin/nologin
	END
	cat >"$directory/etc/group" <<-END
		root:x:0:
		nobody:x:65534:
		nonroot:x:65532:
	END
	chmod 644 "$directory/etc/passwd" "$directory/etc/group"
	licenses
}

# Compose files name two of Bitnami's scripts, and their health checks need /bin/sh. The program acts by the name that it is called with.
bitnami() {
	install -d -m 755 "$directory/opt/bitnami/etcd/bin" "$directory/opt/bitnami/etcd/conf" "$directory/opt/bitnami/scripts/etcd"
	install -d -m 1777 "$directory/tmp"
	programs "$directory/opt/bitnami/etcd/bin"
	for name in run.sh healthcheck.sh; do
		ln -s ../../etcd/bin/dolmen "$directory/opt/bitnami/scripts/etcd/$name"
	done
	install -d -m 755 "$directory/bin"
	ln -s ../opt/bitnami/etcd/bin/dolmen "$directory/bin/sh"
	licenses
}

images() {
	tools/layout.sh image "$program" "$directory/dolmen"
	tools/layout.sh etcd "$program" "$directory/etcd"
	tools/layout.sh bitnami "$program" "$directory/bitnami"
	install -d -m 755 "$directory/data"
	# As in Bitnami's image, any user of group 0 may write the data.
	install -d -m 775 "$directory/bitnami-data/etcd" "$directory/bitnami-data/etcd/data"
}

install -d -m 755 "$directory"
case $kind in
archive | image | etcd | bitnami | images) "$kind" "$@" ;;
*)
	echo "there is no layout $kind" >&2
	exit 2
	;;
esac
