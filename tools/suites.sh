#!/usr/bin/env bash
# Runs long suites, each at its size for a release. It goes on after a failure, and ends with a table.
#
#     tools/suites.sh LOG-DIRECTORY [SUITE...]
#
# Without names, it runs each target test-* of `make help-all` that is not part of .ci/run. So a new suite cannot be forgotten.
set -uo pipefail
cd "$(dirname "$0")/.." || exit
logs=$1
shift

# describe sets kind and variables from a line "#suite NAME KIND [VARIABLE=VALUE...]" above the target in tools/make.
# With these variables, the suite fits into a run of two hours. A suite without such a line computes, and runs in full.
#
#     computes   it uses the CPUs
#     waits      it leaves most of the CPU time idle, and runs beside one of the others
#     alone      it can fail if another one takes CPU time
describe() {
	read -r _ _ kind size < <(grep -h "^#suite $1 " tools/make/*.mk)
	eval "variables=($size)"
}

# run runs suites one after the other, except those that another call has begun. It leaves the result and the seconds of each in a file
# SUITE.result.
run() {
	for suite; do
		(set -o noclobber && echo "FAILED -" >"$logs/$suite.result") 2>/dev/null || continue
		describe "$suite"
		echo "make $suite ${variables[*]}"

		began=$SECONDS result=passed
		if ! "${MAKE:-make}" "$suite" "${variables[@]}" </dev/null >"$logs/$suite.log" 2>&1; then
			result=FAILED
			echo "$suite has failed; see $logs/$suite.log"
		fi
		echo "$result $((SECONDS - began))" >"$logs/$suite.result"
	done
}

suites=("$@")
if [ $# = 0 ]; then
	mapfile -t suites < <("${MAKE:-make}" help-all | awk '$1 ~ /^test-/ { print $1 }' | grep -vx -e test-rest -e test-chart-short -e test-release)
fi

mkdir -p "$logs"
waiting=() computing=() alone=()
for suite in "${suites[@]}"; do
	rm -f "$logs/$suite.result"
	describe "$suite"
	case $kind in
	alone) alone+=("$suite") ;;
	waits) waiting+=("$suite") ;;
	*) computing+=("$suite") ;;
	esac
done

# Unlike a job in the background, both sides of a pipe end at Ctrl-C.
{ run "${waiting[@]}" >&3 | run "${computing[@]}" "${waiting[@]}"; } 3>&1
run "${alone[@]}"

row='%-21s %-7s %7s  %s\n'
table=()
failed=0
for suite in "${suites[@]}"; do
	result=FAILED seconds=- log=
	read -r result seconds <"$logs/$suite.result"
	if [ "$result" != passed ]; then
		log=$logs/$suite.log failed=$((failed + 1))
	fi
	table+=("$suite" "$result" "$seconds" "$log")
done

echo
# shellcheck disable=SC2059 # the format of a row
printf "$row" suite result seconds log "${table[@]}"
echo "$failed of ${#suites[@]} suites failed, in $(((SECONDS + 59) / 60)) minutes"
[ "$failed" = 0 ]
