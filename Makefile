# `make help` lists the common targets, and `make help-all` all of them.
# Building and `make test` need only Go. `make deps` installs what the longer suites need; they leave
# RocksDB out if its library is missing.
#
# Each file in tools/make has the targets and variables of one subject. The variables here serve several subjects.

GO      ?= go
OUT     := bin

# Build tags: TAGS=rocksdb builds the program with the rocksdb engine.
TAGS    ?=

# Everything is built, tested and measured as it is released: without cgo, which would move Pebble's caches out of Go's heap.
# Only RocksDB and the sanitizers need cgo, and use GO_CGO.
CGO_ENABLED ?= $(if $(findstring rocksdb,$(TAGS)),1,0)
export CGO_ENABLED
GO_CGO = CGO_ENABLED=1 $(GO)

# The go command with TAGS, for the targets that also work with a Go that is newer than the dependencies know.
GO_ANY_VERSION = GO="$(GO)" TAGS="$(TAGS)" tools/new-go.sh

# Runs tests of processes on rocksdb too, if its library is here. Only those members run a program with cgo.
GO_ALL_ENGINES = DOLMEN_TEST_TAGS="$$($(CURDIR)/.ci/rocksdb)" $(GO)

# Further flags of the program or test that a target runs, as in: make run ARGS="--name a".
ARGS    ?=

# SHORT=-short leaves the slowest cases out of test-race, test-crash, test-compat, test-compat-cluster and test-integration.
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
