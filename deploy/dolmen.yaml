# A configuration file with every setting and its default: dolmen --config-file dolmen.yaml
#
# To change a setting, take away the # before its name. With such a file all other flags, and the environment, are ignored.
# What is marked "Changes while running." follows the file and SIGHUP; the rest needs a restart. An unknown key is named in the log.
#
# `make docs` writes this file.


# ---- Member ----

# Name of this member, unique in the cluster.
#name: default

# Directory for everything this member stores. The default is ${name}.etcd.
#data-dir: ""

# Separate directory for the raft log, best on its own disk.
#wal-dir: ""

# Where applied data is kept: 'pebble' or 'rocksdb' on disk, 'memory' in memory with checkpoint files.
# 'rocksdb' is part of programs that were built with it. Dolmen only.
#storage-engine: pebble

# Where to listen for other members.
#listen-peer-urls: http://localhost:2380

# Where to listen for clients: gRPC, and HTTP unless --listen-client-http-urls is set.
#listen-client-urls: http://localhost:2379

# Where to listen for HTTP clients only; takes HTTP away from --listen-client-urls.
#listen-client-http-urls: ""

# Applied entries after which the store is flushed and the raft log truncated.
#snapshot-count: 10000

# Milliseconds between the leader's heartbeats.
#heartbeat-interval: 100

# Milliseconds without a leader after which a member campaigns; at least 5 heartbeats.
#election-timeout: 1000

# Raft log files to keep, 0 for all.
#max-wals: 5

# Keep this process in RAM.
#memory-mlock: false

# Serve the JSON gateway under /v3.
#enable-grpc-gateway: true

# Named switches, 'A=true,B=false'; --help lists them.
#feature-gates: ""

# Most stored data, in bytes or as in 8G; above it writes are refused. 0 is the default of 2 GiB, below 0 no
# limit. Changes while running.
#quota-backend-bytes: 0

# Memory for the engine, resident values and responses in flight, in bytes or as in 512M or 2GiB; 0 is a share
# of the memory of the machine. Dolmen only.
#memory-budget: 0

# Most operations in one transaction. Changes while running.
#max-txn-ops: 128

# Largest request, in bytes or as in 1.5M. Changes while running.
#max-request-bytes: 1572864

# Most requests that may wait to enter the raft log; more are refused with 'too many requests'. Dolmen only.
#max-queued-requests: 16384

# Most bytes of events queued on one watch stream for a slow client, or as in 4M; later events are read from
# the store when it is ready. Dolmen only.
#watch-queue-size: 4M

# Size of a message when a client saves a snapshot, in bytes or as in 32K. Dolmen only.
#snapshot-chunk-size: 32K

# gRPC server for clients: 'grpc-go', or 'dolmen', which is faster. Dolmen only.
#grpc-transport: dolmen

# Most streams that one connection may hold open.
#max-concurrent-streams: 4294967295

# Shortest interval at which a client may ping.
#grpc-keepalive-min-time: 5s

# Idle time after which the server pings a connection; 0 turns it off.
#grpc-keepalive-interval: 2h0m0s

# Time to wait for the answer to a ping before closing the connection.
#grpc-keepalive-timeout: 20s

# How often the leader revokes expired leases; a lease may live this much longer than its TTL. Dolmen only.
#lease-check-interval: 500ms

# Longest time for a clean stop; then the process ends anyway. No acknowledged write is lost. Dolmen only.
#shutdown-timeout: 30s

socket-options:

  # Set SO_REUSEPORT on listeners.
  #reuse-port: false

  # Set SO_REUSEADDR on listeners.
  #reuse-address: false


# ---- Clients ----

# Requests a second of one client; more are refused. 0 is no limit. Dolmen only. Changes while running.
#max-client-requests: 0

# Connections of clients; more are refused. 0 is no limit. Dolmen only. Changes while running.
#max-connections: 0

# Connections from one address; more are refused. 0 is no limit. Dolmen only. Changes while running.
#max-client-connections: 0

# Watches; more are refused. 0 is no limit. Dolmen only. Changes while running.
#max-watches: 0

# Watches of one client; more are refused. 0 is no limit. Dolmen only. Changes while running.
#max-client-watches: 0

# Leases; more are refused. 0 is no limit. Dolmen only. Changes while running.
#max-leases: 0

# Leases that one client has granted here and that have not ended; more are refused. 0 is no limit. Dolmen
# only. Changes while running.
#max-client-leases: 0

# Longest response, in bytes or as in 64M, 2M at least; 0 is what gRPC can send, 2 GiB. Dolmen only. Changes
# while running.
#max-response-bytes: 0


# ---- Clustering ----

# Machines of the cluster, as in '10.0.0.1,10.0.0.2,10.0.0.3'; a member without data joins the cluster that one
# of them belongs to. Dolmen only.
#join: []

# Number of machines in --join that found a cluster if there is none; the same on all of them. 0 never founds
# one. Dolmen only.
#expect: 0

# Hexadecimal ID of a cluster whose members call this machine, which founds a new one by --join nevertheless.
# Dolmen only.
#ignore-cluster: 0

# Join a running cluster by --join without a peer certificate, for networks that only members can reach. Dolmen
# only.
#insecure: false

# Time after which the leader replaces a lost voter by a new member, at least 1m; 0 never does. Dolmen only.
#replace-after: 0s

# This member's peer URLs, as other members reach them.
#initial-advertise-peer-urls: http://localhost:2380

# Members at bootstrap, 'name=peer-url,name=peer-url'.
#initial-cluster: default=http://localhost:2380

# 'new' to bootstrap a cluster, 'existing' to join one; ignored once the member has data.
#initial-cluster-state: new

# Distinguishes clusters that are bootstrapped on the same addresses.
#initial-cluster-token: etcd-cluster

# This member's client URLs, as clients reach them. Required with --listen-client-urls.
#advertise-client-urls: http://localhost:2379

# Refuse membership changes that would lose the quorum.
#strict-reconfig-check: true

# Ask for votes before raising the term, so that a returning member does not interrupt the leader.
#pre-vote: true

# History to keep: '5m', hours without a unit, or a number of revisions; 0 keeps all.
#auto-compaction-retention: "0"

# How to read --auto-compaction-retention: periodic or revision.
#auto-compaction-mode: periodic

discovery-config:

  # Name of the cluster to be formed in the discovery service.
  #token: ""

  client:

    # gRPC endpoints of the discovery service.
    #endpoints: []

    # Longest connect to discovery.
    #dial-timeout: 2s

    # Longest request to discovery.
    #request-timeout: 5s

    # Idle time before pinging discovery.
    #keepalive-time: 2s

    # Wait for the answer to that ping.
    #keepalive-timeout: 6s

    secure:

      # Talk to discovery without TLS.
      #insecure-transport: true

      # Do not verify discovery's certificate; for tests.
      #insecure-skip-tls-verify: false

      # Client certificate for discovery.
      #cert: ""

      # Key of that certificate.
      #key: ""

      # CA that signed discovery's certificate.
      #cacert: ""

    auth:

      # User, or user:password, at discovery.
      #username: ""

      # Password at discovery.
      #password: ""

# DNS domain whose SRV records name the members.
#discovery-srv: ""

# Suffix of the SRV service name.
#discovery-srv-name: ""


# ---- Security ----

client-transport-security:

  # Certificate of the client listeners.
  #cert-file: ""

  # Key of that certificate.
  #key-file: ""

  # Certificate this member uses as a client of itself; else --cert-file.
  #client-cert-file: ""

  # Key of that certificate.
  #client-key-file: ""

  # Require a certificate from clients.
  #client-cert-auth: false

  # Host names that a client's certificate may carry.
  #allowed-hostname: []

  # CA that signs clients' certificates.
  #trusted-ca-file: ""

  # Serve clients with a generated certificate.
  #auto-tls: false

  # Common names that a client's certificate may carry.
  #allowed-cn: []

  # Do not compare the certificate of a client of the metrics URLs with its address.
  #skip-client-san-verification: false

# Years that a generated certificate is valid.
#self-signed-cert-validity: 1

# TLS cipher suites by Go's names; empty leaves the choice to Go.
#cipher-suites: []

# Lowest TLS version: TLS1.2 or TLS1.3.
#tls-min-version: TLS1.2

# Highest TLS version: TLS1.2, TLS1.3, or empty for Go's.
#tls-max-version: ""

# Origins allowed to call over HTTP from a browser; empty or * allows all.
#cors: '*'

# Host names allowed in HTTP requests without TLS; empty or * allows all.
#host-whitelist: '*'

# Be stricter than etcd about empty passwords, debug paths, expired certificates and watches. Dolmen only.
#strict-security: false

peer-transport-security:

  # Certificate of the peer listeners.
  #cert-file: ""

  # Key of that certificate.
  #key-file: ""

  # Certificate for calling other members; else --peer-cert-file.
  #client-cert-file: ""

  # Key of that certificate.
  #client-key-file: ""

  # Require a certificate from other members.
  #client-cert-auth: false

  # CA that signs members' certificates.
  #trusted-ca-file: ""

  # Common names that a member's certificate may carry.
  #allowed-cn: []

  # Host names that a member's certificate may carry.
  #allowed-hostname: []

  # Use a generated certificate for connections between members.
  #auto-tls: false

  # Do not compare a member's certificate with its address.
  #skip-client-san-verification: false


# ---- Auth ----

# Kind of token and its options: simple, or jwt,...
#auth-token: simple

# Cost factor of password hashes.
#bcrypt-cost: 10

# Seconds that a simple token lives without being used.
#auth-token-ttl: 300

# How often expired tokens are removed and changed key files are reloaded.
#auth-token-cleanup-interval: 1s


# ---- Profiling and Monitoring ----

# Serve Go profiles under /debug/pprof/ on client URLs, as --log-level=debug does without --strict-security.
#enable-pprof: false

# Serve pages for browsers under /console/ on client URLs: 'off', 'read', or 'write' to allow editing too.
# Dolmen only.
#console: "off"

# 'basic', or 'extensive' to add a latency histogram for each gRPC method.
#metrics: basic

# Where else to serve /metrics and health, without client traffic.
#listen-metrics-urls: ""


# ---- Logging ----

# Only zap.
#logger: zap

# Comma list of stderr, stdout, systemd/journal or file paths; default is stderr.
#log-outputs: [default]

# Lowest level written: debug, info, warn, error, panic, fatal. Changes while running.
#log-level: info

# json, console, or auto: console on a terminal and json elsewhere (always json when called etcd).
#log-format: auto

# Rotate the one log file of --log-outputs.
#enable-log-rotation: false

# When to rotate: maxsize in MB, maxage in days, maxbackups, localtime, compress.
#log-rotation-config-json: '{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}'

# Log requests slower than this. Changes while running.
#warning-unary-request-duration: 300ms


# ---- Audit log ----

# Which requests get a line: 'none', 'auth' (logins, users, roles), 'write' (all changes too) or 'all'. Dolmen
# only. Changes while running.
#audit-level: none

# Levels for keys with a prefix, 'prefix=level,prefix=level'; the longest prefix wins. Dolmen only. Changes
# while running.
#audit-rules: []

# File for these lines, or stdout. Dolmen only.
#audit-log: stdout

# If lines cannot be written: 'drop' and count them, or 'block' the requests that need one. Dolmen only.
#audit-policy: drop

# MB after which a new file is begun. Dolmen only.
#audit-max-size: 100

# Days that old files are kept; 0 keeps them. Dolmen only.
#audit-max-age: 0

# Old files to keep; 0 keeps all. Dolmen only.
#audit-max-backups: 10


# ---- Backup ----

# Where to archive all changes: a directory that the members share, 'file:///mnt/backups', or
# 's3://bucket/prefix'. Dolmen only. Changes while running.
#backup-to: ""

# Time between two full snapshots, while there are changes. Dolmen only. Changes while running.
#backup-full-every: 6h0m0s

# For how long every state stays restorable, as in 30d; what is older is removed. 0 keeps all. Dolmen only.
# Changes while running.
#backup-keep: 720h0m0s

# Time between two drills, which restore the archive and compare it with what members had. 0 for none. Dolmen
# only. Changes while running.
#backup-verify-every: 168h0m0s

# Most that a member keeps on its disk while the archive cannot be written, in bytes or as in 1G. Dolmen only.
# Changes while running.
#backup-backlog: 1G

# Public keys of age (age1...) to encrypt the archive for, separated by commas. Dolmen only. Changes while
# running.
#backup-recipients: ""

# URL of an S3 server other than that of AWS. Dolmen only. Changes while running.
#backup-s3-endpoint: ""

# Region of the bucket. Dolmen only. Changes while running.
#backup-s3-region: ""

# Put the bucket into the path of URLs, not into the host name. Dolmen only. Changes while running.
#backup-s3-path-style: false

# 'files': from AWS_ variables and files; 'instance': from the role of the machine or pod (IRSA, Pod Identity).
# Dolmen only. Changes while running.
#backup-s3-credentials: files

# Encryption by the server: AES256, or aws:kms with ':' and a key. Dolmen only. Changes while running.
#backup-s3-encryption: ""

# CA that signed the server's certificate. Dolmen only. Changes while running.
#backup-s3-ca-file: ""


# ---- Pods of the Helm chart ----

# UID of this member's pod. A removed member joins again without its data, but only in another pod. Dolmen
# only.
#pod-uid: ""

# Name of the release. A member that serves records in the ConfigMap NAME-founded that its cluster exists.
# Dolmen only.
#pod-release: ""

# Point ID of a state that all pods restore, once. Dolmen only.
#pod-restore-point: ""

# Archive that has --pod-restore-point. Dolmen only.
#pod-restore-from: ""

# File with the age key of that archive. Dolmen only.
#pod-restore-identity: ""

# Point ID from which a cluster has run; it is not restored again. Dolmen only.
#pod-restored: ""


# ---- Distributed tracing ----

# Export OpenTelemetry spans.
#enable-distributed-tracing: false

# host:port of the collector.
#distributed-tracing-address: localhost:4317

# Service name in spans, the same on all members.
#distributed-tracing-service-name: etcd

# Instance id in spans, different on each member.
#distributed-tracing-instance-id: ""

# Spans to export out of a million.
#distributed-tracing-sampling-rate: 0


# ---- Features ----

# Period of comparing data between members; 0 turns it off.
#corrupt-check-time: 0s

# Period of comparing compacted data between members.
#compact-hash-check-time: 1m0s

# Revisions deleted between two pauses of a compaction; 0 is the default of 1000.
#compaction-batch-limit: 0

# Length of those pauses; 0 is the default of 10ms, and a number without a unit is nanoseconds: 1 is no pause.
#compaction-sleep-interval: 0s

# Idle time after which a watch gets a progress notification; 0 is the default of 10m.
#watch-progress-notify-interval: 0s

# Log entries that take longer than this to apply. Changes while running.
#warning-apply-duration: 100ms

# Most learners in the cluster.
#max-learners: 1

# Period of checking a running downgrade.
#downgrade-check-time: 5s

# Entries kept in the log behind a snapshot for slow members.
#snapshot-catchup-entries: 5000


# ---- Unsafe ----

# Start as a cluster of one, dropping the other members.
#force-new-cluster: false

# With --force-new-cluster: start although the backup has changes that this member lacks. Dolmen only.
#accept-data-loss: false

# Do not wait for the disk. A crash loses acknowledged writes.
#unsafe-no-fsync: false
