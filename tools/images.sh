#!/bin/sh
# Makes the images of deploy/Dockerfile from a static program, without Docker:
#
#   images.sh PROGRAM ARCH VERSION NAME   writes NAME.dolmen.oci.tar, NAME.etcd.oci.tar and NAME.bitnami.oci.tar
#
# SOURCE_DATE_EPOCH is the time of all files.
set -eu

program=$(realpath "$1") name=$(realpath "$4")
cd "$(dirname "$0")/.."
stage=$(mktemp -d)
trap 'rm -r "$stage"' EXIT
tools/layout.sh images "$program" "$stage"
GOARCH='' go -C tools/images run . -dockerfile "$PWD/deploy/Dockerfile" -stage "$stage" -arch "$2" -version "$3" \
	-time "${SOURCE_DATE_EPOCH:-0}" -out "$name"
