# A configuration file with the keys that have an effect, and their defaults: dolmen --config-file dolmen.yaml
#
# To change a setting, take away the # before its name. With such a file all other flags, and the environment, are ignored, and the log names them.
# What is marked "Changes while running." follows the file and SIGHUP; the rest needs a restart. An unknown key with a value is named in the log.
#
# `make docs` writes this file.


# ---- Member ----

# Name of this member, unique in the cluster.
#name: default

# Directory for this member's data, and for its raft log unless --wal-dir is set. The default is ${name}.etcd.
#data-dir: ""

# Separate directory for the raft log, best on its own disk.
#wal-dir: ""

# Where applied data is kept: 'pebble' or 'rocksdb' on disk, 'memory' in memory with checkpoint files.
# 'rocksdb' needs a build that includes it. Dolmen only.
#storage-engine: pebble

# Where to listen for other members.
#listen-peer-urls: http://localhost:2380

# Where to listen for clients: gRPC, and HTTP unless --listen-client-http-urls is set.
#listen-client-urls: http://localhost:2379

# Where to listen for HTTP clients only. If set, --listen-client-urls serves only gRPC.
#listen-client-http-urls: ""

# Number of applied entries after which the store is flushed and the raft log is truncated.
#snapshot-count: 10000

# Milliseconds between the leader's heartbeats.
#heartbeat-interval: 100

# Milliseconds without a leader after which a member campaigns; at least 5 heartbeats.
#election-timeout: 1000

# Number of raft log files to keep, or more if a restart needs them; 0 keeps all. A member that was away
# catches up from them. Surplus files stay for up to an hour, or longer after a restart.
#max-wals: 5

# Write and sync the raft log on a thread of its own, which saves CPU time. Only on ext4 and XFS. Dolmen only.
#wal-thread: true

# Lock the memory of this process in RAM.
#memory-mlock: false

# Serve the JSON gateway under /v3.
#enable-grpc-gateway: true

socket-options:

  # Read timeout of connections between members; raised to 5s if shorter.
  #raft-read-timeout: 5s

  # Write timeout of connections between members; raised to 5s if shorter.
  #raft-write-timeout: 5s

  # Set SO_REUSEPORT on listeners.
  #reuse-port: false

  # Set SO_REUSEADDR on listeners.
  #reuse-address: false

# Feature gates to turn on or off, as in 'A=true,B=false'; --help lists them.
#feature-gates: ""

# Maximum size of the stored data, such as 8G; writes beyond it are refused. 0 means 2 GiB, and a negative
# value means no limit. Changes while running.
#quota-backend-bytes: 0

# Limits of key prefixes, as in '/a/*/=1GiB:100000keys:500/s,/a/b/=unlimited'; a * gives each name its own
# limit, and the most specific rule applies. Dolmen only. Changes while running.
#prefix-limits: ""

# Memory for the engine, resident values and responses in flight, in bytes or with a unit (512M, 2GiB); 0 uses
# a share of the machine's memory. Dolmen only.
#memory-budget: 0

# Maximum number of comparisons in a transaction, and of operations in each branch. Changes while running.
#max-txn-ops: 128

# Maximum size of a request, in bytes or with a unit (1.5M). Changes while running.
#max-request-bytes: 1572864

# Maximum number of requests waiting to enter the raft log; more are refused with 'too many requests'. Dolmen
# only.
#max-queued-requests: 16384

# Maximum size of the events queued on one watch stream, in bytes or with a unit (4M). A slow client gets later
# events from the store when it is ready. Dolmen only.
#watch-queue-size: 4M

# Size of each message of a snapshot that a client saves, in bytes or with a unit (32K). Dolmen only.
#snapshot-chunk-size: 32K

# gRPC server for clients: 'grpc-go', or 'dolmen', which is faster. Dolmen only.
#grpc-transport: dolmen

# Maximum number of open streams per connection.
#max-concurrent-streams: 4294967295

# Minimum interval between a client's pings.
#grpc-keepalive-min-time: 5s

# Idle time after which the server pings a connection; 0 turns it off.
#grpc-keepalive-interval: 2h0m0s

# Time to wait for the response to a ping before closing the connection.
#grpc-keepalive-timeout: 20s

# How often the leader revokes expired leases; a lease may live this much longer than its TTL, and longer still
# under overload or after a change of leader. Dolmen only.
#lease-check-interval: 500ms

# Maximum time for a clean shutdown, after which the process exits anyway. No acknowledged write is lost.
# Dolmen only.
#shutdown-timeout: 30s


# ---- Clients ----

# Maximum number of requests per second from one client; more are refused. 0 means no limit. Dolmen only.
# Changes while running.
#max-client-requests: 0

# Maximum number of client connections; more are refused. 0 means no limit. Dolmen only. Changes while running.
#max-connections: 0

# Maximum number of connections from one address; more are refused. 0 means no limit. Dolmen only. Changes
# while running.
#max-client-connections: 0

# Maximum number of watches; more are refused. 0 means no limit. Dolmen only. Changes while running.
#max-watches: 0

# Maximum number of watches per client; more are refused. 0 means no limit. Dolmen only. Changes while running.
#max-client-watches: 0

# Maximum number of leases; more are refused. 0 means no limit. Dolmen only. Changes while running.
#max-leases: 0

# Maximum number of live leases that one client has created through this member; more are refused. 0 means no
# limit. Dolmen only. Changes while running.
#max-client-leases: 0

# Maximum size of a response, in bytes or with a unit (64M), at least 2M; 0 means gRPC's limit of 2 GiB. Dolmen
# only. Changes while running.
#max-response-bytes: 0


# ---- Clustering ----

# Machines of the cluster, as in '10.0.0.1,10.0.0.2,10.0.0.3'; a member without data joins the cluster that one
# of them belongs to. Dolmen only.
#join: []

# Number of machines in --join that bootstrap a cluster if none exists; must be the same on all of them. 0
# never bootstraps one. Dolmen only.
#expect: 0

# Join as a read replica, which serves all client requests but never votes; needs --join. It matters only while
# the data directory is empty. Dolmen only.
#read-replica: false

# Hexadecimal ID of a cluster to ignore: --join may bootstrap a new cluster although members of that one
# contact this machine. Dolmen only.
#ignore-cluster: 0

# Addresses of all members after they have moved, as in 'a=10.1.0.1,b=10.1.0.2,c=10.1.0.3'; must be the same on
# all of them. Dolmen only.
#new-peer-urls: ""

# Let --join join a running cluster without a peer certificate, for networks that only members can reach.
# Dolmen only.
#insecure: false

# Time after which the leader replaces a lost voter with a new member, at least 1m; 0 turns it off. Dolmen
# only.
#replace-after: 0s

# This member's peer URLs, as other members reach them.
#initial-advertise-peer-urls: http://localhost:2380

# Members at bootstrap, 'name=peer-url,name=peer-url'.
#initial-cluster: default=http://localhost:2380

# 'new' to bootstrap a cluster, 'existing' to join one; ignored once the member has data.
#initial-cluster-state: new

# Distinguishes clusters that are bootstrapped on the same addresses.
#initial-cluster-token: etcd-cluster

# This member's client URLs, as clients reach them. Required with --listen-client-urls, except with --join or
# in a configuration file.
#advertise-client-urls: http://localhost:2379

# Refuse membership changes that would lose the quorum.
#strict-reconfig-check: true

# Ask for votes before raising the term, so that a returning member does not interrupt the leader.
#pre-vote: true

# History to keep: a duration such as '5m' (a plain number means hours), or a number of revisions; 0 sets no
# limit.
#auto-compaction-retention: "0"

# The mode size (Dolmen only) keeps as much history as fits the quota. With periodic or size,
# --auto-compaction-retention is a duration; with revision, a number of revisions.
#auto-compaction-mode: periodic

discovery-config:

  # Name of the cluster to be formed in the discovery service.
  #token: ""

  client:

    # gRPC endpoints of the discovery service.
    #endpoints: []

    # Timeout for connecting to the discovery service.
    #dial-timeout: 2s

    # Timeout for a request to the discovery service.
    #request-timeout: 5s

    # Idle time before pinging the discovery service.
    #keepalive-time: 2s

    # Time to wait for the discovery service to respond to a ping.
    #keepalive-timeout: 6s

    secure:

      # Connect without TLS to discovery endpoints that have no scheme, unless another discovery flag
      # configures TLS.
      #insecure-transport: true

      # Do not verify the discovery service's certificate; for tests.
      #insecure-skip-tls-verify: false

      # Client certificate for the discovery service.
      #cert: ""

      # Private key for --discovery-cert.
      #key: ""

      # CA that signed the discovery service's certificate.
      #cacert: ""

    auth:

      # User, or user:password, for the discovery service.
      #username: ""

      # Password for the discovery service.
      #password: ""

  # What to do when discovery fails; only 'exit' is still supported.
  #fallback: exit

# DNS domain whose SRV records name the members.
#discovery-srv: ""

# Suffix of the SRV service name.
#discovery-srv-name: ""


# ---- Security ----

# File of `dolmen certs create`. The member issues its certificates from it, and both ports require
# certificates of it. Dolmen only.
#cluster-key: ""

# Further names and addresses for the certificates of --cluster-key, such as a load balancer's. Dolmen only.
#cluster-key-hosts: []

client-transport-security:

  # Certificate of the client listeners.
  #cert-file: ""

  # Private key for --cert-file.
  #key-file: ""

  # Client certificate for this member's connections to itself; defaults to --cert-file.
  #client-cert-file: ""

  # Private key for --client-cert-file.
  #client-key-file: ""

  # Require a certificate from clients.
  #client-cert-auth: false

  # Revocation list (CRL) for client certificates.
  #crl-file: ""

  # Allowed host names in client certificates.
  #allowed-hostname: []

  # CA that signs clients' certificates.
  #trusted-ca-file: ""

  # Serve clients with a generated certificate.
  #auto-tls: false

  # Allowed common names in client certificates.
  #allowed-cn: []

  # On the metrics URLs, do not check that a client's certificate matches its address.
  #skip-client-san-verification: false

# Validity of a generated certificate, in years.
#self-signed-cert-validity: 1

# TLS cipher suites, named as in Go; empty uses Go's defaults.
#cipher-suites: []

# Minimum TLS version: TLS1.2 or TLS1.3.
#tls-min-version: TLS1.2

# Maximum TLS version: TLS1.2, TLS1.3, or empty for Go's default.
#tls-max-version: ""

# Origins allowed to send HTTP requests from a browser to client URLs (CORS); empty or * allows all, except for
# the console.
#cors: '*'

# Host names allowed in HTTP requests to client URLs without TLS; empty or * allows all, except for the
# console.
#host-whitelist: '*'

# Refuse empty passwords and certificates that name no user, serve debug paths only to administrators, and end
# connections and watches that have lost their certificate, CA or permission. Dolmen only.
#strict-security: false

peer-transport-security:

  # Certificate of the peer listeners.
  #cert-file: ""

  # Private key for --peer-cert-file.
  #key-file: ""

  # Client certificate for connections to other members; defaults to --peer-cert-file.
  #client-cert-file: ""

  # Private key for --peer-client-cert-file.
  #client-key-file: ""

  # Require a certificate from other members.
  #client-cert-auth: false

  # CA that signs members' certificates.
  #trusted-ca-file: ""

  # Allowed common names in member certificates.
  #allowed-cn: []

  # Allowed host names in member certificates.
  #allowed-hostname: []

  # Use a generated certificate for connections between members.
  #auto-tls: false

  # Revocation list (CRL) for member certificates.
  #crl-file: ""

  # Do not check that a member's certificate matches its address.
  #skip-client-san-verification: false


# ---- Auth ----

# Token type and its options: 'simple', or 'jwt,option=value,...'.
#auth-token: simple

# Cost factor of password hashes.
#bcrypt-cost: 10

# Seconds after which an unused simple token expires.
#auth-token-ttl: 300

# How often expired tokens are removed and changed key files are reloaded. Dolmen only.
#auth-token-cleanup-interval: 1s


# ---- Profiling and Monitoring ----

# Serve Go profiles under /debug/pprof/ on client URLs, as --log-level=debug does without --strict-security.
#enable-pprof: false

# Serve the web console under /console/ on client URLs: 'off', 'read', or 'write' to allow editing too. Dolmen
# only.
#console: "off"

# 'basic', or 'extensive' to add a latency histogram for each gRPC method.
#metrics: basic

# Additional URLs that serve /metrics and health checks, but no client traffic.
#listen-metrics-urls: ""


# ---- Logging ----

# Logger to use; only zap is supported.
#logger: zap

# Comma-separated list of stderr, stdout, systemd/journal or file paths; 'default' means stderr.
#log-outputs: [default]

# Minimum level to log: debug, info, warn, error, panic, fatal. Changes while running.
#log-level: info

# json, console, or auto: console without the routine lines of a start on a terminal, and json elsewhere
# (always json if the program is named etcd).
#log-format: auto

# Rotate the log file; --log-outputs must name exactly one file.
#enable-log-rotation: false

# When to rotate: maxsize in MB, maxage in days, maxbackups, localtime, compress.
#log-rotation-config-json: '{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}'

# Log requests slower than this. Changes while running.
#warning-unary-request-duration: 300ms


# ---- Audit log ----

# Which requests to log: 'none', 'auth' (logins, users, roles, snapshots), 'write' (all changes too) or 'all'
# (reads too). Dolmen only. Changes while running.
#audit-level: none

# Audit levels by key prefix, 'prefix=level,prefix=level'; the longest prefix wins. Dolmen only. Changes while
# running.
#audit-rules: []

# Path of the audit log, or stdout. Dolmen only.
#audit-log: stdout

# If lines cannot be written: 'drop' and count them, or 'block' the requests that need one. Dolmen only.
#audit-policy: drop

# Size in MB at which the audit log is rotated. Dolmen only.
#audit-max-size: 100

# Days to keep rotated files; 0 means no limit. Dolmen only.
#audit-max-age: 0

# Maximum number of rotated files to keep; 0 means no limit. Dolmen only.
#audit-max-backups: 10

# How long lines should stay, as in 90d. The limits on size still hold, and 'dolmen status' warns if they are
# too low for that. 0 turns it off. Dolmen only.
#audit-keep: 0s


# ---- Backup ----

# Where to archive all changes: a directory that the members share, 'file:///mnt/backups/dolmen/prod', or
# 's3://bucket/prefix'. Dolmen only. Changes while running.
#backup-to: ""

# Time between two full snapshots, while there are changes; many changes shorten it. Dolmen only. Changes while
# running.
#backup-full-every: 6h0m0s

# How long every archived state stays restorable, as in 30d; older data is removed with later full snapshots,
# if the credentials allow deletes. 0 keeps all, and so does a small number without a unit. Dolmen only.
# Changes while running.
#backup-keep: 720h0m0s

# Time between two test restores, which compare the archive with the members' data; at most about 24h after a
# failed one. 0 turns them off. Dolmen only. Changes while running.
#backup-verify-every: 168h0m0s

# Maximum size of the backlog on a member's disk while the archive cannot be written, in bytes or with a unit
# (1G). Dolmen only. Changes while running.
#backup-backlog: 1G

# Comma-separated age public keys (age1...) to encrypt the archive for. Dolmen only. Changes while running.
#backup-recipients: ""

# URL of an S3 server other than AWS. Dolmen only. Changes while running.
#backup-s3-endpoint: ""

# Region of the bucket. Dolmen only. Changes while running.
#backup-s3-region: ""

# Put the bucket name in the URL path instead of the host name. Dolmen only. Changes while running.
#backup-s3-path-style: false

# Source of the S3 credentials: 'files' for AWS_ variables and files, 'instance' for the role of the machine or
# pod (IRSA, Pod Identity). Dolmen only. Changes while running.
#backup-s3-credentials: files

# Server-side encryption: AES256, aws:kms, or aws:kms:KEY. Dolmen only. Changes while running.
#backup-s3-encryption: ""

# CA that signed the server's certificate. Dolmen only. Changes while running.
#backup-s3-ca-file: ""


# ---- Standby ----

# Client addresses of a cluster of Dolmen or etcd, as in 'a1:2379,a2:2379'; a new cluster becomes its read-only
# standby. Dolmen only.
#standby-of: []

# 'name:password' of a user with the role root at the other site; best given as DOLMEN_STANDBY_USER. Dolmen
# only.
#standby-user: ""

# CAs of the other site's certificates. Dolmen only. The default is --trusted-ca-file.
#standby-cacert: ""

# Client certificate for the other site. If you give no certificate files, --cluster-key is used. Dolmen only.
# The default is --client-cert-file, or else --cert-file.
#standby-cert: ""

# Key of --standby-cert. Dolmen only. The default is --client-key-file, or else --key-file.
#standby-key: ""

# Accept that this standby's client or peer port is more open than its source's: no question, warning or
# problem. Dolmen only.
#standby-accept-open: false


# ---- Pods of the Helm chart ----

# UID of this member's pod. A removed member joins again without its data, but not in a pod in which it has
# served. Dolmen only.
#pod-uid: ""

# Name of the StatefulSet. Once a member serves clients, it records in the ConfigMap NAME-founded that its
# cluster exists. Before it stops, it removes the members of pods that a scale-down deletes. Dolmen only.
#pod-release: ""

# Point ID of a state that all pods restore, once. Dolmen only.
#pod-restore-point: ""

# Archive that contains --pod-restore-point. Dolmen only.
#pod-restore-from: ""

# File with the age key of that archive. Dolmen only.
#pod-restore-identity: ""

# Point IDs that are not restored again, separated by commas. Dolmen only.
#pod-restored: ""

# Cluster that has served last, as DIRECTORY:ID. A pod refuses older data of another one. Dolmen only.
#pod-cluster: ""

# File with the password that root gets, unless it exists. The member turns authentication on before it serves
# clients. Dolmen only.
#pod-root-password-file: ""


# ---- Distributed tracing ----

# Export OpenTelemetry spans.
#enable-distributed-tracing: false

# host:port of the collector.
#distributed-tracing-address: localhost:4317

# Service name in spans, the same on all members.
#distributed-tracing-service-name: etcd

# Instance ID in spans, different on each member.
#distributed-tracing-instance-id: ""

# Number of spans to sample per million.
#distributed-tracing-sampling-rate: 0


# ---- Features ----

# Interval between checks that compare the members' data; 0 turns them off.
#corrupt-check-time: 0s

# Interval between checks that compare the members' compaction hashes.
#compact-hash-check-time: 1m0s

# Maximum number of revisions that a compaction deletes in one batch; 0 means 1000.
#compaction-batch-limit: 0

# Pause between compaction batches; 0 means 10ms. A number without a unit is nanoseconds, so 1 means no pause.
#compaction-sleep-interval: 0s

# Idle time after which a watch gets a progress notification; 0 means 10m.
#watch-progress-notify-interval: 0s

# Log a warning if applying entries takes longer than this. Changes while running.
#warning-apply-duration: 100ms

# Maximum number of learners in the cluster, read replicas included.
#max-learners: 1

# Interval between status checks during a downgrade.
#downgrade-check-time: 5s

# Number of raft log entries kept after a snapshot, so that slow members can catch up.
#snapshot-catchup-entries: 5000


# ---- Unsafe ----

# Start as a cluster of one, dropping the other members.
#force-new-cluster: false

# With --force-new-cluster: start even if the backup has changes that this member lacks. Dolmen only.
#accept-data-loss: false

# Do not sync writes to disk. A crash loses acknowledged writes.
#unsafe-no-fsync: false
