##@ Measurements, for an idle machine

# Where a measurement writes its figures; empty is a file of its own in OUT.
JSON    ?=

# A commit or a program that `make bench` measures too. So do `make bench-large` and most parts of `make bench-pages`.
BEFORE  ?=

# The commit with which the goals compare the latencies of Kubernetes and the heap. It is the BEFORE of `make bench-goals`, unless that gets one.
GOALS_BEFORE = c6a21858

# Dolmen 1.3, as a commit or a program. A goal of `make bench-rented` compares the CPU time of a snapshot with it.
RENTED_BASELINE ?= dd16c712

# How long each run of `make bench-goals` lasts; empty is as long as its goal needs.
DURATION ?=

# The kube-apiserver of `make bench-apiserver`.
KUBE_APISERVER ?= bin/programs/kubernetes/bin/kube-apiserver

# The parts of `make bench-pages`, each with its file in bench/reports.
PARTS   ?= failover apiserver distance rented costs heap kubernetes burst variants requests engines memory targets latency ordinary steady large restarts scale replicas aging wear

.PHONY: bench bench-large bench-packages bench-console bench-aging bench-scale bench-small-machines bench-profiles bench-width
.PHONY: bench-goals bench-apiserver bench-failover bench-distance bench-rented bench-standby bench-programs bench-before bench-pages performance-page console-picture pgo

# DOLMEN_BINARY is measured instead of a new build, and ROCKSDB_BINARY and ETCD_BINARY likewise.
BENCH_DOLMEN = $(abspath $(or $(DOLMEN_BINARY),$(OUT)/bench-dolmen))
BENCH_ROCKSDB = $(abspath $(or $(ROCKSDB_BINARY),$(OUT)/rocksdb/static/dolmen))
BENCH_ETCD = $(abspath $(or $(ETCD_BINARY),$(OUT)/bench-etcd))
BENCH_PROGRAMS = -dolmen "$(BENCH_DOLMEN)" -etcd "$(BENCH_ETCD)"

REQUESTS_BENCH = $(OUT)/bench-requests $(BENCH_PROGRAMS)
BEFORE_FLAG = $(if $(BEFORE),-before $(OUT)/bench-before)
# Arguments: a commit or a program, and the name that it gets in OUT.
build-before = GO="$(GO)" tools/build-before.sh "$(1)" "$(PGO)" "$(abspath $(OUT))/$(2)"
LARGE_BENCH = $(OUT)/bench-large $(BENCH_PROGRAMS) $(BEFORE_FLAG)
AGING_BENCH = $(OUT)/bench-aging $(BENCH_PROGRAMS) $(BEFORE_FLAG)
SCALE_BENCH = $(OUT)/bench-scale $(BENCH_PROGRAMS) $(BEFORE_FLAG)
RENTED_BENCH = $(OUT)/bench-rented $(BENCH_PROGRAMS) $(BEFORE_FLAG)
BUILD_RENTED = $(GO) -C bench build -o "$(abspath $(OUT))/bench-rented" ./rented
BUILD_BASELINE = $(call build-before,$(RENTED_BASELINE),bench-baseline)

bench-programs: ## only builds what `make bench`, `make bench-before` and `make bench-pages` run
	@mkdir -p $(OUT)
	cd bench && for name in requests large aging scale; do $(GO) build -o "$(abspath $(OUT))/bench-$$name" ./$$name || exit; done
	$(if $(ETCD_BINARY),,cd bench && $(GO) build -o "$(BENCH_ETCD)" go.etcd.io/etcd/server/v3)
	$(if $(DOLMEN_BINARY),,$(GO) build -pgo=$(PGO) -o "$(BENCH_DOLMEN)" ./cmd/dolmen)
	$(if $(BEFORE),$(call build-before,$(BEFORE),bench-before))

bench: bench-programs ## the traffic of Kubernetes and other requests to Dolmen and to etcd, in turns; about an hour; ARGS="-help" lists its flags
	$(REQUESTS_BENCH) $(BEFORE_FLAG) -json $(or $(JSON),$(OUT)/bench-requests.json) $(ARGS)

bench-before: ## most scenarios of `make bench` in turns with BEFORE, a commit or a program; marks losses of more than 10%; about 10 minutes
	@test -n "$(BEFORE)" || { echo "name a commit or a program, as in: make bench-before BEFORE=HEAD~1" >&2; exit 1; }
	@$(MAKE) bench JSON=$(OUT)/bench-before.json ARGS="-subjects dolmen -rounds 4 -warm 200ms -time 1s -open 0 \
		-scenarios waiting,waiting-500,waiting-1500,put,get-serializable,get,get-token,txn,page,count,mixed,put-15k,get-80k,put-1x1,get-1x1,put-1x64,get-1x64,put-clientv3,get-clientv3,watch,watch-10,watch-clientv3,delete,keep-alive,grant,put-compaction,put-3,get-3,put-sync-5ms $(ARGS)"

# Only kubernetes-500 and the collections need BEFORE.
GOALS_FLAGS = -subjects etcd,dolmen,dolmen-backup,dolmen-nogc,null -rounds 5 -warm 1s -time 15s -memory-puts 100000
bench-goals: BEFORE := $(or $(BEFORE),$(if $(findstring kubernetes-500,$(or $(SCENARIO:all=),kubernetes-500))$(findstring collection,$(SCENARIO)),$(GOALS_BEFORE)))
bench-goals: bench-programs ## the goals for latency and for small clusters, as a table; needs root; about 50 minutes; SCENARIO=get-80k runs one, DOLMEN_BINARY measures a built program
	$(REQUESTS_BENCH) $(BEFORE_FLAG) \
		-goals $(or $(SCENARIO),all) $(GOALS_FLAGS) -json $(or $(JSON),$(OUT)/bench-goals.json) \
		$(if $(DURATION),$(foreach flag,time kubernetes-time ordinary-time,-$(flag) $(DURATION))) $(ARGS)

bench-large: bench-programs ## 6 GB and the restarts of three members in turns with etcd, and whether 30 GB cost at most ten times as much as 3; about 85 minutes and 45 GB of disk; ARGS="-help" lists its flags
	@sync; sleep 5
	$(LARGE_BENCH) -json $(or $(JSON),$(OUT)/bench-large.json) $(ARGS)

bench-packages: ## every benchmark of the packages once, with allocations
	$(GO) test -run '^$$' -bench . -benchmem -tags "$(TAGS)" ./...

bench-console: build ## the times of the console's pages with a million keys, and whether a busy console holds up other clients; 10 minutes
	cd bench && $(GO) run ./console -dolmen "$(abspath $(OUT))/dolmen" $(ARGS)

bench-width: bench-programs ## the CPU time and memory of every call through every interface, in turns with etcd, worst first; about 15 minutes; ARGS="-rows JSON" runs some
	cd bench && $(GO) build -o "$(abspath $(OUT))/bench-width" ./width
	$(OUT)/bench-width $(BENCH_PROGRAMS) -json $(or $(JSON),$(OUT)/bench-width.json) $(ARGS)

bench-failover: ## the pause and the failed writes when the leader is killed or frozen, in turns with etcd; 4 minutes; ARGS="-kills 9" takes fewer rounds
	cd tests && $(GO) test -timeout 30m -run '^$$' -bench . -benchtime 1x ./failover -args $(ARGS)

bench-apiserver: ## jobs through a real kube-apiserver, in turns with etcd; fails if a goal is missed; needs micromamba; 2 minutes; KUBE_APISERVER names another program, ARGS="-rounds 3" takes more rounds
	.ci/chart-programs helm
	cd tests && KUBE_APISERVER="$(abspath $(KUBE_APISERVER))" $(GO) test -tags chart,jobs -count=1 -v -timeout 60m ./chart -run '^TestJobs$$' -args $(ARGS)

bench-distance: ## requests with round trips of 2 and 40 ms between the members, on full lines and after restarts, in turns with etcd; needs root; 5 minutes
	cd tests && $(GO) test -timeout 30m -run '^$$' -bench 'Distance/$(SCENARIO)' -benchtime 1x ./distance -args $(ARGS)

# Only the part snapshot needs the baseline.
bench-rented: NEEDS_BASELINE = $(findstring snapshot,$(or $(SCENARIO),snapshot))
bench-rented: bench-programs ## slow volumes and CPU quotas, in turns with etcd; fails if a goal is missed; needs root; 10 minutes; SCENARIO=slow-disk, send, restart, snapshot, fill, reboot or traffic runs one
	$(BUILD_RENTED)
	$(if $(NEEDS_BASELINE),$(BUILD_BASELINE))
	$(RENTED_BENCH) $(if $(NEEDS_BASELINE),-baseline $(OUT)/bench-baseline) $(if $(SCENARIO),-parts $(SCENARIO)) \
		-json $(or $(JSON),$(OUT)/bench-rented.json) $(ARGS)

bench-standby: ## the lag of a standby 100 ms away, and what it costs a source of Dolmen or etcd; needs root; 8 minutes; SCENARIO=Etcd/deletion runs one
	cd tests && $(GO) test -v -timeout 30m -tags outages -run '^$$' -bench '$(or $(SCENARIO),.)' -benchtime 1x ./standby -args $(ARGS)

bench-aging: bench-programs ## the costs beside a large store, a busy key and an old archive; needs no idle machine; about 5 minutes; ARGS=-parts=wear counts the disk's wear instead, as root in 35
	$(AGING_BENCH) -json $(or $(JSON),$(OUT)/bench-aging.json) $(ARGS)

bench-scale: bench-programs ## the costs of many members and cores, read replicas, large leases and large values, in turns with etcd; about 35 minutes and 13 GB of disk; ARGS=-parts=lease runs one
	$(SCALE_BENCH) -json $(or $(JSON),$(OUT)/bench-scale.json) $(ARGS)

bench-small-machines: ## puts on disks that sync slowly, and requests on one CPU; about 5 minutes
	@$(MAKE) bench JSON=$(OUT)/bench-disks.json ARGS="-scenarios put-sync-1ms,put-sync-5ms,put-sync-20ms -streams 8"
	@taskset -c 0 $(MAKE) bench JSON=$(OUT)/bench-one-cpu.json ARGS="-scenarios put,get,txn,mixed -streams 8"

bench-profiles: ## how our server's CPU time of a request divides among its parts; about a minute
	@$(MAKE) bench JSON=$(OUT)/profiles.json ARGS="-subjects dolmen -scenarios put,get,txn,page,watch -rounds 1 -time 5s \
		-profile $(OUT)/profiles -parts $(OUT)/parts.md"
	@cat $(OUT)/parts.md

# The commands of the parts of `make bench-pages`. bench/REPORT.md describes their durations.
SUITE_BENCH = $(GO) -C bench build -o "$(abspath $(OUT))/bench-suite" ./page/suite && \
	DOLMEN_BINARY="$(BENCH_DOLMEN)" ETCD_BINARY="$(BENCH_ETCD)" $(OUT)/bench-suite
PART_failover = $(SUITE_BENCH) -name failover
PART_apiserver = $(SUITE_BENCH) -name apiserver -kube-apiserver "$(abspath $(KUBE_APISERVER))"
PART_distance = $(SUITE_BENCH) -name distance
PART_rented = $(RENTED_BENCH) -baseline $(OUT)/bench-baseline
PART_costs = $(REQUESTS_BENCH) -before $(OUT)/bench-goals-before \
	-goals kubernetes-500,kubernetes-uncompacted,kubernetes-ordinary,memory $(GOALS_FLAGS) -rounds 3
PART_heap = $(REQUESTS_BENCH) -before $(OUT)/bench-goals-before -goals put-15k-tmpfs,collection,collection-large $(GOALS_FLAGS)
PART_kubernetes = $(REQUESTS_BENCH) $(BEFORE_FLAG) -scenarios kubernetes-1500,waiting,waiting-500 -rounds 3 \
	-kubernetes-time 10s -warm 200ms -time 700ms
PART_burst = $(REQUESTS_BENCH) $(BEFORE_FLAG) -scenarios kubernetes-burst -rounds 3
PART_variants = $(REQUESTS_BENCH) $(BEFORE_FLAG) -scenarios kubernetes-reads,kubernetes-ladder -rounds 1 \
	-kubernetes-time 10s -ladder-time 2s
PART_requests = $(REQUESTS_BENCH) $(BEFORE_FLAG) -scenarios put,get,txn,page,put-1x1,watch,put-3,get-3,put-sync-5ms -rounds 3 \
	-warm 200ms -time 1s -open 0
PART_engines = $(REQUESTS_BENCH) -rocksdb "$(BENCH_ROCKSDB)" -subjects etcd,dolmen,dolmen-memory,dolmen-rocksdb -scenarios put-3,get-3 \
	-rounds 3 -warm 10s -time 5s -open 0
PART_memory = $(REQUESTS_BENCH) $(BEFORE_FLAG) -scenarios memory-3,memory-3-paced,memory-new-keys -rounds 5 -memory-puts 100000
PART_targets = $(REQUESTS_BENCH) -scenarios permissions -rounds 1 -time 3s -open 3s
PART_latency = $(REQUESTS_BENCH) -goals put-15k,get-80k $(GOALS_FLAGS)
PART_ordinary = $(REQUESTS_BENCH) -goals kubernetes-latency,kubernetes-idle $(GOALS_FLAGS)
PART_steady = $(REQUESTS_BENCH) -scenarios kubernetes-steady -rounds 1
PART_large = $(LARGE_BENCH) -parts compare -rounds 1
PART_restarts = $(LARGE_BENCH) -parts restarts
PART_scale = $(SCALE_BENCH) -parts members,gets,lease,values,snapshot,expiry,steps
PART_replicas = $(SCALE_BENCH) -parts replicas
PART_aging = $(AGING_BENCH)
PART_wear = $(AGING_BENCH) -parts wear -cycles 32 -wear-cycles 20

# A part that fails does not stop the others. The pause lets the kernel finish the work of the previous one.
bench-pages: bench-programs ## the figures of bench/REPORT.md, docs/performance.md and the READMEs, measured anew on this machine, which should do nothing else; needs root; about 230 minutes, half of them for the part wear
	$(if $(filter costs heap,$(PARTS)),$(call build-before,$(GOALS_BEFORE),bench-goals-before))
	$(if $(filter rented,$(PARTS)),$(BUILD_RENTED) && $(BUILD_BASELINE))
	$(if $(filter engines,$(PARTS)),$(if $(ROCKSDB_BINARY),,$(MAKE) static-rocksdb OUT=$(OUT)/rocksdb))
	@failed=; $(foreach part,$(PARTS),rm -f bench/reports/$(part).json; sync; sleep 5; \
		$(PART_$(part)) -json bench/reports/$(part).json $(ARGS) || failed="$$failed $(part)";) \
		$(MAKE) performance-page && [ -z "$$failed" ] || { echo "incomplete: $${failed:-the pages}" >&2; exit 1; }

performance-page: ## the figures of bench/REPORT.md, docs/performance.md and the READMEs, from the files in bench/reports
	cd bench && $(GO) run ./page

console-picture: ## docs/console/overview.png: three members under about 1,000 requests a second; 5 minutes; needs Chromium
	cd tests && $(GO) test -tags browser,picture -count=1 -timeout 15m ./browser -run '^TestPicture$$' -args $(ARGS)

pgo: ## records the profile PGO anew, which is due when the way of frequent requests has changed; about two minutes
	@$(MAKE) bench PGO=off JSON=$(OUT)/pgo.json ARGS="-subjects dolmen -rounds 1 -time 4s -open 0 -kubernetes-time 10s \
		-profile $(OUT)/profiles -pgo $(PGO) \
		-scenarios kubernetes-500,kubernetes-1500,put,get,txn,page,put-tls,get-tls,put-15k,watch,delete,keep-alive,put-compaction,put-3,get-3"
