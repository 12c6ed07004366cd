#!/bin/sh
# Pushes the images that tools/release.sh has made, and the Helm chart, to a registry:
#
#   publish.sh DIRECTORY REGISTRY
#
# This script checks the files and unpacks them. tools/images/publish talks to the registry.
set -eu

refuse() {
	echo "publish: $*" >&2
	exit 1
}

directory=${1%/} registry=$2
[ -n "$registry" ] || refuse "name the registry, as in: make publish REGISTRY=registry.example.com/team"
changes=$(git status --porcelain)
[ -z "$changes" ] || refuse "the tree has changes; commit or remove them, and run make release again:
$changes"
[ -f "$directory/SHA256SUMS" ] || refuse "$directory has no release; run make release"
[ ! -e "$directory.again" ] || refuse "make release has not confirmed $directory by its second build; run it again"
(cd "$directory" && sha256sum --check --strict --quiet SHA256SUMS) ||
	refuse "the files in $directory do not match their checksums; run make release again"

stage=$(mktemp -d)
trap 'rm -r "$stage"' EXIT
mkdir "$stage/images"
awk '$2 ~ /\.oci\.tar$/ { print $2 }' "$directory/SHA256SUMS" | while read -r archive; do
	mkdir "$stage/images/$archive"
	tar -C "$stage/images/$archive" -xf "$directory/$archive"
done

# The chart comes from the commit, so that it cannot contain a file that Git ignores.
git archive --output="$stage/chart.tar" HEAD:deploy/helm/dolmen

GOARCH='' go -C tools/images run ./publish -images "$stage/images" -chart "$stage/chart.tar" \
	-version "$(tools/version.sh)" -commit "$(git rev-parse HEAD)" -registry "$registry"
