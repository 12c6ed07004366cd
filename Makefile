# `make help` lists the targets. Building and `make test` need only Go. `make deps` installs what the longer suites need; they leave
# RocksDB out if its library is missing.

GO      ?= go
OUT     := bin
# Fuzzing time for each fuzz test.
FUZZTIME ?= 20s
# Build tags: TAGS=rocksdb builds the program with the rocksdb engine.
TAGS    ?=
# Where `make run` keeps its data; ARGS are further flags, as in: make run ARGS="--name a".
DATA    ?= default.etcd
ARGS    ?=
# Where `make cluster` keeps the data of its members; ARGS are flags of each.
CLUSTER ?= cluster.etcd

# How many seeds `make test-sim` simulates, from which one on, and in how many processes.
SEEDS   ?= 20000
FIRST_SEED ?= 1
SIM_PROCESSES ?= $(shell nproc 2>/dev/null || echo 1)

# How many seeds `make test-metamorphic` runs, and how many operations each has.
METAMORPHIC_SEEDS ?= 1000
OPERATIONS ?= 400

# How long, from which seed and on how many members `make test-robustness` lets faults strike. TIME is also for `make test-leases`.
TIME    ?= 10m
SEED    ?= 1
MEMBERS ?= 3

# The seeds of `make test-operator`, and how many run side by side. "covering" stands for seeds in which each pair of a choice and a step occurs,
# and "fresh" for as many random ones.
OPERATOR_SEEDS ?= covering,fresh
OPERATOR_SITES ?= 6

# How many leases the clients of `make test-leases` hold.
LEASES  ?= 100000

# How many requests each client sends in `make test-clients`, beside a watch.
REQUESTS ?= 100000

# For how long `make test-backup` has faults strike in each of its six runs, and how many revisions it restores in each.
BACKUP_TIME ?= 4m
REVISIONS ?= 200

# How often `make test-crash` ends each server.
CRASH_ROUNDS ?= 100

# How many copies `make test-copies` makes on each engine.
COPIES  ?= 100

# The rounds of faults in `make test-audit`, and the number of logs that it damages.
AUDIT_ROUNDS ?= 90
AUDIT_LOGS ?= 1000

# How many random sequences `make test-compat` compares and how long they are, and how many `make test-compat-cluster` compares.
COMPAT_SEEDS ?= 50
COMPAT_STEPS ?= 2000
CLUSTER_SEEDS ?= 10

# A pattern for the tests that `make test-integration` runs.
INTEGRATION_TESTS ?= .

# What `make test-race` runs in each of the three modules: packages, and flags of go test.
RACE_PRODUCT ?= ./...
RACE_PROCESSES ?= ./integration ./interchange ./recovery ./robustness
RACE_BENCH ?= ./...

# How many keys `make test-interchange` moves.
INTERCHANGE_KEYS ?= 100000

# With false, `make test-migrate` kills only some of the processes at each step.
ALL_KILLS ?= true

# SHORT=-short leaves the slowest cases out of test-crash, test-compat, test-compat-cluster and test-integration.
SHORT   ?=

# The suites that `make test-release` runs; empty is all.
ONLY    ?=

# How many calls of each kind `make test-locks` gives up.
CALLS   ?= 30000

# How many keys of a KiB `make test-bigdata` loads, the memory that the member may take in MiB (0 is 4 GiB for ten million keys), and the
# engine and transport; empty is each.
KEYS    ?= 10000000
LIMIT   ?= 0
ENGINE  ?= pebble
TRANSPORT ?= dolmen

# Whom `make test-compat-cluster` talks to; `go test ./compat -args -help` says what they are.
ENDPOINTS ?= leader follower leads-etcd follows-etcd etcd-leads etcd-follower

# Flags of `make test-e2e`; `make test-e2e E2E=-help` lists them.
E2E     ?=

# The released commit with which `make test-surface` compares.
BASE    ?= 70828592

# COVER=1 makes `make test` and `make test-rest` measure the coverage.
COVER   ?=

# The least statement coverage of a package, in percent.
COVERAGE ?= 75

# The profile with which the compiler optimizes releases and the program of `make bench`. It is not named default.pgo, because tests and linters
# would then compile every package twice.
PGO     ?= cmd/dolmen/cpu.pgo

# The processor that `make static` builds for, as Go names it.
GOARCH  ?= $(shell $(GO) env GOARCH)

STATIC_LDFLAGS = -s -w -buildid= -X go.etcd.io/etcd/api/v3/version.GitSHA=$$(git rev-parse --short=7 HEAD 2>/dev/null || echo unknown)

# Backups, the console and the commands for operators. Most of their tests link and start whole members, which is too slow for `make test`.
TOOL_PACKAGES := ./internal/backup/... ./internal/console ./internal/etcdfile ./internal/keyspace/... \
	$(addprefix ./internal/command/,backup migrate mirror offline online proxy)

# The packages of `make test-rest` and of `make test`. The tests of pemfile need openssl, and those of testkit test other tests.
OTHER_PACKAGES = $(shell $(GO) list $(TOOL_PACKAGES) ./internal/certs/pemfile ./internal/testkit/... | grep -v -e /lint$$ -e /sim$$)
QUICK_PACKAGES = $(filter-out $(OTHER_PACKAGES) %/internal/server %/internal/testkit/sim,$(shell $(GO) list ./...))

# The tests of whole members that `make test` runs: one or two for each subject.
QUICK_NODE := '^Test(Archiving|AutoCompaction|Crash|GiveBack|Guards|JoinFounds|Learner|LeaseOfReplacedLeader|LeasesOnFollowers|OneDiskFills|Quota|ReleasedDirectories|Restore|SecureClients|SnapshotForALaggingMember|StopUnderLoad|TakeOver|ThreeMembers|WritesWhileLeadershipMoves)$$'

# coverage,NAME,PACKAGES gives the flags that write a profile of coverage, if COVER is set.
coverage = $(if $(COVER),-coverprofile=$(OUT)/cover-$1.out $(if $2,-coverpkg=$2))

# What the tests of internal/server measure: a data directory is mostly tested with the member that runs on it.
NODE_COVERS := ./internal/server,./internal/datadir,./internal/member,./internal/server/start,./internal/server/metrics,./internal/peers,./internal/snapshots

# The engines that every program has, named like their packages. .ci/rocksdb adds the one that needs a library.
ENGINES = $(filter-out rocksdb,$(shell $(GO) list -f '{{join .Imports "\n"}}' ./internal/engine/engines | sed -n 's|.*/internal/engine/||p'))

# What differs with the build tag rocksdb.
ROCKSDB_PACKAGES := ./internal/engine/rocksdb ./internal/config ./internal/command/offline ./embed

# What goroutines of a member share, and what compiles soon for the race detector.
SHARED_PACKAGES := ./internal/audit ./internal/state/auth ./internal/consensus ./internal/engine ./internal/state/lease ./internal/config/limit ./internal/config/live \
	./internal/peers ./internal/request ./internal/rpc/transport ./internal/telemetry ./internal/watch

# The tests with processes that `make test-rest` runs, the longest first.
PROCESS_PACKAGES := ./integration ./compat ./backup ./conformance ./e2e ./harness ./leases ./locks ./operator ./surface

# What the tests of internal/testkit/sim measure: a checker is tested with members that are broken on purpose.
SIM_COVERS := ./internal/testkit/sim,./internal/testkit/sim/check

# The tests of internal/server that run on each engine, on rocksdb, and what `make test-long` runs of the tests of processes on each
# engine: a little of each, since all of it runs on the default one.
ROCKSDB_NODE := '^Test(ThreeMembers|StopUnderLoad|Quota|TakeOver)$$/rocksdb'
INTEGRATION_PART := '^Test(STM|Leasing|ClientWatchResumes|UsersAtOnce)$$'
COMPAT_PART := '^Test(Random|HashKV|Compact|Defragment|WatchCompacted)$$'

# Where `make bench` and `make bench-store` write their figures; empty is a file of each in OUT.
JSON    ?=

# A commit or a program that `make bench` measures too. So do `make bench-large` and most parts of `make bench-pages`.
BEFORE  ?=

# The parts of `make bench-pages`, each with its file in docs/performance.
PARTS   ?= kubernetes burst variants requests memory targets ordinary steady large

##@ Build and run

.PHONY: build run cluster static static-rocksdb release etcdctl clean help deps

build: ## bin/dolmen, and bin/etcd, bin/etcdctl and bin/etcdutl as links to it
	$(GO) build -buildvcs=auto -tags "$(TAGS)" -o $(OUT)/dolmen ./cmd/dolmen
	for name in etcd etcdctl etcdutl; do ln -sf dolmen $(OUT)/$$name; done

run: build ## a member on localhost:2379
	$(OUT)/dolmen --data-dir $(DATA) $(ARGS)

cluster: build ## three members on localhost, at ports 2379, 12379 and 22379, until Ctrl-C
	@tools/cluster.sh $(OUT)/dolmen $(CLUSTER) $(ARGS)

# What is not the same for every machine stays out of the file: paths, the linker's identity, the C library. Time zones are in it, for images
# that have no files of them. The etcd package's variable is what the line of a start shows as git-sha.
static: ## bin/static/dolmen for Linux on GOARCH, without the C library: the same bytes from the same commit
	CGO_ENABLED=0 GOOS=linux GOARCH=$(GOARCH) $(GO) build -trimpath -buildvcs=auto -pgo=$(PGO) -tags timetzdata \
		-ldflags "$(STATIC_LDFLAGS)" -o $(OUT)/static/dolmen ./cmd/dolmen

# RocksDB and the C library are linked into the program, so that it runs on every distribution. Pebble brings zstd.
static-rocksdb: ## bin/static/dolmen with the rocksdb engine, for this machine's processor; needs Debian's static libraries, and minutes
	CGO_ENABLED=1 $(GO) build -trimpath -buildvcs=auto -pgo=$(PGO) -tags timetzdata,netgo,osusergo,rocksdb \
		-ldflags "$(STATIC_LDFLAGS) -linkmode=external -extldflags '-static -lsnappy -lz -lbz2 -llz4'" -o $(OUT)/static/dolmen ./cmd/dolmen

release: ## bin/release: archives, packages and images for Linux on amd64 and arm64 with checksums and lists of their parts, made twice and compared
	@OUT=$(OUT) tools/release.sh $(OUT)/release

etcdctl: ## bin/etcdctl, etcd's own client at the version that the tests use, in the place of the link
	rm -f $(OUT)/etcdctl
	cd tests && $(GO) build -o ../$(OUT)/etcdctl go.etcd.io/etcd/etcdctl/v3

clean: ## what was built, and the data of `make run` and `make cluster`
	rm -rf $(OUT) $(DATA) $(CLUSTER) tests/bin bench/out

help: ## this list
	@awk -F ':.*## ' '/^##@ / { print "\n" substr($$0, 5) } /^[a-z0-9-]+:.*## / { printf "  %-22s%s\n", $$1, $$2 }' Makefile

deps: ## installs the Debian packages that the longer suites need; run it as root
	.ci/deps compiler network lua rocksdb rpm images browser clients ceph

##@ Before a commit

.PHONY: test test-rest cover vet lint docs

# Tests wait much, so more packages run at a time than there are processors.
test: ## the short tests of the server and its libraries; needs only Go
	@mkdir -p $(OUT)
	$(GO) test -short -vet=off -p 4 -timeout 15m $(call coverage,quick) $(QUICK_PACKAGES)
	$(GO) test -short -vet=off -parallel 8 -timeout 15m $(call coverage,node-quick,$(NODE_COVERS)) ./internal/server -run $(QUICK_NODE)
	@echo "Left out: backups, the console, the commands for operators, most tests of whole members, RocksDB,"
	@echo "the race detector, and the comparisons with etcd."
	@echo "make test-rest runs those, and make help lists the long suites."

test-rest: ## the other short tests: of backups, console and commands, of whole members, of processes, with etcd, RocksDB and the race detector; about 20 minutes
	@mkdir -p $(OUT)
	$(GO) test -short -vet=off -p 4 -timeout 15m $(call coverage,rest) $(OTHER_PACKAGES)
	$(GO) test -short -vet=off -parallel 8 -timeout 15m $(call coverage,node,$(NODE_COVERS)) ./internal/server -skip $(QUICK_NODE)
	$(GO) test -short -vet=off -timeout 15m $(call coverage,sim,$(SIM_COVERS)) ./internal/testkit/sim
	DOLMEN_TEST_TRANSPORT=grpc-go $(GO) test -vet=off -count=1 ./internal/rpc
	@tags=$$(.ci/rocksdb); [ -z "$$tags" ] || { set -x; \
		$(GO) test -short -vet=off -tags $$tags -timeout 15m $(call coverage,rocksdb) $(ROCKSDB_PACKAGES); }
	$(GO) test -race -short -vet=off -p 3 -timeout 15m $(SHARED_PACKAGES)
	@echo "comparing with a real etcd, which is built first"
	cd tests && $(GO) test -short -vet=off -p 3 -parallel 4 -tags "$$(../.ci/rocksdb)" -timeout 25m $(PROCESS_PACKAGES)
	cd bench && $(GO) test -vet=off -p 4 -timeout 15m ./...

cover: ## the statement coverage of each package after `make test test-rest COVER=1`; fails below COVERAGE
	@test -f $(OUT)/cover-rest.out || { echo "run make test test-rest COVER=1 first: it measures the coverage" >&2; exit 1; }
	@awk -v least=$(COVERAGE) -f .ci/coverage.awk $(OUT)/cover-*.out

vet: ## go vet and the formatting of all modules
	@unformatted=$$($$($(GO) env GOROOT)/bin/gofmt -l .); [ -z "$$unformatted" ] || { echo "not formatted by gofmt: $$unformatted" >&2; exit 1; }
	$(GO) vet -tags s3 ./...
	cd tests && $(GO) vet -tags chart,clients,images,kubeadm,outages ./...
	cd bench && $(GO) vet ./...
	cd tools/images && $(GO) vet .

lint: ## the linters of .golangci.yml in all modules, go vet among them; builds them first, in three minutes
	$(GO) tool -modfile=tools/go.mod golangci-lint run ./...
	@tags=$$(.ci/rocksdb); [ -z "$$tags" ] || { set -x; \
		$(GO) tool -modfile=tools/go.mod golangci-lint run --build-tags $$tags ./internal/engine/rocksdb; }
	cd tests && $(GO) tool -modfile=../tools/go.mod golangci-lint run -c ../.golangci.yml --build-tags chart,clients,images,kubeadm,outages ./...
	cd bench && $(GO) tool -modfile=../tools/go.mod golangci-lint run -c ../.golangci.yml ./...
	cd tools/images && $(GO) tool -modfile=../go.mod golangci-lint run -c ../../.golangci.yml .

docs: ## what is written from the code: docs/configuration.md and deploy/dolmen.yaml from the flags, docs/metrics.md, docs/logs.md, deploy/kubernetes.yaml from the chart, and the problems in docs/troubleshooting.md
	$(GO) test -count=1 ./internal/testkit/lint -run '^TestLogPage$$' -args -update-docs
	$(GO) test -count=1 ./internal/config -run '^TestReference$$' -args -update-docs
	$(GO) test -count=1 ./internal/diagnosis -run '^Test(Pages|Alerts)$$' -args -update-docs
	cd tests && $(GO) test -tags "$$(../.ci/rocksdb)" -count=1 ./integration -run '^Test(Monitoring|ChartFiles)$$' -args -update-docs
	.ci/chart-programs helm
	cd tests && $(GO) test -tags chart -count=1 ./chart -run '^TestPlainManifest$$' -args -update-docs

##@ Before a release

.PHONY: test-release

test-release: ## each suite below at a small size, within 90 minutes, and a table of the results; needs root and make deps; ONLY names some
	@MAKE="$(MAKE)" tools/suites.sh $(OUT)/suites $(ONLY)

##@ Suites: storage and consensus

.PHONY: test-long test-race test-asan test-fuzz test-sim test-crash test-metamorphic test-copies test-bigdata

test-long: ## other engines, moves from etcd and back, killed and stalled members, much data; about 15 minutes
	@tags=$$(.ci/rocksdb); [ -z "$$tags" ] || { set -x; \
		$(GO) test -tags $$tags -timeout 15m ./internal/server -run $(ROCKSDB_NODE) && \
		$(GO) test -tags $$tags -timeout 15m ./internal/testkit/metamorphic -run '^TestSeeds$$' -args -seeds 5; }
	$(GO) test -timeout 5m ./internal/server -run '^TestStalledReaders$$'
	$(GO) test -timeout 5m ./internal/server -run '^TestGreedyTenant$$' -args -tenant-seed=2 -tenant-rounds=40
	cd tests && $(GO) test -tags "$$(../.ci/rocksdb)" -timeout 15m ./interchange ./migrate ./recovery ./robustness ./bigdata
	@set -e; tags=$$(.ci/rocksdb); for engine in $(filter-out pebble,$(ENGINES)) $$tags; do \
		echo "a part of the integration and comparing tests, our engine is $$engine; the first on grpc-go"; cd tests; \
		DOLMEN_TEST_TRANSPORT=grpc-go DOLMEN_TEST_ENGINE=$$engine \
			$(GO) test -short -tags "$$tags" -timeout 15m ./integration -run $(INTEGRATION_PART); \
		DOLMEN_TEST_ENGINE=$$engine $(GO) test -short -tags "$$tags" -timeout 15m ./compat -run $(COMPAT_PART) -args -seeds 1 -steps 300; \
		cd ..; done

test-race: ## the short tests of the product and those with clients and clusters of processes under the race detector; about an hour
	$(GO) test -race -tags overwrite -short -p 3 -timeout 30m $(RACE_PRODUCT)
	cd tests && $(GO) test -race -short -tags "$$(../.ci/rocksdb)" -timeout 30m $(RACE_PROCESSES)
	cd bench && $(GO) test -race -timeout 15m $(RACE_BENCH)

test-asan: ## the rocksdb engine under the address sanitizer, which also finds what is never freed
	@tags=$$(.ci/rocksdb); [ -z "$$tags" ] || { set -x; $(GO) test -asan -tags $$tags -timeout 15m ./internal/engine/rocksdb; }

test-fuzz: ## every fuzz test for FUZZTIME
	@GO="$(GO)" tools/fuzz.sh $(FUZZTIME)

test-sim: ## SEEDS simulated clusters, each from its seed; a failure prints its seed, and FIRST_SEED=n SEEDS=1 repeats it
	$(GO) test -c -o $(OUT)/sim.test ./internal/testkit/sim
	@tools/sim.sh $(OUT)/sim.test $(FIRST_SEED) $(SEEDS) $(SIM_PROCESSES)

test-crash: ## the long kill-and-restart and power-cut rounds, on each engine
	$(GO) test $(SHORT) -tags "$$(.ci/rocksdb)" -count=1 -timeout 60m ./internal/engine/...
	$(GO) test -count=1 -v -timeout 60m ./internal/server -run Crash -args -rounds $(CRASH_ROUNDS)
	cd tests && $(GO) test -tags "$$(../.ci/rocksdb)" -count=1 -v -timeout 120m ./robustness -run '^TestKillUnderLoad$$' -args -rounds $(CRASH_ROUNDS)

test-metamorphic: ## METAMORPHIC_SEEDS scripts from FIRST_SEED on, each on all engines, options and restarts, with equal answers
	$(GO) test -tags "$$(.ci/rocksdb)" -count=1 -v -timeout 0 ./internal/testkit/metamorphic -run '^TestSeeds$$' \
		-args -first-seed $(FIRST_SEED) -seeds $(METAMORPHIC_SEEDS) -operations $(OPERATIONS)

test-copies: ## COPIES copies of the data directory of a member under load, each started and compared, on each engine; then cp -r after minutes of writes; about 30 minutes
	cd tests && $(GO) test -tags "$$(../.ci/rocksdb)" -count=1 -v -timeout 120m ./integration -run '^TestCopyWhileRunning$$' -args -copies $(COPIES)
	cd tests && $(GO) test -count=1 -v -timeout 60m ./integration -run '^TestCopyInSteadyState$$' -args -steady 4m

test-bigdata: ## KEYS keys of a KiB in a member that may take LIMIT MiB, on ENGINE and TRANSPORT; needs disk for three times the data
	cd tests && $(GO) test -tags "$$(../.ci/rocksdb)" -count=1 -v -timeout 0 ./bigdata -args -keys $(KEYS) -limit $(LIMIT) \
		-engine "$(ENGINE)" -transport "$(TRANSPORT)"

##@ Suites: clusters under faults

.PHONY: test-robustness test-troubles test-leases test-locks test-formation test-operator test-audit test-backup
.PHONY: test-s3 versitygw

test-robustness: ## TIME of random faults, from SEED, on a cluster of MEMBERS processes under load, and whether all was right
	cd tests && $(GO) test -count=1 -v -timeout 0 ./robustness -run '^TestRandomFaults$$' -args -time $(TIME) -seed $(SEED) -members $(MEMBERS)

test-troubles: ## nine troubles of one member of three, as leader and as follower, and that clients do not notice them; 2 minutes
	cd tests && $(GO) test -count=1 -v -timeout 15m ./robustness -run '^TestTroubles$$'

test-leases: ## LEASES leases of 10 s on ten clients, renewed through a follower for TIME, while the leader changes once a minute
	cd tests && $(GO) test -count=1 -v -timeout 0 ./leases -run '^TestManyLeases$$' -args -leases $(LEASES) -clients 10 -time $(TIME) -interval 1m

test-locks: ## CALLS calls of each kind for locks and elections given up at random moments under faults, on ours and on etcd; 40 minutes
	cd tests && $(GO) test -count=1 -v -timeout 0 ./locks -args -workers 40 -calls $(CALLS)
	cd tests && DOLMEN_TEST_SUBJECT=etcd $(GO) test -count=1 -v -timeout 0 ./locks -run '^TestGivenUp$$' -args -workers 40 -calls $(CALLS)

test-formation: ## machines that find their cluster by --join: 20,000 simulated formations, and processes under load in network namespaces, which need root; 3 minutes
	$(GO) test -count=1 ./internal/server/start -run '^TestFormation$$' -args -formation-seeds 20000
	cd tests && $(GO) test -count=1 -v -timeout 15m -tags outages ./robustness -run '^TestFormation$$' -args -seed $(SEED)

test-operator: ## an operator installs, damages and repairs clusters by what status, logs and pages say, from OPERATOR_SEEDS; needs root; ARGS=-help lists its flags
	cd tests && $(GO) test -count=1 -v -timeout 60m -parallel $(OPERATOR_SITES) -tags outages ./operator -args -seeds $(OPERATOR_SEEDS) $(ARGS)

test-audit: ## kills, full disks and rotations under a busy audit log, and damage to each line of random logs; 5 minutes
	cd tests && $(GO) test -count=1 -v -timeout 0 ./integration -run '^TestAuditUnderFaults$$' -args -audit-rounds $(AUDIT_ROUNDS)
	$(GO) test -count=1 -timeout 0 ./internal/audit -run '^TestEveryDamageIsFound$$' -args -seeds $(AUDIT_LOGS)

test-backup: versitygw ## restores of random revisions, outages, and an upgrade from 14475ba and back, from SEED, with a directory and two S3 servers; about 50 minutes
	@set -e; for store in directory versitygw $$(.ci/radosgw); do \
		(set -x; cd tests && VERSITYGW=$$PWD/bin/versitygw $(GO) test -tags outages -count=1 -v -timeout 60m ./backup \
			-args -clocks -time $(BACKUP_TIME) -seed $(SEED) -revisions $(REVISIONS) -store $$store); \
	done

test-s3: versitygw ## backups on real S3 servers: versitygw, which is built first, rclone's, and Ceph's, if it is installed; needs micromamba
	.ci/chart-programs rclone
	VERSITYGW=$$PWD/tests/bin/versitygw RCLONE=$$PWD/bin/programs/rclone/bin/rclone \
		$(GO) test -tags s3 -count=1 -v -timeout 10m ./internal/backup/storage \
		-run "^TestServer$$/^($$(echo versitygw rclone $$(.ci/radosgw) | tr ' ' '|'))$$"

versitygw:
	cd tests/s3 && $(GO) build -o ../bin/versitygw github.com/versity/versitygw/cmd/versitygw

##@ Suites: etcd, clients and releases

.PHONY: test-compat test-compat-cluster test-e2e test-integration test-interchange test-migrate test-replace36 test-kubeadm
.PHONY: test-clients test-surface test-packages test-images test-chart test-chart-short test-runaway test-console test-kubernetes

test-compat: ## the long comparison with a real etcd, on each engine
	@set -e; tags=$$(.ci/rocksdb); for engine in $(ENGINES) $$tags; do \
		echo "comparing with etcd, our engine is $$engine"; \
		(cd tests && DOLMEN_TEST_ENGINE=$$engine $(GO) test $(SHORT) -tags "$$tags" -count=1 -v -parallel 6 -timeout 60m ./compat \
			-args -seeds $(COMPAT_SEEDS) -steps $(COMPAT_STEPS)); \
	done

test-compat-cluster: ## the long comparison of three members with three of etcd: of ours, and of both kinds, at the leader and at a follower
	@set -e; for endpoint in $(ENDPOINTS); do \
		echo "comparing with etcd at the $$endpoint of three members"; \
		(cd tests && $(GO) test $(SHORT) -count=1 -v -parallel 4 -timeout 60m ./compat -args -endpoint $$endpoint -seeds $(CLUSTER_SEEDS) -steps 1000); \
	done

test-e2e: ## etcd's own common tests on ours, with the official etcdctl and etcdutl; E2E="-run TestKV" runs some, E2E=-mixed also with members of etcd
	cd tests && $(GO) run ./e2e $(E2E)

test-integration: ## the tests with clients and clusters of processes, on each engine
	@set -e; tags=$$(.ci/rocksdb); for engine in $(ENGINES) $$tags; do \
		echo "our engine is $$engine"; \
		(cd tests && DOLMEN_TEST_ENGINE=$$engine $(GO) test $(SHORT) -race -tags "$$tags" -count=1 -timeout 30m ./integration \
			-run $(INTEGRATION_TESTS)); \
	done

test-interchange: ## INTERCHANGE_KEYS keys from a real etcd to ours and back, on each engine
	cd tests && $(GO) test -tags "$$(../.ci/rocksdb)" -count=1 -v -timeout 60m ./interchange -run ThereAndBack -args -keys $(INTERCHANGE_KEYS)

test-migrate: ## three members of etcd replaced by ours and back, again and again, with somebody killed at each step; about 15 minutes
	cd tests && $(GO) test -count=1 -v -timeout 0 ./migrate -args -all=$(ALL_KILLS)

.PHONY: test-swap
test-swap: ## Dolmen takes the place of a real etcd 3.5 or 3.6, or fails so that this etcd starts again; needs root
	cd tests && $(GO) test -count=1 -v -timeout 30m ./swap

test-replace36: ## three members of etcd 3.6 are replaced by ours under load, and go back in place
	cd tests/etcd36 && $(GO) build -o ../bin/etcd36 go.etcd.io/etcd/server/v3
	cd tests && ETCD_BINARY=$$PWD/bin/etcd36 $(GO) test -count=1 -v -timeout 15m ./robustness -run '^TestReplaceEtcd$$'

# With REQUESTS in their environment, the clients leave out the smoke tests.
test-clients: ## smoke tests with clients in Node.js and Python, and REQUESTS of each; needs make deps
	@python=$$(.ci/clients) && cd tests && unset REQUESTS && PYTHON=$$python $(GO) test -tags clients -count=1 -v -timeout 60m ./clients -args -requests $(REQUESTS)

test-surface: ## whether the Go API, flags, commands, JSON, exit statuses, HTTP and metrics of BASE are still there; about 3 minutes
	cd tests && $(GO) test -count=1 -v -timeout 30m ./surface -args -base $(BASE)

test-packages: ## install, upgrade and remove the packages in a copy of this machine's files; needs root on Debian, and rpm
	cd tests && $(GO) test -count=1 -v -timeout 10m ./integration -run '^Test(Packages|Parts)$$' -args -packages

test-images: static ## unpack the images from their OCI archives, and run them as compose files do; needs root, skopeo, umoci and curl; 2 minutes
	cd tests && $(GO) test -tags images -count=1 -v -timeout 20m -exec 'unshare --pid --fork --kill-child --mount-proc' \
		./images -args -program $(abspath $(OUT))/static/dolmen

test-chart: ## the life of the Helm chart in a real control plane, with Helm 3, Helm 4 and kubectl apply; needs root and micromamba; about 7 minutes
	.ci/chart-programs
	cd tests && $(GO) test -tags chart,operators -count=1 -v -parallel 6 -timeout 60m ./chart

test-chart-short: ## only the installation and an upgrade of the chart, its values, and the alerts with promtool; needs root and micromamba
	.ci/chart-programs helm promtool
	cd tests && $(GO) test -short -vet=off -tags "chart,$$(../.ci/rocksdb)" -count=1 -parallel 6 -timeout 10m ./chart

test-kubeadm: ## swaps the image in the manifests of the real kubeadm, from etcd 3.5 and 3.6, and goes back; needs root and micromamba; about 5 minutes
	.ci/chart-programs helm
	cd tests && $(GO) test -tags kubeadm -count=1 -v -timeout 60m ./kubeadm

test-runaway: ## custom resources run away in a real kube-apiserver, and --prefix-limits stops only them; needs micromamba; about 2 minutes
	.ci/chart-programs helm
	cd tests && $(GO) test -tags chart,runaway -count=1 -v -timeout 15m ./chart -run '^TestRunawayResources$$'

test-console: ## walks through the pages of dolmen console in Chromium, and saves screenshots in OUT/console; needs Chromium, certutil and a font for Chinese
	cd tests && $(GO) test -tags browser -count=1 -v -timeout 25m ./browser -args -shots "$(abspath $(OUT))/console"

test-kubernetes: ## compares how the console decodes each kind of Kubernetes with Kubernetes' own types; ARGS=-update generates its table of fields anew
	cd tests && $(GO) test -tags kubernetes -count=1 ./kubernetes -args $(ARGS)

##@ Measurements, for an idle machine

.PHONY: bench bench-store bench-large bench-packages bench-console bench-floods bench-growth bench-small-machines bench-profiles
.PHONY: bench-prefixes bench-programs bench-before bench-pages performance-page console-picture pgo

REQUESTS_BENCH = $(OUT)/bench-requests -dolmen $(OUT)/bench-dolmen -etcd $(OUT)/bench-etcd
BEFORE_FLAG = $(if $(BEFORE),-before $(OUT)/bench-before)
LARGE_BENCH = $(OUT)/bench-large -dolmen $(OUT)/bench-dolmen -etcd $(OUT)/bench-etcd $(BEFORE_FLAG)

bench-programs: ## only builds what `make bench`, `make bench-before` and `make bench-pages` run
	@mkdir -p $(OUT)
	cd bench && $(GO) build -o "$(abspath $(OUT))/bench-requests" ./requests
	cd bench && $(GO) build -o "$(abspath $(OUT))/bench-etcd" go.etcd.io/etcd/server/v3
	$(GO) build -pgo=$(PGO) -o $(OUT)/bench-dolmen ./cmd/dolmen
	$(if $(BEFORE),GO="$(GO)" tools/build-before.sh "$(BEFORE)" "$(PGO)" "$(abspath $(OUT))/bench-before")

bench: bench-programs ## the traffic of Kubernetes and other requests to Dolmen and to etcd, in turns; about an hour; ARGS="-help" lists its flags
	$(REQUESTS_BENCH) $(BEFORE_FLAG) -json $(or $(JSON),$(OUT)/bench-requests.json) $(ARGS)

bench-before: ## most scenarios of `make bench` in turns with BEFORE, a commit or a program; marks losses of more than 10%; about 10 minutes
	@test -n "$(BEFORE)" || { echo "name a commit or a program, as in: make bench-before BEFORE=HEAD~1" >&2; exit 1; }
	@$(MAKE) bench JSON=$(OUT)/bench-before.json ARGS="-subjects dolmen -rounds 4 -warm 200ms -time 1s -open 0 \
		-scenarios waiting,waiting-500,waiting-1500,put,get-serializable,get,get-token,txn,page,count,mixed,put-15k,get-80k,put-1x1,get-1x1,put-1x64,get-1x64,put-clientv3,get-clientv3,watch,watch-10,watch-clientv3,delete,keep-alive,grant,put-compaction,put-3,get-3,put-sync-5ms $(ARGS)"

bench-store: ## storage of each engine against etcd's, as packages and as servers; ARGS="-help" lists its flags
	@mkdir -p $(OUT)
	cd bench && $(GO) build -tags "$$(../.ci/rocksdb)" -o ../$(OUT)/bench-store ./store
	$(OUT)/bench-store -json $(or $(JSON),$(OUT)/bench-store.json) $(ARGS)

bench-large: bench-programs ## 6 GB in turns with etcd, and whether 30 GB cost at most ten times as much as 3; about 75 minutes and 45 GB of disk; ARGS="-help" lists its flags
	cd bench && $(GO) build -o "$(abspath $(OUT))/bench-large" ./large
	@sync; sleep 5
	$(LARGE_BENCH) -json $(or $(JSON),$(OUT)/bench-large.json) $(ARGS)

bench-packages: ## every benchmark of the packages once, with allocations
	$(GO) test -run '^$$' -bench . -benchmem -tags "$$(.ci/rocksdb)" ./...

bench-console: build ## the times of the console's pages with a million keys, and whether a busy console holds up other clients; 10 minutes
	cd bench && $(GO) run ./console -dolmen "$(abspath $(OUT))/dolmen" $(ARGS)

bench-floods: ## whether a client that asks for far too much holds up others; half a minute
	cd bench && $(GO) run ./floods

bench-prefixes: ## the share of --prefix-limits in a put, and whether one of 1,000 tenants that floods holds up the others; 2 minutes
	cd bench && $(GO) run ./prefixes $(ARGS)

bench-growth: ## what ten times as much of everything costs, at a twentieth of the whole size; about 6 minutes
	@$(MAKE) bench-store JSON=$(OUT)/bench-growth.json ARGS="-engines pebble -groups growth -rounds 1 -scale 0.05 -idle 2s"

bench-small-machines: ## puts on disks that sync slowly, and requests on one CPU; about 5 minutes
	@$(MAKE) bench JSON=$(OUT)/bench-disks.json ARGS="-scenarios put-sync-1ms,put-sync-5ms,put-sync-20ms -streams 8"
	@taskset -c 0 $(MAKE) bench JSON=$(OUT)/bench-one-cpu.json ARGS="-scenarios put,get,txn,mixed -streams 8"

bench-profiles: ## how our server's CPU time of a request divides among its parts; about a minute
	@$(MAKE) bench JSON=$(OUT)/profiles.json ARGS="-subjects dolmen -scenarios put,get,txn,page,watch -rounds 1 -time 5s \
		-profile $(OUT)/profiles -parts $(OUT)/parts.md"
	@cat $(OUT)/parts.md

# The commands of the parts of `make bench-pages`. docs/performance.md describes their durations.
PART_kubernetes = $(REQUESTS_BENCH) $(BEFORE_FLAG) -scenarios kubernetes-500,kubernetes-1500,waiting,waiting-500 -rounds 3 \
	-kubernetes-time 10s -warm 200ms -time 700ms
PART_burst = $(REQUESTS_BENCH) $(BEFORE_FLAG) -scenarios kubernetes-burst -rounds 3
PART_variants = $(REQUESTS_BENCH) $(BEFORE_FLAG) -scenarios kubernetes-uncompacted,kubernetes-reads,kubernetes-ladder -rounds 1 \
	-kubernetes-time 10s -ladder-time 2s
PART_requests = $(REQUESTS_BENCH) $(BEFORE_FLAG) -scenarios put,get,txn,page,put-1x1,watch,put-3,get-3,put-sync-5ms -rounds 3 \
	-warm 200ms -time 1s -open 0
PART_memory = $(REQUESTS_BENCH) $(BEFORE_FLAG) -scenarios memory,memory-3 -rounds 2 -memory-puts 100000
PART_targets = $(REQUESTS_BENCH) -scenarios permissions,put-15k,get-80k -rounds 1 -time 3s -open 3s
PART_ordinary = $(REQUESTS_BENCH) -scenarios kubernetes-ordinary -subjects etcd,dolmen,dolmen-backup -rounds 1 -kubernetes-time 30s
PART_steady = $(REQUESTS_BENCH) -scenarios kubernetes-steady -rounds 1
PART_large = $(LARGE_BENCH) -parts compare

# A part that fails does not stop the others. The pause lets the kernel finish the work of the previous one.
bench-pages: bench-programs ## the figures of docs/performance.md and the READMEs, measured anew on this machine, which should do nothing else; about 45 minutes
	$(if $(filter large,$(PARTS)),cd bench && $(GO) build -o "$(abspath $(OUT))/bench-large" ./large)
	@failed=; $(foreach part,$(PARTS),rm -f docs/performance/$(part).json; sync; sleep 5; \
		$(PART_$(part)) -json docs/performance/$(part).json $(ARGS) || failed="$$failed $(part)";) \
		$(MAKE) performance-page && [ -z "$$failed" ] || { echo "incomplete: $${failed:-the pages}" >&2; exit 1; }

performance-page: ## the figures of docs/performance.md and the READMEs, with their chart, from the reports below docs/performance
	cd bench && $(GO) run ./page

console-picture: ## docs/console/overview.png: three members under about 1,000 requests a second; 5 minutes; needs Chromium
	cd tests && $(GO) test -tags browser,picture -count=1 -timeout 15m ./browser -run '^TestPicture$$' -args $(ARGS)

pgo: ## records the profile PGO anew, which is due when the way of frequent requests has changed; about two minutes
	@$(MAKE) bench PGO=off JSON=$(OUT)/pgo.json ARGS="-subjects dolmen -rounds 1 -time 4s -open 0 -kubernetes-time 10s \
		-profile $(OUT)/profiles -pgo $(PGO) \
		-scenarios kubernetes-500,kubernetes-1500,put,get,txn,page,put-tls,get-tls,put-15k,watch,delete,keep-alive,put-compaction,put-3,get-3"

# Scripts may use these short names.
SUITES := race asan fuzz packages compat compat-cluster integration chart clients console kubernetes interchange crash \
	copies migrate metamorphic robustness formation leases locks replace36 s3 backup bigdata surface e2e sim
MEASUREMENTS := floods growth profiles small-machines
.PHONY: $(SUITES) $(MEASUREMENTS) benchmarks performance
$(SUITES): %: test-%
$(MEASUREMENTS): %: bench-%
benchmarks: bench-packages
performance: bench-pages
