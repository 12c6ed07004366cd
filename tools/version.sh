#!/bin/sh
# Prints the version of Dolmen, without a commit.
sed -n 's/^const Number = "\(.*\)"$/\1/p' "$(dirname "$0")/../internal/base/release/release.go" | grep .
