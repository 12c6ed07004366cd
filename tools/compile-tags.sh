#!/usr/bin/env bash
# Compiles the packages and tests behind each build tag, so that suites which CI does not run cannot rot.
# It finds the tags in the source. `go list -export` neither links nor vets, and reuses what the linters have compiled.
set -euo pipefail
cd "$(dirname "$0")/.."

compile() { "${GO:-go}" list -export -test "$@" >/dev/null; }
files_with() { grep -rlE --include='*.go' "^//go:build $1" bench cmd concurrency embed etcd internal tests tools; }

# Go sets these tags itself, except rocksdb, which needs a library and is compiled by make test-rest.
others='linux|darwin|unix|amd64|arm64|cgo|race|asan|rocksdb'

# Each package gets only its own tags, so that its dependencies are not compiled again.
for directory in $(files_with '' | sed 's|/[^/]*$||' | sort -u); do
	tags=$(sed -n 's|^//go:build ||p' "$directory"/*.go | grep -oE '\w+' | sed -E "/^($others)\$/d" | sort -u | paste -sd, -)
	if [ -n "$tags" ]; then
		echo "$directory: $tags"
		(cd "$directory" && compile -tags "$tags" .)
	fi
done

# A sanitizer would compile all dependencies again. Its files only set a constant, so each compiles alone.
for file in $(files_with '(.* && )?(race|asan)$'); do
	echo "$file"
	(cd "${file%/*}" && compile "${file##*/}")
done
