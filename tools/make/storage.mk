##@ Suites: storage and consensus

# The tests of internal/server that run on each engine, on rocksdb, and what `make test-long` runs of the tests of processes on each
# engine: a little of each, since all of it runs on the default one.
ROCKSDB_NODE := '^Test(ThreeMembers|StopUnderLoad|Quota|Conversion)$$/rocksdb'
INTEGRATION_PART := '^Test(STM|Leasing|ClientWatchResumes|UsersAtOnce)$$'
COMPAT_PART := '^Test(Random|HashKV|Compact|Defragment|WatchCompacted)$$'

# The slow tests that stop, force and restore members, as flags of go test.
RECOVERY_TESTS := -tags outages ./integration -run '^TestRecovery'

# What `make test-race` runs in each of the three modules, besides RECOVERY_TESTS: packages, and flags of go test.
RACE_PRODUCT ?= ./...
RACE_PROCESSES ?= ./integration ./interchange ./robustness
RACE_BENCH ?= ./...

# Fuzzing time for each fuzz test.
FUZZTIME ?= 20s

# How many seeds `make test-sim` simulates, from which one on, and in how many processes.
SEEDS   ?= 20000
FIRST_SEED ?= 1
SIM_PROCESSES ?= $(shell nproc 2>/dev/null || echo 1)

# How often `make test-crash` ends each server, and the flag with which it cuts the power of an engine at each point.
CRASH_ROUNDS ?= 100
SWEEP = $(if $(SHORT),,-args -sweep)

# How many seeds `make test-metamorphic` runs, and how many operations each has.
METAMORPHIC_SEEDS ?= 1000
OPERATIONS ?= 400
METAMORPHIC_TESTS = -count=1 -v -timeout 0 ./internal/testkit/metamorphic -run '^TestSeeds$$' \
	-args -first-seed $(FIRST_SEED) -seeds $(METAMORPHIC_SEEDS) -operations $(OPERATIONS)

# How many seeds `make test-repair` runs.
REPAIR_SEEDS ?= 50

# How many copies `make test-copies` makes on each engine.
COPIES  ?= 100

# How many keys of a KiB `make test-bigdata` loads, the memory that the member may take in MiB (0 is 4 GiB for ten million keys), and the
# engine; empty is each.
KEYS    ?= 10000000
LIMIT   ?= 0
ENGINE  ?= pebble

.PHONY: test-long test-sweeps test-race test-asan test-fuzz test-sim test-crash test-repair test-metamorphic test-copies test-bigdata

test-long: ## other engines, moves from etcd and back, killed and stalled members, much data; about 25 minutes
	@tags=$$(.ci/rocksdb); [ -z "$$tags" ] || { set -x; \
		$(GO_CGO) test -tags $$tags -timeout 15m ./internal/server -run $(ROCKSDB_NODE) && \
		$(GO_CGO) test -tags $$tags -timeout 15m ./internal/testkit/metamorphic -run '^TestSeeds$$' -args -seeds 5; }
	$(GO) test -timeout 5m ./internal/server -run '^TestGreedyTenant$$' -args -tenant-seed=2 -tenant-rounds=40
	$(GO) test -timeout 15m ./internal/server -run '^TestHistoryFitsTheQuota$$' -args -percent-time=1s
	cd tests && $(GO_ALL_ENGINES) test -timeout 25m ./interchange ./migrate ./robustness ./bigdata
	cd tests && $(GO_ALL_ENGINES) test -timeout 15m $(RECOVERY_TESTS)
	@set -e; for engine in $(filter-out pebble,$(ENGINES)) $$(.ci/rocksdb); do \
		echo "a part of the integration and comparing tests, our engine is $$engine"; cd tests; \
		DOLMEN_TEST_ENGINE=$$engine $(GO) test -short -timeout 15m ./integration -run $(INTEGRATION_PART); \
		DOLMEN_TEST_ENGINE=$$engine $(GO) test -short -timeout 15m ./compat -run $(COMPAT_PART) -args -seeds 1 -steps 300; \
		cd ..; done

test-sweeps: ## the seeds and cases of the packages that take minutes, and whether the simulation and the operator notice planted faults; needs root; about 20 minutes
	$(GO) test -count=1 -timeout 60m $(call calling,IsSweep) -args -sweep
	cd tests && $(GO) test -count=1 -v -timeout 60m -parallel $(OPERATOR_SITES) -tags outages ./operator -run '^TestPlantedFaults$$'

#suite test-race computes RACE_PRODUCT=./internal/server SHORT=-short RACE_PROCESSES= RACE_BENCH=./load
test-race: CGO_ENABLED = 1
test-race: ## the tests of the product and the short ones with clients and clusters of processes under the race detector; about an hour
	$(GO) test -race -tags overwrite $(SHORT) -p 3 -timeout 30m $(RACE_PRODUCT)
	$(if $(RACE_PROCESSES),cd tests && $(GO_ALL_ENGINES) test -race -short -timeout 30m $(RACE_PROCESSES))
	cd tests && $(GO_ALL_ENGINES) test -race -short -timeout 30m $(RECOVERY_TESTS)
	cd bench && $(GO) test -race -timeout 15m $(RACE_BENCH)

test-asan: ## the rocksdb engine under the address sanitizer, which also finds what is never freed
	@tags=$$(.ci/rocksdb); [ -z "$$tags" ] || { set -x; $(GO_CGO) test -asan -tags $$tags -timeout 15m ./internal/engine/rocksdb; }

#suite test-fuzz computes FUZZTIME=2s
test-fuzz: ## every fuzz test for FUZZTIME
	@GO="$(GO)" tools/fuzz.sh $(FUZZTIME)

#suite test-sim computes SEEDS=500
test-sim: ## SEEDS simulated clusters, each from its seed; a failure prints its seed, and FIRST_SEED=n SEEDS=1 repeats it
	$(GO) test -c -o $(OUT)/sim.test ./internal/testkit/sim
	@tools/sim.sh $(OUT)/sim.test $(FIRST_SEED) $(SEEDS) $(SIM_PROCESSES)

#suite test-crash computes CRASH_ROUNDS=10 SHORT=-short
test-crash: ## the long kill-and-restart and power-cut rounds, on each engine; power cuts on ext4 and XFS need root
	$(GO) test -count=1 -timeout 60m $(addprefix ./internal/engine/,$(ENGINES) engines) $(SWEEP)
	@tags=$$(.ci/rocksdb); [ -z "$$tags" ] || { set -x; \
		$(GO_CGO) test -tags $$tags -count=1 -timeout 60m ./internal/engine/rocksdb ./internal/engine/engines $(SWEEP); }
	$(GO) test -count=1 -v -timeout 60m ./internal/server -run Crash -args -rounds $(CRASH_ROUNDS)
	cd tests && $(GO_ALL_ENGINES) test -count=1 -v -timeout 120m ./robustness -run '^TestKillUnderLoad$$' -args -rounds $(CRASH_ROUNDS)
	cd tests && $(GO) test -count=1 -v -timeout 15m ./robustness -run '^TestPowerCuts$$'
	cd tests && $(GO_ALL_ENGINES) test -count=1 -v -timeout 30m ./robustness -run '^Test(SlowLog|IngestedTables)$$'

#suite test-repair computes REPAIR_SEEDS=10
test-repair: ## REPAIR_SEEDS clusters from FIRST_SEED on, with one sound engine each, which are killed while they repair themselves; power cuts need root
	cd tests && $(GO) test -count=1 -v -parallel 3 -timeout 60m ./repair -args -first-seed $(FIRST_SEED) -seeds $(REPAIR_SEEDS)

#suite test-metamorphic computes METAMORPHIC_SEEDS=20
test-metamorphic: ## METAMORPHIC_SEEDS scripts from FIRST_SEED on, each on all engines, options and restarts, with equal answers
	$(GO) test $(METAMORPHIC_TESTS)
	@tags=$$(.ci/rocksdb); [ -z "$$tags" ] || { set -x; $(GO_CGO) test -tags $$tags $(METAMORPHIC_TESTS); }

#suite test-copies computes COPIES=5
test-copies: ## COPIES copies of the data directory of a member under load, each started and compared, on each engine; then cp -r after minutes of writes; about 30 minutes
	cd tests && $(GO_ALL_ENGINES) test -count=1 -v -timeout 120m ./integration -run '^TestCopyWhileRunning$$' -args -copies $(COPIES)
	cd tests && $(GO) test -count=1 -v -timeout 60m ./integration -run '^TestCopyInSteadyState$$' -args -steady 4m

#suite test-bigdata computes KEYS=500000
test-bigdata: ## KEYS keys of a KiB in a member that may take LIMIT MiB, on ENGINE; needs disk for three times the data
	cd tests && $(GO_ALL_ENGINES) test -count=1 -v -timeout 0 ./bigdata -args -keys $(KEYS) -limit $(LIMIT) \
		-engine "$(ENGINE)"
