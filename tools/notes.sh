#!/bin/sh
# Prints this version's part of CHANGELOG.md. A patch release without a part of its own gets that of its minor version.
#
#   notes.sh [TAG]   fails if TAG is not the tag of this version
set -eu
cd "$(dirname "$0")/.."

version=$(tools/version.sh)
if [ "${1:-v$version}" != "v$version" ]; then
	echo "the tag is $1, but this commit has the version $version; set Number in internal/base/release, and tag that commit" >&2
	exit 1
fi

for title in "$version" "${version%.*}"; do
	notes=$(awk -v heading="## $title" '/^## / { inside = $0 == heading; next } inside' CHANGELOG.md | sed '/./,$!d')
	if [ -n "$notes" ]; then
		printf '%s\n' "$notes"
		exit
	fi
done
echo "CHANGELOG.md has no part for $version" >&2
exit 1
