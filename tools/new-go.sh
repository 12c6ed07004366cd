#!/bin/sh
# Pebble's dependency cockroachdb/swiss looks into Go's runtime. With a Go that is newer than it knows, it compiles only with a build tag.
#
#   new-go.sh COMMAND ARGUMENT...   runs that command of go. With such a Go it adds the tag, if a map of that module then works.
#   new-go.sh refuse                fails with such a Go. Releases never get the tag.
#
# GO is the go command, and TAGS has further build tags. Run it in the root of the repository.
set -eu

go=${GO:-go} tags=$(echo "${TAGS:-}" | tr ' ' ,) tag=untested_go_version
known=go1.27.3 # the newest Go with which the tests have run
command=$1
shift

# files TAGS prints the files of that module that would be compiled. If it fails, COMMAND fails too, and says why.
files() { $go list -tags "$1" -f '{{.GoFiles}}' github.com/cockroachdb/swiss 2>/dev/null; }

fail() {
	echo "$1 $($go env GOVERSION), which is newer than Dolmen's dependencies know. Run make again with GOTOOLCHAIN=$known, and Go downloads that version." >&2
	exit 1
}

if [ "$(files "$tags")" = "$(files "$tags,$tag")" ]; then
	[ "$command" != refuse ] || exit 0
	exec $go "$command" ${tags:+-tags "$tags"} "$@" # an empty -tags would replace those of GOFLAGS
fi

[ "$command" != refuse ] || fail "This target does not run with"
tags=$tags,$tag
# The check runs on this machine, also if COMMAND compiles for another one.
GOOS=$($go env GOHOSTOS) GOARCH=$($go env GOHOSTARCH) CGO_ENABLED=0 \
	$go run -tags "$tags" tools/_mapcheck/main.go || fail "The maps of the storage engine do not work with"
$go "$command" -tags "$tags" "$@" || fail "The cause of this failure may be"
