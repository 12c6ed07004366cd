# `make help` lists the common targets, and `make help-all` all of them.
# Building and `make test` need only Go. `make deps` installs what the longer suites need; they leave
# RocksDB out if its library is missing.
#
# Each file in tools/make has the targets and variables of one subject. The variables here serve several subjects.

GO      ?= go
OUT     := bin

# Further flags of the program or test that a target runs, as in: make run ARGS="--name a".
ARGS    ?=

# SHORT=-short leaves the slowest cases out of test-crash, test-compat, test-compat-cluster and test-integration.
SHORT   ?=

# The profile with which the compiler optimizes releases and the program of `make bench`. It is not named default.pgo, because tests and linters
# would then compile every package twice.
PGO     ?= cmd/dolmen/cpu.pgo

# The engines that every program has, named like their packages. .ci/rocksdb adds the one that needs a library.
ENGINES = $(filter-out rocksdb,$(shell $(GO) list -f '{{join .Imports "\n"}}' ./internal/engine/engines | sed -n 's|.*/internal/engine/||p'))

# In the order of `make help-all`. The first target, build, is the default.
include tools/make/build.mk
include tools/make/check.mk
include tools/make/storage.mk
include tools/make/faults.mk
include tools/make/compat.mk
include tools/make/bench.mk

# Scripts may use these short names.
SUITES := race asan fuzz packages compat compat-cluster integration chart clients console kubernetes interchange crash \
	copies migrate metamorphic robustness formation leases locks replace36 s3 backup bigdata surface e2e sim
MEASUREMENTS := floods growth profiles small-machines
.PHONY: $(SUITES) $(MEASUREMENTS) benchmarks performance
$(SUITES): %: test-%
$(MEASUREMENTS): %: bench-%
benchmarks: bench-packages
performance: bench-pages
