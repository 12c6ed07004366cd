##@ Suites: etcd, clients and releases

# How many random sequences `make test-compat` compares and how long they are, and how many `make test-compat-cluster` compares.
COMPAT_SEEDS ?= 50
COMPAT_STEPS ?= 2000
CLUSTER_SEEDS ?= 10

# Whom `make test-compat-cluster` talks to; `go test ./compat -args -help` says what they are.
ENDPOINTS ?= leader follower leads-etcd follows-etcd etcd-leads etcd-follower

# Flags of `make test-e2e`; `make test-e2e E2E=-help` lists them.
E2E     ?=

# A pattern for the tests that `make test-integration` runs.
INTEGRATION_TESTS ?= .

# How many keys `make test-interchange` moves.
INTERCHANGE_KEYS ?= 100000

# With false, `make test-migrate` kills only some of the processes at each step.
ALL_KILLS ?= true

# How many requests each client sends in `make test-clients`, beside a watch.
REQUESTS ?= 100000

.PHONY: test-compat test-compat-cluster test-e2e test-integration test-interchange test-migrate test-swap test-replace36 test-kubeadm test-embedding
.PHONY: test-clients test-surface test-packages test-machine test-arm64 test-images test-publish test-chart test-chart-short test-runaway test-undelete test-console test-kubernetes test-envtest

#suite test-compat computes COMPAT_SEEDS=2 COMPAT_STEPS=1000 SHORT=-short
test-compat: ## the long comparison with a real etcd, on each engine
	@set -e; for engine in $(ENGINES) $$(.ci/rocksdb); do \
		echo "comparing with etcd, our engine is $$engine"; \
		(cd tests && DOLMEN_TEST_ENGINE=$$engine $(GO) test $(SHORT) -count=1 -v -parallel 6 -timeout 60m ./compat \
			-args -seeds $(COMPAT_SEEDS) -steps $(COMPAT_STEPS)); \
	done

#suite test-compat-cluster waits CLUSTER_SEEDS=2 SHORT=-short 'ENDPOINTS=follower etcd-leads'
test-compat-cluster: ## the long comparison of three members with three of etcd: of ours, and of both kinds, at the leader and at a follower
	@set -e; for endpoint in $(ENDPOINTS); do \
		echo "comparing with etcd at the $$endpoint of three members"; \
		(cd tests && $(GO) test $(SHORT) -count=1 -v -parallel 4 -timeout 60m ./compat -args -endpoint $$endpoint -seeds $(CLUSTER_SEEDS) -steps 1000); \
	done

#suite test-e2e computes 'E2E=-run "^Test(KV|Txn|Lease|Watch|Compact)"'
test-e2e: ## etcd's own common tests on ours, with the official etcdctl and etcdutl; E2E="-run TestKV" runs some, E2E=-mixed also with members of etcd
	cd tests && $(GO) run ./e2e $(E2E)

test-embedding: ## Kubernetes' storage tests, etcd's tests of embed, and a program, each with etcd's imports and with ours; about 5 minutes
	cd tests && $(GO) test -count=1 -v -timeout 40m ./embedding -args -outside

#suite test-integration computes 'INTEGRATION_TESTS=$(INTEGRATION_PART)' SHORT=-short
test-integration: ## the tests with clients and clusters of processes, on each engine
	@set -e; for engine in $(ENGINES) $$(.ci/rocksdb); do \
		echo "our engine is $$engine"; \
		(cd tests && DOLMEN_TEST_ENGINE=$$engine CGO_ENABLED=1 $(GO_ALL_ENGINES) test $(SHORT) -race -count=1 -timeout 30m ./integration \
			-run $(INTEGRATION_TESTS)); \
	done

#suite test-interchange computes INTERCHANGE_KEYS=20000
test-interchange: ## INTERCHANGE_KEYS keys from a real etcd to ours and back, on each engine
	cd tests && $(GO_ALL_ENGINES) test -count=1 -v -timeout 60m ./interchange -run ThereAndBack -args -keys $(INTERCHANGE_KEYS)

#suite test-migrate waits ALL_KILLS=false
test-migrate: ## three members of etcd replaced by ours and back, again and again, with somebody killed at each step; about 15 minutes
	cd tests && $(GO) test -count=1 -v -timeout 0 ./migrate -args -all=$(ALL_KILLS)

#suite test-swap waits
test-swap: ## Dolmen takes the place of a real etcd 3.5 or 3.6, or fails so that this etcd starts again; needs root
	cd tests && $(GO) test -count=1 -v -timeout 30m ./swap

#suite test-replace36 waits
test-replace36: ## three members of etcd 3.6 are replaced by ours under load, and go back in place
	cd tests/etcd36 && $(GO) build -o ../bin/etcd36 go.etcd.io/etcd/server/v3
	cd tests && ETCD_BINARY=$$PWD/bin/etcd36 $(GO) test -count=1 -v -timeout 15m ./robustness -run '^TestReplaceEtcd$$'

# With REQUESTS in their environment, the clients leave out the smoke tests.
#suite test-clients computes REQUESTS=5000
test-clients: ## smoke tests with clients in Node.js, Python and Erlang, and REQUESTS of each; needs make deps
	@python=$$(.ci/clients) && cd tests && unset REQUESTS && PYTHON=$$python $(GO) test -tags clients -count=1 -v -timeout 60m ./clients -args -requests $(REQUESTS)

test-surface: ## whether the Go API, flags, commands, JSON, exit statuses, HTTP and metrics of the last release are still there; about 3 minutes
	cd tests && $(GO) test -count=1 -v -timeout 30m ./surface

test-packages: ## install, upgrade and remove the rpm in a copy of this machine's files, and check the order of versions, the licences and the scripts for a release; needs root on Debian, and rpm
	cd tests && $(GO) test -count=1 -v -timeout 10m ./integration -run '^Test(RPM|PackageOrder|Parts|Licenses|OldGo|Vulncheck)$$' -args -packages

test-machine: $(if $(RELEASE),,static) ## follow the manual with the packages and the image, in an emulated Debian with systemd, NFS and Docker; needs root; about 10 minutes
	.ci/deps machine
	cd tests && $(GO) test -tags machine -count=1 -v -timeout 90m ./machine $(ARGS) -args \
		-disk $(abspath $(OUT))/machine -program $(abspath $(OUT))/static/dolmen -release '$(abspath $(RELEASE))'

test-arm64: ## the program for arm64, under qemu-user, takes turns with this machine's on the same data and backups; needs make deps
	$(MAKE) static GOARCH=arm64 OUT=$(OUT)/arm64
	cd tests && $(GO) test -count=1 -v -timeout 20m ./interchange -run '^TestOtherProcessor$$' \
		-args -emulated 'qemu-aarch64 $(abspath $(OUT))/arm64/static/dolmen'

test-images: static ## unpack the images from their OCI archives, and run them as compose files do; needs root, skopeo, umoci and curl; 2 minutes
	cd tests && $(GO) test -tags images -count=1 -v -timeout 20m -exec 'unshare --pid --fork --kill-child --mount-proc' \
		./images -args -program $(abspath $(OUT))/static/dolmen

test-publish: ## publishes small images and the chart to a registry on loopback, reads them back, and checks the workflows; needs make deps and micromamba
	.ci/chart-programs helm actionlint
	PATH="$(CURDIR)/bin/programs/actionlint/bin:$$PATH" actionlint
	cd tools/images && $(GO) test -count=1 ./publish
	cd tests && $(GO) test -tags publish -count=1 -v -timeout 20m ./publish $(ARGS)

#suite test-chart waits
test-chart: ## the life of the Helm chart in a real control plane, with Helm 3, Helm 4 and kubectl apply; needs root and micromamba; about 10 minutes
	.ci/chart-programs
	cd tests && $(GO) test -tags chart,operators -count=1 -v -parallel 6 -timeout 60m ./chart

test-chart-short: ## only the installation and an upgrade of the chart, its values, and the alerts with promtool; needs root and micromamba
	.ci/chart-programs helm promtool
	cd tests && $(GO) test -short -vet=off -tags chart -count=1 -parallel 6 -timeout 10m ./chart

#suite test-kubeadm waits
test-kubeadm: ## swaps the image in the manifests of the real kubeadm, from etcd 3.5 and 3.6, and goes back; needs root and micromamba; about 5 minutes
	.ci/chart-programs helm
	cd tests && $(GO) test -tags kubeadm -count=1 -v -timeout 60m ./kubeadm

#suite test-runaway waits
test-runaway: ## custom resources and namespaces run away in a real kube-apiserver, and --prefix-limits stops only them; needs micromamba; about 2 minutes
	.ci/chart-programs helm
	cd tests && $(GO) test -tags chart,runaway -count=1 -v -timeout 15m ./chart -run '^TestRunaway'

#suite test-undelete waits
test-undelete: ## dolmen undo brings back namespaces, kinds and objects in a real control plane; needs micromamba and Chromium; about 15 minutes
	.ci/chart-programs helm
	cd tests && $(GO) test -tags chart,undelete -count=1 -v -timeout 45m ./chart -run '^TestUndelete'

#suite test-console waits
test-console: ## walks through the pages of dolmen console in Chromium, and saves screenshots in OUT/console; needs Chromium, certutil and a font for Chinese
	cd tests && $(GO) test -tags browser -count=1 -v -timeout 45m ./browser -args -shots "$(abspath $(OUT))/console"

test-envtest: build ## follows the manual's lines for envtest with the real controller-runtime; needs micromamba
	.ci/chart-programs helm
	cd tests/envtest && PATH="$(abspath $(OUT)):$$PATH" KUBEBUILDER_ASSETS="$(CURDIR)/bin/programs/kubernetes/bin" $(GO) test -count=1 -timeout 30m .

test-kubernetes: ## compares how the console decodes each kind of Kubernetes with Kubernetes' own types; ARGS=-update generates its table of fields anew
	cd tests/kubernetes && $(GO) test -count=1 . -args $(ARGS)
