##@ Build and run

# Where `make run` keeps its data.
DATA    ?= default.etcd

# Where `make cluster` keeps the data of its members; ARGS are flags of each.
CLUSTER ?= cluster.etcd

# The processor and the system (linux or darwin) that `make static` builds for, as Go names them.
GOARCH  ?= $(shell $(GO) env GOARCH)
STATIC_OS ?= linux

# A directory of `make release`. `make publish` takes it instead of OUT/release, and `make test-machine` instead of making the files.
RELEASE ?=

# Where `make publish` pushes: the host of a registry, which a path may follow.
REGISTRY ?=

# The tag that `make release-notes` compares with the version; empty skips that.
TAG     ?=

# For macOS the build ID stays: the linker derives LC_UUID from it, without which newer versions of macOS refuse a program.
STATIC_LDFLAGS = -s -w $(if $(filter linux,$(STATIC_OS)),-buildid=) -X go.etcd.io/etcd/api/v3/version.GitSHA=$$(git rev-parse --short=7 HEAD 2>/dev/null || echo unknown)

.PHONY: build run cluster static static-rocksdb release release-notes publish etcdctl clean help help-all deps known-go

build: ## bin/dolmen, and bin/etcd, bin/etcdctl and bin/etcdutl as links to it
	$(GO_ANY_VERSION) build -buildvcs=auto -o $(OUT)/dolmen ./cmd/dolmen
	for name in etcd etcdctl etcdutl; do ln -sf dolmen $(OUT)/$$name; done

run: build ## a member on localhost:2379
	$(OUT)/dolmen --data-dir $(DATA) $(ARGS)

cluster: build ## three members on localhost, at ports 2379, 12379 and 22379, until Ctrl-C
	@tools/cluster.sh $(OUT)/dolmen $(CLUSTER) $(ARGS)

# Stops a target that needs a Go which the dependencies know, and says how to get one.
known-go:
	@$(GO_ANY_VERSION) refuse

# What is not the same for every machine stays out of the file: paths, the linker's identity, the C library. Time zones are in it, for images
# that have no files of them. The etcd package's variable is what the line of a start shows as git-sha.
static: known-go ## bin/static/dolmen for Linux on GOARCH, without the C library: the same bytes from the same commit
	CGO_ENABLED=0 GOOS=$(STATIC_OS) GOARCH=$(GOARCH) $(GO) build -trimpath -buildvcs=auto -pgo=$(PGO) -tags timetzdata \
		-ldflags "$(STATIC_LDFLAGS)" -o $(OUT)/static/dolmen ./cmd/dolmen

# RocksDB and the C library are linked into the program, so that it runs on every distribution. Pebble brings zstd.
static-rocksdb: known-go ## bin/static/dolmen with the rocksdb engine, for this machine's processor; needs Debian's static libraries, and minutes
	$(GO_CGO) build -trimpath -buildvcs=auto -pgo=$(PGO) -tags timetzdata,netgo,osusergo,rocksdb \
		-ldflags "$(STATIC_LDFLAGS) -linkmode=external -extldflags '-static -lsnappy -lz -lbz2 -llz4'" -o $(OUT)/static/dolmen ./cmd/dolmen

release: ## bin/release: archives, packages and images for Linux on amd64 and arm64, and archives for macOS, with checksums and lists of their parts, made twice and compared
	@OUT=$(OUT) tools/release.sh $(OUT)/release

release-notes: ## bin/release-notes.md: this version's part of the changelog; fails if TAG is the tag of another version
	@mkdir -p $(OUT)
	@tools/notes.sh "$(TAG)" >$(OUT)/release-notes.md

publish: ## pushes the images of `make release` and the Helm chart to REGISTRY, as in REGISTRY=registry.example.com/team; never replaces a published version
	@tools/publish.sh "$(or $(RELEASE),$(OUT)/release)" "$(REGISTRY)"

etcdctl: ## bin/etcdctl, etcd's own client at the version that the tests use, in the place of the link
	rm -f $(OUT)/etcdctl
	cd tests && $(GO) build -o ../$(OUT)/etcdctl go.etcd.io/etcd/etcdctl/v3

clean: ## what was built, and the data of `make run` and `make cluster`
	rm -rf $(OUT) $(DATA) $(CLUSTER) tests/bin bench/out

help: ## the common targets
	@printf '  %-14s%s\n' \
		build 'build bin/dolmen' \
		run 'run one member on localhost:2379' \
		cluster 'run three members on localhost' \
		test 'run the short tests; needs only Go' \
		lint 'run the linters' \
		docs 'generate the reference pages, alerts and manifests' \
		test-release 'run the long suites; ONLY=test-sim selects one' \
		bench 'compare the speed with etcd, on an idle machine' \
		release 'build archives, packages and images in bin/release' \
		publish 'push the images and the chart to REGISTRY' \
		clean 'remove what was built, and the data of run and cluster' \
		help-all 'list all targets, with each suite (test-*) and measurement (bench-*)'

# tools/suites.sh finds the suites in this list.
help-all: ## this list
	@awk -F ':.*## ' '/^##@ / { print "\n" substr($$0, 5) } /^[a-z0-9-]+:.*## / { printf "  %-22s%s\n", $$1, $$2 }' $(MAKEFILE_LIST)

deps: ## installs the Debian packages that the longer suites need; run it as root
	.ci/deps compiler completion network lua rocksdb rpm images registry browser clients ceph haproxy patroni qemu machine
