# A configuration file with the keys that have an effect, and their defaults: dolmen --config-file dolmen.yaml
#
# To change a setting, remove the # before its name, and before the names of the sections around it. Each key may appear only once.
# With such a file, the member ignores all other flags and the environment. A setting that is marked "Changes while running." follows the
# file; the others need a restart. "dolmen check-config" checks this file.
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

# Number of raft log files to keep; 0 keeps all. Followers that were offline catch up from these files. The
# member also keeps every file that it needs to restart. Surplus files may remain for up to an hour, or longer
# if the member restarts in the meantime.
#max-wals: 5

# Check the raft log and the files of the pebble engine in the background. Replace a damaged part of the log,
# and replace a damaged engine by the files of another voting member. Dolmen only.
#self-repair: true

# Write and sync the raft log on a dedicated thread, which saves CPU time. Applies only on ext4 and XFS. Dolmen
# only.
#wal-thread: true

# Lock the memory of this process in RAM.
#memory-mlock: false

# Serve the JSON gateway under /v3.
#enable-grpc-gateway: true

#socket-options:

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

# Limits on the size, number of keys and write rate under key prefixes, as in
# '/a/*/=1GiB:100000keys:500/s,/a/b/=unlimited'. A * matches one path segment, and each matching prefix is
# limited separately. If several rules match a key, the most specific rule applies. Dolmen only. Changes while
# running.
#prefix-limits: ""

# Memory for the storage engine, cached values and responses that are being sent, in bytes or with a unit
# (512M, 2GiB). 0 means half of the cgroup's memory limit. If there is no such limit, 0 means a quarter of the
# machine's memory. Dolmen only.
#memory-budget: 0

# Maximum number of comparisons in a transaction, and of operations in each branch. Changes while running.
#max-txn-ops: 128

# Maximum size of a request, in bytes or with a unit (1.5M). Changes while running.
#max-request-bytes: 1572864

# Maximum number of requests waiting to enter the raft log; more are refused with 'too many requests'. Dolmen
# only.
#max-queued-requests: 16384

# Maximum size of the events queued on one watch stream, in bytes or with a unit (4M). If a slow client's queue
# is full, further events are not queued. The member reads them from the history when the client is ready for
# them. Dolmen only.
#watch-queue-size: 4M

# Size of the chunks in which 'snapshot save' downloads a snapshot, in bytes or with a unit (32K). Dolmen only.
#snapshot-chunk-size: 32K

# Maximum number of open streams per connection.
#max-concurrent-streams: 4294967295

# Minimum interval between a client's pings.
#grpc-keepalive-min-time: 5s

# Idle time after which the server pings a connection; 0 turns it off.
#grpc-keepalive-interval: 2h0m0s

# Time to wait for the response to a ping before closing the connection.
#grpc-keepalive-timeout: 20s

# How often the leader revokes expired leases. A lease may outlive its TTL by this interval, and by more under
# overload or after a change of leader. Dolmen only.
#lease-check-interval: 500ms

# Maximum time for a clean shutdown, after which the process exits anyway. No acknowledged write is lost.
# Dolmen only.
#shutdown-timeout: 30s


# ---- Clients ----

# Maximum number of requests per second from one client (a user, or an address if authentication is off); more
# are refused. 0 means no limit. Users can have their own limits, as in '2000,shop=50,k8s=unlimited'. Dolmen
# only. Changes while running.
#max-client-requests: 0

# Maximum number of client connections to this member; more are refused. 0 means no limit. Dolmen only. Changes
# while running.
#max-connections: 0

# Maximum number of connections from one address; more are refused. 0 means no limit. Dolmen only. Changes
# while running.
#max-client-connections: 0

# Maximum number of watches on this member; more are refused. 0 means no limit. Dolmen only. Changes while
# running.
#max-watches: 0

# Maximum number of watches per client; more are refused. 0 means no limit. Users can have their own limits, as
# in '2000,shop=50,k8s=unlimited'. Dolmen only. Changes while running.
#max-client-watches: 0

# Maximum number of leases in the cluster; more are refused. 0 means no limit. Dolmen only. Changes while
# running.
#max-leases: 0

# Maximum number of live leases that one client has created through this member; more are refused. 0 means no
# limit. Users can have their own limits, as in '2000,shop=50,k8s=unlimited'. Dolmen only. Changes while
# running.
#max-client-leases: 0

# Maximum size of a response, in bytes or with a unit (64M), at least 2M; 0 means gRPC's limit of 2 GiB. Dolmen
# only. Changes while running.
#max-response-bytes: 0


# ---- Clustering ----

# Addresses of the cluster's machines, as in '10.0.0.1,10.0.0.2,10.0.0.3'. A member without data contacts these
# machines and joins their cluster. To bootstrap a new cluster, also set --expect. Dolmen only.
#join: []

# Number of machines that form a new cluster, if the machines in --join have no cluster yet. Set the same value
# on all of these machines. With 0, the member only joins an existing cluster. Dolmen only.
#expect: 0

# Join as a read replica, which serves all client requests but never votes; needs --join. The flag is ignored
# once the member has data. Dolmen only.
#read-replica: false

# Hexadecimal ID of an old cluster to ignore. While members of an old cluster still contact this machine,
# --join does not bootstrap a new cluster. Set this flag to bootstrap one anyway. Dolmen only.
#ignore-cluster: 0

# Bootstrap a new, empty cluster although --backup-to has the backup of a cluster, or does not answer. Without
# this flag, a member without data waits in these cases. Use it for tests, and for the first start of a second
# cluster with the same target. Dolmen only.
#ignore-existing-backup: false

# New peer addresses of all members after their addresses have changed, as in
# 'a=10.1.0.1,b=10.1.0.2,c=10.1.0.3'. Set the same value on all members. Dolmen only.
#new-peer-urls: ""

# With --join: allow a new member to serve other machines without TLS, and to join a running cluster without a
# peer certificate. Use this flag only on a network that only trusted machines can reach. Dolmen only.
#insecure: false

# How long a voting member must be unreachable before the leader replaces it with a new member. The minimum is
# 1m; 0 turns automatic replacement off. Dolmen only.
#replace-after: 0s

# This member's peer URLs, as other members reach them.
#initial-advertise-peer-urls: http://localhost:2380

# Members at bootstrap, 'name=peer-url,name=peer-url'.
#initial-cluster: default=http://localhost:2380

# 'new' to bootstrap a cluster, 'existing' to join one; ignored once the member has data.
#initial-cluster-state: new

# Distinguishes clusters that are bootstrapped on the same addresses.
#initial-cluster-token: etcd-cluster

# This member's client URLs, as clients reach them. If you use neither --join nor a configuration file, setting
# --listen-client-urls requires this flag too.
#advertise-client-urls: http://localhost:2379

# Refuse membership changes that would lose the quorum.
#strict-reconfig-check: true

# Ask for votes before raising the term, so that a returning member does not interrupt the leader.
#pre-vote: true

# How much history to keep; 0 sets no limit. With --auto-compaction-mode=revision, give a number of revisions.
# Otherwise give a duration such as '5m'; a plain number then means hours.
#auto-compaction-retention: "0"

# Mode of automatic compaction: 'periodic', 'revision' or 'size'. The mode 'size' (Dolmen only) keeps as much
# history as fits the quota and --prefix-limits. This flag also determines the unit of
# --auto-compaction-retention.
#auto-compaction-mode: periodic

#discovery-config:

  # Name of the cluster to be formed in the discovery service.
  #token: ""

  #client:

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

    #secure:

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

    #auth:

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

# Path of the cluster key, a file that holds the cluster's CAs. `dolmen certs create` writes this file. The
# member issues its own certificates from these CAs. On the client and peer ports, it requires certificates
# that these CAs have signed. Dolmen only.
#cluster-key: ""

# Additional host names and IP addresses, such as a load balancer's, to include in the certificates that the
# member issues from --cluster-key. Dolmen only.
#cluster-key-hosts: []

# Confirm that these settings were removed on purpose, as in 'client-crl-file'. A member that has had a
# revocation list or allowed names does not start without them otherwise. The confirmation is needed only once.
# Dolmen only. Changes while running.
#removed-settings: []

#client-transport-security:

  # Certificate of the client listeners.
  #cert-file: ""

  # Private key for --cert-file.
  #key-file: ""

  # Client certificate for this member's connections to itself; defaults to --cert-file.
  #client-cert-file: ""

  # Private key for --client-cert-file.
  #client-key-file: ""

  # Require a certificate from clients. A member that has required certificates stops doing so only if you set
  # this flag to false.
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

# Origins of other sites whose pages may send requests from a browser to client URLs (CORS); * allows all.
# Requests from any other site are refused. The flag does not apply to the web console: other origins can never
# read the console's pages.
#cors: ""

# Host names allowed in HTTP requests to client URLs without TLS; empty or * allows all. The web console is
# stricter: it accepts a host name only if the name is listed here or is in the member's client URLs.
#host-whitelist: '*'

# Enforce stricter rules than etcd. The member refuses to set an empty password. It refuses client certificates
# that do not name an existing user. It serves the /debug paths only to administrators. It closes a connection
# when the client's certificate expires. Dolmen only.
#strict-security: false

#peer-transport-security:

  # Certificate of the peer listeners.
  #cert-file: ""

  # Private key for --peer-cert-file.
  #key-file: ""

  # Client certificate for connections to other members; defaults to --peer-cert-file.
  #client-cert-file: ""

  # Private key for --peer-client-cert-file.
  #client-key-file: ""

  # Require a certificate from other members. A member that has required certificates stops doing so only if
  # you set this flag to false.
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

# Serve Go profiles under /debug/pprof/ on client URLs. --log-level=debug also turns profiles on, unless
# --strict-security is set.
#enable-pprof: false

# Serve the web console under /console/ on client URLs. 'read' serves a read-only console, and 'write' also
# allows editing. Dolmen only.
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

# Log format: 'json', 'console' or 'auto'. 'auto' uses JSON if the executable is named etcd, or if the log does
# not go to a terminal. Otherwise it uses the console format and hides routine startup messages.
#log-format: auto

# Rotate the log file; --log-outputs must name exactly one file.
#enable-log-rotation: false

# When to rotate: maxsize in MB, maxage in days, maxbackups, localtime, compress.
#log-rotation-config-json: '{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}'

# Log requests slower than this. Changes while running.
#warning-unary-request-duration: 300ms


# ---- Audit log ----

# Which requests to record in the audit log. 'none' records nothing. 'auth' records logins, changes of users
# and roles, snapshots, and any read or watch that covers at least 90% of all keys. 'auth' also records
# requests that attach a standby cluster or control a failover. 'write' adds all other changes. 'all' adds all
# other reads. Dolmen only. The default is write with --audit-log, or else none. Changes while running.
#audit-level: none

# Audit levels by key prefix, 'prefix=level,prefix=level'; the longest prefix wins. Dolmen only. Changes while
# running.
#audit-rules: []

# Path of the audit log, or stdout. Dolmen only.
#audit-log: stdout

# What to do while the audit log cannot be written. With 'drop', the member keeps serving requests, and counts
# the audit lines that it has to discard. With 'block', requests that must be recorded wait, and may time out.
# Dolmen only.
#audit-policy: drop

# Size in MB at which the audit log is rotated. Dolmen only.
#audit-max-size: 100

# Days to keep rotated files; 0 means no limit. Dolmen only.
#audit-max-age: 0

# Maximum number of rotated files to keep, unless --audit-keep needs more; 0 means no limit. Dolmen only.
#audit-max-backups: 10

# Period for which no rotated file is deleted, as in 90d. The disk must have room for the lines of this period.
# Dolmen only.
#audit-keep: 0s


# ---- Backup ----

# Location of the backup archive, which receives all changes. Setting this flag turns on the continuous backup.
# Give an S3 bucket, as in 's3://bucket/prefix', or a directory that the members share, as in
# 'file:///mnt/backups/dolmen/prod'. Dolmen only. Changes while running.
#backup-to: ""

# Confirm that a member which has had --backup-to no longer needs a backup. Without this flag, `dolmen status`
# fails for such a member. Dolmen only. Changes while running.
#no-backup: false

# Interval between full snapshots in the archive. A snapshot is taken earlier if there are many changes, and is
# skipped if there are none. Dolmen only. Changes while running.
#backup-full-every: 6h0m0s

# Retention period for point-in-time recovery, as in 30d; 0 keeps everything. Members delete expired data when
# they take a full snapshot, if their credentials allow deletes. The longest period among the members counts,
# and a shorter one takes effect after a week. Always give a unit. A period below an hour keeps everything, and
# so does a plain number of seconds below a day. Dolmen only. Changes while running.
#backup-keep: 720h0m0s

# Interval between test restores, which restore the archive and compare the result with the members' data.
# After a failure, the next test restore runs within about 24h. 0 turns test restores off. Dolmen only. Changes
# while running.
#backup-verify-every: 168h0m0s

# Maximum disk space that a member uses for unarchived changes while the archive cannot be written, in bytes or
# with a unit (1G). Dolmen only. Changes while running.
#backup-backlog: 1G

# Comma-separated public keys (age1...) of the encryption tool 'age'. Members encrypt the archive with these
# keys. To continue an encrypted archive in clear text, give none. Dolmen only. Changes while running.
#backup-recipients: ""

# URL of an S3 server other than AWS. Dolmen only. Changes while running.
#backup-s3-endpoint: ""

# Region of the bucket. Dolmen only. Changes while running.
#backup-s3-region: ""

# Always put the bucket name in the URL path. Otherwise it is in the host name at AWS, and at servers that
# demand this. Dolmen only. Changes while running.
#backup-s3-path-style: false

# Source of the S3 credentials: 'files' uses the AWS_* environment variables and AWS credential files;
# 'instance' uses the role of the machine or pod (IRSA, Pod Identity). Dolmen only. Changes while running.
#backup-s3-credentials: files

# Server-side encryption: AES256, aws:kms, or aws:kms:KEY. Dolmen only. Changes while running.
#backup-s3-encryption: ""

# CA that signed the S3 server's certificate. Dolmen only. Changes while running.
#backup-s3-ca-file: ""


# ---- Standby ----

# Client addresses of a Dolmen or etcd cluster at another site, as in 'a1:2379,a2:2379'. A new cluster that
# starts with this flag becomes a standby: a read-only copy that follows that primary cluster. Dolmen only.
#standby-of: []

# 'name:password' of a user with the role root at the other site; best given as DOLMEN_STANDBY_USER. Dolmen
# only.
#standby-user: ""

# CAs of the other site's certificates. Dolmen only. The default is --trusted-ca-file.
#standby-cacert: ""

# Client certificate for the other site. If neither the standby flags nor their defaults name a TLS file, the
# member connects with --cluster-key. Dolmen only. The default is --client-cert-file, or else --cert-file.
#standby-cert: ""

# Key of --standby-cert. Dolmen only. The default is --client-key-file, or else --key-file.
#standby-key: ""

# Accept that this standby's client or peer port is less protected than the primary's. Without this flag, such
# a member fetches no first copy, unless it runs on a terminal and you confirm. If it has a copy already,
# 'dolmen status' reports a problem. Dolmen only.
#standby-accept-open: false


# ---- Pods of the Helm chart ----

# UID of this member's pod. A member that is removed from the cluster waits until its pod is deleted. It then
# recognizes its new pod by the different UID, and joins again without its old data. Dolmen only.
#pod-uid: ""

# Name of the StatefulSet. Once the member serves clients, it writes the ConfigMap NAME-founded, which records
# that the cluster exists. The member also helps with a scale-down: before it stops, it removes the members of
# the surplus pods from the cluster. Dolmen only.
#pod-release: ""

# Point ID that all pods restore. A point ID identifies the cluster's data at one point in time. 'dolmen backup
# verify' and 'dolmen snapshot verify' print such IDs. Each ID is restored only once. Dolmen only.
#pod-restore-point: ""

# Archive that contains --pod-restore-point. Dolmen only.
#pod-restore-from: ""

# File with the age key of the archive at --pod-restore-from. Dolmen only.
#pod-restore-identity: ""

# Comma-separated point IDs that were already restored. The pod does not restore them again. Dolmen only.
#pod-restored: ""

# The cluster that the Helm release last ran, as DIRECTORY:ID (data directory name and cluster ID). If a pod
# misses a restore, its volume still holds the data of the previous cluster. That data does not match this
# flag, so the pod refuses to start. Dolmen only.
#pod-cluster: ""

# File with the initial password of the user root; an existing root user keeps its password. The member turns
# authentication on before it serves clients. Dolmen only.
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

# Pause between compaction batches. For this flag, a number without a unit always means nanoseconds. 0 means
# 10ms, so set 1 for the shortest pause.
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
