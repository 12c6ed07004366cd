#!/bin/sh
# build-before.sh BEFORE PGO OUT makes OUT the program that `make bench` compares with. BEFORE is a
# program or a commit. A commit is built once, with its own profile PGO, into a file beside OUT.
set -eu
before=$1 pgo=$2 out=$3

if [ -f "$before" ]; then
	ln -sf "$(realpath "$before")" "$out"
	exit
fi

commit=$(git rev-parse --quiet --verify "$before^{commit}") || {
	echo "BEFORE=$before is neither a program nor a commit" >&2
	exit 1
}
program=$out-$commit-cgo${CGO_ENABLED:-}-$(basename "$pgo")
if [ ! -x "$program" ]; then
	source=$(mktemp -d)
	trap 'rm -rf "$source"' EXIT
	git archive "$commit" | tar -x -C "$source"
	[ -f "$source/$pgo" ] || pgo=off
	(cd "$source" && ${GO:-go} build -pgo="$pgo" -o "$program" ./cmd/dolmen)
fi
ln -sf "$program" "$out"
