#!/bin/sh
# Runs each fuzz test of the product for a time, such as 20s.
set -eu
time=$1

# With several goroutines, the same input can cover different code, so minimizing it is limited.
grep -rl --include='*_test.go' '^func Fuzz' cmd internal | sort | while read -r file; do
	sed -n 's/^func \(Fuzz[A-Za-z0-9_]*\)(.*/\1/p' "$file" | while read -r name; do
		"${GO:-go}" test -run '^$' -fuzz "^$name\$" -fuzztime "$time" -fuzzminimizetime 100x "./$(dirname "$file")" </dev/null
	done
done
