#!/bin/sh
# Becomes the first process of a container. The caller has created the namespaces.
#
#   enter.sh IMAGE SCRATCH ro|rw [SOURCE:TARGET...] -- COMMAND...
#
# The root directory is SCRATCH/root, which COMMAND has to change to.
set -eu

image=$1 scratch=$2 mode=$3 root=$2/root
shift 3
mount --make-rprivate /
mount -t tmpfs tmpfs "$scratch"
mkdir "$root" "$scratch/upper" "$scratch/work"
mount -t overlay -o "lowerdir=$image,upperdir=$scratch/upper,workdir=$scratch/work" overlay "$root"

mkdir "$root/proc" "$root/dev"
mount -t proc proc "$root/proc"
touch "$root/dev/null"
mount --bind /dev/null "$root/dev/null"
printf '127.0.0.1 localhost etcd\n127.0.0.11 etcd1\n127.0.0.12 etcd2\n127.0.0.13 etcd3\n' >"$root/etc/hosts"

while [ "$1" != -- ]; do
	mkdir -p "$root${1#*:}"
	mount --bind "${1%:*}" "$root${1#*:}"
	shift
done
shift
mount -o "remount,bind,$mode" "$root"
exec "$@"
