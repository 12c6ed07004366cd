##@ Before a commit

# COVER=1 makes `make test` and `make test-rest` measure the coverage.
COVER   ?=

# The least statement coverage of a package, in percent.
COVERAGE ?= 75

# coverage,NAME gives the flags that write a profile of coverage, if COVER is set. Each test measures all packages, so these compile only once.
coverage = $(if $(COVER),-coverprofile=$(OUT)/cover-$1.out -coverpkg=$(or $2,./...))

# calling,FUNCTION gives the packages whose tests call a function of slowtest.
calling = $(sort $(dir $(shell grep -rlF --include='*_test.go' 'slowtest.$1' ./cmd ./concurrency ./embed ./etcd ./internal)))

# The pattern of the tests that -short skips or shortens. The linter keeps slowtest.Skip out of their helpers.
SLOW_TESTS = ^($(shell awk -F '[^[:alnum:]_]' '/^func / { name = $$2 } /slowtest\.Skip|testing\.Short/ && name ~ /^Test/ { print name }' \
	$(addsuffix *_test.go,$(call calling,Skip)) | sort -u | paste -sd '|' -))$$

# What differs with the build tag rocksdb, or with cgo, which `go install` and programs that embed a member use.
ROCKSDB_PACKAGES := ./internal/engine/rocksdb ./internal/engine/engines ./internal/base/machine ./internal/config \
	./internal/tools/command/offline ./embed

# What goroutines of a member share, and what compiles soon for the race detector.
SHARED_PACKAGES := ./internal/audit ./internal/state/auth ./internal/consensus ./internal/engine ./internal/state/lease ./internal/config/limit ./internal/config/live \
	./internal/peers ./internal/request ./internal/rpc/transport ./internal/telemetry ./internal/watch \
	./internal/member ./internal/base/files ./internal/base/slots ./internal/base/socket

# The slow tests of these packages have one goroutine, so the race detector gets only the short ones.
PARTLY_SHARED_PACKAGES := ./internal/state/mvcc ./internal/state ./internal/wal

# The tests with processes that `make test-rest` runs, the longest first.
PROCESS_PACKAGES := ./integration ./compat ./backup ./conformance ./e2e ./embedding ./failover ./harness ./learners ./leases ./locks ./operator ./repair ./surface

.PHONY: test test-rest cover vet lint compile-tags docs

# Tests wait much, so more packages run at a time than there are processors.
test: ## the short tests of every package; needs only Go
	$(if $(COVER),@mkdir -p $(OUT))
	$(GO_ANY_VERSION) test -short -vet=off -p 4 $(call coverage,short) ./...

test-rest: known-go ## the slow tests, and the short ones of processes, with etcd, RocksDB and the race detector; about 20 minutes
	@mkdir -p $(OUT)
	@echo the tests that call slowtest.Skip
	@$(GO) test -vet=off -p 3 -timeout 15m $(call coverage,slow) -run '$(SLOW_TESTS)' $(call calling,Skip)
	@tags=$$(.ci/rocksdb); [ -z "$$tags" ] || { set -x; \
		$(GO_CGO) test -vet=off -tags $$tags -timeout 15m $(call coverage,rocksdb,./internal/engine/rocksdb) $(ROCKSDB_PACKAGES); }
	$(GO_CGO) test -race -vet=off -p 3 -timeout 15m $(SHARED_PACKAGES)
	$(GO_CGO) test -race -short -vet=off -p 3 -timeout 15m $(PARTLY_SHARED_PACKAGES)
	@echo "comparing with a real etcd, which is built first"
	cd tests && $(GO_ALL_ENGINES) test -short -vet=off -p 3 -parallel 4 -timeout 25m $(PROCESS_PACKAGES)
	cd bench && $(GO) test -vet=off -p 4 -timeout 15m ./...

cover: ## the statement coverage of each package after `make test test-rest COVER=1`; fails below COVERAGE
	@test -f $(OUT)/cover-slow.out || { echo "run make test test-rest COVER=1 first: it measures the coverage" >&2; exit 1; }
	@awk -v least=$(COVERAGE) -f .ci/coverage.awk $(OUT)/cover-*.out

vet: known-go ## go vet and the formatting of all modules
	@unformatted=$$($$($(GO) env GOROOT)/bin/gofmt -l .); [ -z "$$unformatted" ] || { echo "not formatted by gofmt: $$unformatted" >&2; exit 1; }
	$(GO) vet -tags s3 ./...
	cd tests && $(GO) vet -tags chart,clients,images,jobs,kubeadm,machine,outages,publish,runaway,undelete ./...
	cd tests/harness/proc && $(GO) vet ./...
	cd bench && $(GO) vet ./...
	cd tools/images && $(GO) vet ./...

lint: known-go ## the linters of .golangci.yml in all modules, go vet among them; builds them first, in three minutes
	$(GO) tool -modfile=tools/go.mod golangci-lint run ./...
	@tags=$$(.ci/rocksdb); [ -z "$$tags" ] || { set -x; \
		CGO_ENABLED=1 "$$($(GO) tool -n -modfile=tools/go.mod golangci-lint)" run --build-tags $$tags \
			./internal/engine/rocksdb ./internal/base/machine; }
	cd tests && $(GO) tool -modfile=../tools/go.mod golangci-lint run -c ../.golangci.yml --build-tags chart,clients,images,jobs,kubeadm,machine,outages,publish,runaway,undelete ./...
	cd tests/harness/proc && $(GO) tool -modfile=../../../tools/go.mod golangci-lint run -c ../../../.golangci.yml ./...
	cd bench && $(GO) tool -modfile=../tools/go.mod golangci-lint run -c ../.golangci.yml ./...
	cd tools/images && $(GO) tool -modfile=../go.mod golangci-lint run -c ../../.golangci.yml ./...

compile-tags: known-go ## compiles the files behind each build tag, without linking or running them
	@GO="$(GO)" tools/compile-tags.sh

docs: known-go ## what is written from the code: docs/configuration.md and deploy/dolmen.yaml from the flags, docs/metrics.md, deploy/kubernetes.yaml from the chart, the alerts' texts and their runbook, the golden texts of dolmen status, and the checks in docs/security.md
	$(GO) test -count=1 ./internal/config -run '^TestReference$$' -args -update-docs
	$(GO) test -count=1 ./internal/diagnosis -run '^Test(Pages|Alerts|Golden)$$' -args -update-docs
	cd tests && $(GO_ALL_ENGINES) test -count=1 ./integration -run '^Test(Monitoring|ChartFiles)$$' -args -update-docs
	.ci/chart-programs helm
	cd tests && $(GO) test -tags chart -count=1 ./chart -run '^TestPlainManifest$$' -args -update-docs

##@ Before a release

# The suites that `make test-release` runs; empty is all.
ONLY    ?=

# The URL of a copy of Go's vulnerability database, as https://... or file:///...; empty is govulncheck's default.
VULNDB  ?=

.PHONY: test-release vulncheck

vulncheck: ## known vulnerabilities in the code that Dolmen calls, with govulncheck; needs Go's vulnerability database, or a copy at VULNDB
	@GO="$(GO)" VULNDB="$(VULNDB)" tools/vulncheck.sh ./...

test-release: known-go ## each suite below at a small size, in under two hours, and a table of the results; needs root and make deps; ONLY names some
	@MAKE="$(MAKE)" tools/suites.sh $(OUT)/suites $(ONLY)
