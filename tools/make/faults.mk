##@ Suites: clusters under faults

# How long, from which seed and on how many members `make test-robustness` lets faults strike. TIME is also for `make test-leases`,
# and for `make test-operator` if it is given on the command line.
TIME    ?= 10m
SEED    ?= 1
MEMBERS ?= 3

# How long `make test-robustness` keeps up each load on members with a memory limit.
MEMORY_TIME ?= 5m

# How many leases the clients of `make test-leases` hold.
LEASES  ?= 100000

# How many read replicas `make test-learners` runs, and their heartbeat interval, which is long because all members share the machine.
LEARNERS ?= 100
HEARTBEAT ?= 500ms

# How many calls of each kind `make test-locks` gives up.
CALLS   ?= 30000

# The seeds of `make test-operator`, and how many run side by side. "covering" stands for seeds in which each pair of a choice and a step occurs,
# and "fresh" for as many random ones.
OPERATOR_SEEDS ?= covering,fresh
OPERATOR_SITES ?= $(shell getconf _NPROCESSORS_ONLN)

# The rounds of faults in `make test-audit`, and the number of logs that it damages.
AUDIT_ROUNDS ?= 90
AUDIT_LOGS ?= 1000

# For how long `make test-backup` has faults strike in each of its six runs, and how many revisions it restores in each.
BACKUP_TIME ?= 4m
REVISIONS ?= 200

.PHONY: test-robustness test-troubles test-leases test-learners test-locks test-formation test-operator test-options test-audit test-backup
.PHONY: test-failover test-standby test-s3 versitygw

#suite test-robustness waits TIME=90s
test-robustness: ## TIME of random faults, from SEED, on MEMBERS voters and a read replica under load, and whether all was right
	cd tests && $(GO) test -count=1 -v -timeout 0 ./robustness -run '^TestRandomFaults$$' -args -time $(TIME) -seed $(SEED) -members $(MEMBERS)
	cd tests && $(GO) test -count=1 -v -timeout 15m ./robustness -run '^(TestReplicaFaults|TestCutOffReplica)$$' -args -seed $(SEED)
	cd tests && $(GO) test -count=1 -v -timeout 0 ./robustness -run '^TestMemoryLimit$$' -args -memory-time $(MEMORY_TIME)

#suite test-troubles waits
test-troubles: ## ten troubles of one member of three, as leader and as follower, and that clients do not notice them; 2 minutes
	cd tests && $(GO) test -count=1 -v -timeout 15m ./robustness -run '^TestTroubles$$'

#suite test-failover waits
test-failover: ## killed and frozen leaders: in upgrades from the last release and back, beside etcd members and read replicas, and below kube-apiserver; needs micromamba; 5 minutes
	.ci/chart-programs helm
	cd tests && $(GO) test -count=1 -v -timeout 30m -tags outages ./failover
	cd tests && $(GO) test -count=1 -v -timeout 15m -tags chart,outages ./chart -run '^TestFailover$$'

#suite test-leases alone TIME=70s
test-leases: ## LEASES leases of 10 s on ten clients, renewed through a follower for TIME, while the leader changes once a minute
	cd tests && $(GO) test -count=1 -v -timeout 0 ./leases -run '^TestManyLeases$$' -args -leases $(LEASES) -clients 10 -time $(TIME) -interval 1m

#suite test-learners alone
test-learners: ## three voters and LEARNERS read replicas with TLS under load, while leaders change and members are killed; 13 GB of disk; 7 minutes
	cd tests && $(GO) test -count=1 -v -timeout 30m ./learners -args -replicas $(LEARNERS) -heartbeat $(HEARTBEAT)

#suite test-locks waits CALLS=500
test-locks: ## CALLS calls of each kind for locks and elections given up at random moments under faults, on ours and on etcd; 40 minutes
	cd tests && $(GO) test -count=1 -v -timeout 0 ./locks -args -workers 40 -calls $(CALLS)
	cd tests && DOLMEN_TEST_SUBJECT=etcd $(GO) test -count=1 -v -timeout 0 ./locks -run '^TestGivenUp$$' -args -workers 40 -calls $(CALLS)

#suite test-formation waits
test-formation: ## machines that find their cluster by --join: 20,000 simulated formations, and processes under load in network namespaces, which need root; 3 minutes
	$(GO) test -count=1 ./internal/server/start -run '^TestFormation$$' -args -formation-seeds 20000
	cd tests && $(GO) test -count=1 -v -timeout 15m -tags outages ./robustness -run '^TestFormation$$' -args -seed $(SEED)

#suite test-operator waits 'OPERATOR_SEEDS=284,549,1468'
test-operator: ## an operator installs, damages and repairs clusters by what status, logs and pages say, beside strong clients, from OPERATOR_SEEDS or from fresh seeds for TIME; needs root; ARGS=-help lists its flags
	cd tests && $(GO) test -count=1 -v -timeout 0 -parallel $(OPERATOR_SITES) -tags outages ./operator -run '^TestOperator$$' \
		-args -seeds $(OPERATOR_SEEDS) $(if $(filter command,$(origin TIME)),-time $(TIME)) $(ARGS)

#suite test-options waits
test-options: ## each slip in each option, as a flag, a variable and in a file, against check-config and the start of one member; needs root; 3 minutes
	cd tests && $(GO) test -count=1 -v -timeout 30m ./operator -run '^TestOptions$$' -args $(ARGS)

#suite test-standby waits
test-standby: ## standbys of Dolmen and of etcd at a second site, through broken links, switches and disasters; needs root and micromamba; 15 minutes; ARGS="-run TestLua" runs some
	.ci/deps haproxy patroni
	.ci/chart-programs helm
	cd tests && $(GO) test -count=1 -v -timeout 45m -parallel 5 -tags outages ./standby $(ARGS)

#suite test-audit waits AUDIT_ROUNDS=10 AUDIT_LOGS=100
test-audit: ## kills, full disks and rotations under a busy audit log, and damage to each line of random logs; 5 minutes
	cd tests && $(GO) test -count=1 -v -timeout 0 ./integration -run '^TestAuditUnderFaults$$' -args -audit-rounds $(AUDIT_ROUNDS)
	$(GO) test -count=1 -timeout 0 ./internal/audit -run '^TestEveryDamageIsFound$$' -args -seeds $(AUDIT_LOGS)

#suite test-backup waits BACKUP_TIME=15s REVISIONS=20
test-backup: versitygw ## restores of random revisions, outages, and an upgrade from the last release and back, from SEED, with a directory and two S3 servers; about 50 minutes
	@set -e; for store in directory versitygw $$(.ci/radosgw); do \
		(set -x; cd tests && VERSITYGW=$$PWD/bin/versitygw $(GO) test -tags outages -count=1 -v -timeout 60m ./backup \
			-args -clocks -time $(BACKUP_TIME) -seed $(SEED) -revisions $(REVISIONS) -store $$store); \
	done

#suite test-s3 waits
test-s3: versitygw ## backups on real S3 servers: versitygw, which is built first, rclone's, and Ceph's, if it is installed; needs micromamba
	.ci/chart-programs rclone
	VERSITYGW=$$PWD/tests/bin/versitygw RCLONE=$$PWD/bin/programs/rclone/bin/rclone \
		$(GO) test -tags s3 -count=1 -v -timeout 10m ./internal/backup/storage \
		-run "^TestServer$$/^($$(echo versitygw rclone $$(.ci/radosgw) | tr ' ' '|'))$$"

versitygw:
	cd tests/s3 && $(GO) build -o ../bin/versitygw github.com/versity/versitygw/cmd/versitygw
