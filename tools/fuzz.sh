#!/bin/sh
# Runs each fuzz test of the product for a time, such as 20s.
set -eu
time=$1

# fuzz runs the test with a name in a directory.
fuzz() {
	# With several goroutines, the same input can cover different code, so minimizing it is limited.
	status=0
	output=$("${GO:-go}" test -run '^$' -fuzz "^$1\$" -fuzztime "$time" -fuzzminimizetime 100x "./$2" </dev/null 2>&1) || status=$?
	printf '%s\n' "$output"

	# Go sometimes reports the end of -fuzztime as a failure. This bare line has no test's file name and no failing input.
	if printf '%s\n' "$output" | grep -qx '    context deadline exceeded'; then
		echo "$1 has only reached the end of its time"
		return 0
	fi
	return "$status"
}

grep -rl --include='*_test.go' '^func Fuzz' cmd internal | sort | while read -r file; do
	sed -n 's/^func \(Fuzz[A-Za-z0-9_]*\)(.*/\1/p' "$file" | while read -r name; do
		fuzz "$name" "$(dirname "$file")"
	done
done
