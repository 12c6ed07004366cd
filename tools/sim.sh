#!/bin/sh
# Divides seeds of the simulation among processes, and fails if one of them fails.
#
#     tools/sim.sh TEST-PROGRAM FIRST-SEED SEEDS PROCESSES
set -eu
program=$1 first=$2 seeds=$3 processes=$4
share=$(((seeds + processes - 1) / processes))
end=$((first + seeds))

# A process runs one seed at a time. It holds little memory and allocates much, so it collects garbage rarely.
pids=
while [ "$first" -lt "$end" ]; do
	left=$((end - first))
	GOMAXPROCS=1 GOGC=1200 "$program" -test.run '^TestSeeds$' -test.timeout 0 -progress 15s \
		-first-seed "$first" -seeds $((left < share ? left : share)) &
	pids="$pids $!"
	first=$((first + share))
done

failed=0
for pid in $pids; do
	wait "$pid" || failed=1
done
exit $failed
