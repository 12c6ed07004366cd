# Cases for promtool, which TestAlerts completes. A series is named by the numbers of its pods ("other" is another program), its
# metric and its own labels. Its values are in promtool's notation, one for each minute.
#
#   fires       whether the alert fires after 30 minutes
#   long        the times are hours instead of minutes
#   onlyChart   the case needs the rule that the chart adds

- alert: DolmenMemberDown
  name: all pods answer
  fires: false
  series:
    012 up: "1x30"
    01 etcd_network_active_peers{Remote="c"}: "1x30"
    other up: "0x30"

- alert: DolmenMemberDown
  name: a pod restarts
  fires: false
  series:
    01 up: "1x30"
    2 up: "1x27 stale _ 1"
    01 etcd_network_active_peers{Remote="c"}: "1x27 0 0 1"

- alert: DolmenMemberDown
  name: a pod does not answer
  fires: true
  series:
    01 up: "1x30"
    2 up: "0x30"

- alert: DolmenMemberDown
  name: the pod of a member is pending
  fires: true
  series:
    01 up: "1x30"
    2 up: "1x10 stale"
    01 etcd_network_active_peers{Remote="c"}: "1x10 0x19"

- alert: DolmenMemberDown
  name: a new pod is pending, and is no member yet
  fires: true
  onlyChart: true
  series:
    01 up: "1x30"

- alert: DolmenMemberDown
  name: the cluster was made smaller
  fires: false
  series:
    012 up: "1x30"
    34 up: "1x10 stale"
    012 etcd_network_active_peers{Remote="e"}: "1x10 stale"

- alert: DolmenQuorumAtRisk
  name: one of three pods is pending
  fires: false
  series:
    01 up: "1x30"
    2 up: "1x10 stale"
    01 etcd_server_has_leader: "1x30"
    01 etcd_network_known_peers{Remote="a"}: "1x30"
    01 etcd_network_known_peers{Remote="b"}: "1x30"
    01 etcd_network_known_peers{Remote="c"}: "1x30"
    other up: "1x10 stale"

- alert: DolmenQuorumAtRisk
  name: the second member is a learner without a pod
  fires: false
  series:
    0 up: "1x30"
    0 etcd_server_has_leader: "1x30"
    0 etcd_network_known_peers{Remote="a"}: "1x30"
    0 etcd_network_known_peers{Remote="b"}: "1x30"

- alert: DolmenQuorumAtRisk
  name: two of three pods do not answer
  fires: true
  series:
    0 up: "1x30"
    12 up: "0x30"

- alert: DolmenQuorumAtRisk
  name: two of three pods are pending
  fires: true
  series:
    0 up: "1x30"
    12 up: "1x10 stale"
    0 etcd_server_has_leader: "1x10 0x19"
    0 etcd_network_known_peers{Remote="a"}: "1x30"
    0 etcd_network_known_peers{Remote="b"}: "1x30"
    0 etcd_network_known_peers{Remote="c"}: "1x30"

- alert: DolmenQuorumAtRisk
  name: all pods are gone
  fires: true
  series:
    012 up: "1x10 stale"

- alert: DolmenQuorumAtRisk
  name: no pod has ever had an address
  fires: true
  onlyChart: true
  series: {}

- alert: DolmenQuorumAtRisk
  name: all voters do not answer, and four learners keep their leader
  fires: true
  series:
    012 up: "1x10 0x19"
    012 etcd_server_is_learner: "0x10 stale"
    3456 up: "1x30"
    3456 etcd_server_is_learner: "1x30"
    3456 etcd_server_has_leader: "1x30"

- alert: DolmenQuorumAtRisk
  name: all voters are no targets, and four learners keep their leader
  fires: true
  series:
    012 up: "1x10 stale"
    3456 up: "1x30"
    3456 etcd_server_is_learner: "1x30"
    3456 etcd_server_has_leader: "1x30"
    3 etcd_network_known_peers{Remote="a"}: "1x30"
    3 etcd_network_known_peers{Remote="b"}: "1x30"
    3 etcd_network_known_peers{Remote="c"}: "1x30"
    3 etcd_network_known_peers{Remote="d"}: "1x30"
    3 etcd_network_known_peers{Remote="e"}: "1x30"
    3 etcd_network_known_peers{Remote="f"}: "1x30"
    3 etcd_network_known_peers{Remote="g"}: "1x30"

- alert: DolmenQuorumAtRisk
  name: two of three voters are no targets, beside four read replicas
  fires: true
  series:
    03456 up: "1x30"
    0 etcd_server_is_learner: "0x30"
    3456 etcd_server_is_learner: "1x30"
    3456 dolmen_server_is_read_replica: "1x30"
    03456 etcd_server_has_leader: "0x30"
    0 etcd_network_known_peers{Remote="a"}: "1x30"
    0 etcd_network_known_peers{Remote="b"}: "1x30"
    0 etcd_network_known_peers{Remote="c"}: "1x30"
    0 etcd_network_known_peers{Remote="d"}: "1x30"
    0 etcd_network_known_peers{Remote="e"}: "1x30"
    0 etcd_network_known_peers{Remote="f"}: "1x30"
    0 etcd_network_known_peers{Remote="g"}: "1x30"

- alert: DolmenQuorumAtRisk
  name: four learners do not answer, and three voters hold an election
  fires: false
  series:
    012 up: "1x30"
    012 etcd_server_is_learner: "0x30"
    3456 up: "1x10 0x19"
    3456 etcd_server_is_learner: "1x10 stale"

- alert: DolmenQuorumAtRisk
  name: four learners have never answered
  fires: false
  series:
    012 up: "1x30"
    012 etcd_server_is_learner: "0x30"
    012 etcd_server_has_leader: "1x30"
    3456 up: "0x30"
    0 etcd_network_known_peers{Remote="a"}: "1x30"
    0 etcd_network_known_peers{Remote="b"}: "1x30"
    0 etcd_network_known_peers{Remote="c"}: "1x30"
    0 etcd_network_known_peers{Remote="d"}: "1x30"
    0 etcd_network_known_peers{Remote="e"}: "1x30"
    0 etcd_network_known_peers{Remote="f"}: "1x30"
    0 etcd_network_known_peers{Remote="g"}: "1x30"

- alert: DolmenQuorumAtRisk
  name: only a read replica is scraped, and it has a leader
  fires: false
  series:
    3 up: "1x30"
    3 etcd_server_is_learner: "1x30"
    3 dolmen_server_is_read_replica: "1x30"
    3 etcd_server_has_leader: "1x30"
    3 etcd_network_known_peers{Remote="a"}: "1x30"
    3 etcd_network_known_peers{Remote="b"}: "1x30"
    3 etcd_network_known_peers{Remote="c"}: "1x30"
    3 etcd_network_known_peers{Remote="d"}: "1x30"
    3 etcd_network_known_peers{Remote="e"}: "1x30"
    3 etcd_network_known_peers{Remote="f"}: "1x30"
    3 etcd_network_known_peers{Remote="g"}: "1x30"

- alert: DolmenReadReplicaCutOff
  name: a read replica knows no leader
  fires: true
  series:
    3 etcd_server_has_leader: "1x10 0x19"
    3 dolmen_server_is_read_replica: "1x30"

- alert: DolmenReadReplicaCutOff
  name: a voter knows no leader
  fires: false
  series:
    0 etcd_server_has_leader: "0x30"
    0 dolmen_server_is_read_replica: "0x30"

- alert: DolmenNoLeader
  name: at a read replica
  fires: false
  series:
    3 etcd_server_has_leader: "1x10 0x19"
    3 dolmen_server_is_read_replica: "1x30"

- alert: DolmenNoLeader
  name: for ten minutes
  fires: true
  series:
    0 etcd_server_has_leader: "1x20 0x9"

- alert: DolmenNoLeader
  name: for a moment
  fires: false
  series:
    0 etcd_server_has_leader: "1x29 0"

- alert: DolmenLeaderChanges
  name: each minute
  fires: true
  series:
    0 etcd_server_leader_changes_seen_total: "0+1x30"

- alert: DolmenLeaderChanges
  name: a read replica often loses its connection
  fires: false
  series:
    3 etcd_server_leader_changes_seen_total: "0+1x30"
    3 dolmen_server_is_read_replica: "1x30"

- alert: DolmenLeaderChanges
  name: once
  fires: false
  series:
    0 etcd_server_leader_changes_seen_total: "1x20 2x9"

- alert: DolmenAlarm
  name: raised
  fires: true
  series:
    0 etcd_debugging_server_alarms{alarm_type="NOSPACE",server_id="a"}: "1x30"

- alert: DolmenAlarm
  name: a read replica has missed its end
  fires: false
  series:
    3 etcd_debugging_server_alarms{alarm_type="NOSPACE",server_id="a"}: "1x30"
    3 dolmen_server_is_read_replica: "1x30"

- alert: DolmenAlarm
  name: disarmed
  fires: false
  series:
    0 etcd_debugging_server_alarms{alarm_type="NOSPACE",server_id="a"}: "1x20 0x9"

- alert: DolmenQuotaSoonFull
  name: 90% are used
  fires: true
  series:
    0 etcd_mvcc_db_total_size_in_use_in_bytes: "900x30"
    0 etcd_server_quota_backend_bytes: "1000x30"

- alert: DolmenQuotaSoonFull
  name: a member without a vote has a small quota
  fires: false
  series:
    3 etcd_mvcc_db_total_size_in_use_in_bytes: "900x30"
    3 etcd_server_quota_backend_bytes: "100x30"
    3 etcd_server_is_learner: "1x30"

- alert: DolmenQuotaSoonFull
  name: 80% are used
  fires: false
  series:
    0 etcd_mvcc_db_total_size_in_use_in_bytes: "800x30"
    0 etcd_server_quota_backend_bytes: "1000x30"

- alert: DolmenPrefixSoonFull
  name: one prefix uses 80%
  fires: true
  series:
    012 dolmen_prefix_limit_used_ratio{prefix="/a/"}: "0.8x30"
    012 dolmen_prefix_limit_used_ratio{prefix="/b/"}: "0.1x30"

- alert: DolmenPrefixSoonFull
  name: a compaction has freed old revisions
  fires: false
  series:
    012 dolmen_prefix_limit_used_ratio{prefix="/a/"}: "0.9x26 0.3 0.9x2"

- alert: DolmenDiskStalled
  name: now
  fires: true
  series:
    0 dolmen_disk_stalled: "0x29 1"

- alert: DolmenDiskStalled
  name: never
  fires: false
  series:
    0 dolmen_disk_stalled: "0x30"

- alert: DolmenDiskStalled
  name: again and again
  fires: true
  series:
    0 dolmen_disk_stalls_total: "0+1x30"

- alert: DolmenDiskStalled
  name: once
  fires: false
  series:
    0 dolmen_disk_stalls_total: "0x25 1x4"

- alert: DolmenDiskFills
  name: nearly full
  fires: true
  series:
    0 dolmen_disk_full: "1x30"

- alert: DolmenDiskFills
  name: room is left
  fires: false
  series:
    0 dolmen_disk_full: "0x30"

- alert: DolmenSlowFsync
  name: one in ten is slow
  fires: true
  series:
    0 etcd_disk_wal_fsync_duration_seconds_bucket{le="0.016"}: "0+90x30"
    0 etcd_disk_wal_fsync_duration_seconds_bucket{le="2.048"}: "0+100x30"
    0 etcd_disk_wal_fsync_duration_seconds_bucket{le="+Inf"}: "0+100x30"

- alert: DolmenSlowFsync
  name: each takes 100 ms
  fires: true
  series:
    0 etcd_disk_wal_fsync_duration_seconds_bucket{le="0.064"}: "0x30"
    0 etcd_disk_wal_fsync_duration_seconds_bucket{le="0.128"}: "0+100x30"
    0 etcd_disk_wal_fsync_duration_seconds_bucket{le="+Inf"}: "0+100x30"

- alert: DolmenSlowFsync
  name: most are fast
  fires: false
  series:
    0 etcd_disk_wal_fsync_duration_seconds_bucket{le="0.016"}: "0+70x30"
    0 etcd_disk_wal_fsync_duration_seconds_bucket{le="0.128"}: "0+100x30"
    0 etcd_disk_wal_fsync_duration_seconds_bucket{le="2.048"}: "0+100x30"
    0 etcd_disk_wal_fsync_duration_seconds_bucket{le="+Inf"}: "0+100x30"

- alert: DolmenCPUThrottled
  name: in every other period
  fires: true
  series:
    0 dolmen_cpu_throttled_ratio: "0.5x30"

- alert: DolmenCPUThrottled
  name: for two minutes
  fires: false
  series:
    0 dolmen_cpu_throttled_ratio: "0.1x26 1 1 0.1 0.1"

- alert: DolmenSlowApply
  name: one in ten is slow
  fires: true
  series:
    0 etcd_server_apply_duration_seconds_bucket{le="0.128"}: "0+90x30"
    0 etcd_server_apply_duration_seconds_bucket{le="2.048"}: "0+100x30"
    0 etcd_server_apply_duration_seconds_bucket{le="+Inf"}: "0+100x30"

- alert: DolmenSlowApply
  name: all are fast
  fires: false
  series:
    0 etcd_server_apply_duration_seconds_bucket{le="0.128"}: "0+100x30"
    0 etcd_server_apply_duration_seconds_bucket{le="2.048"}: "0+100x30"
    0 etcd_server_apply_duration_seconds_bucket{le="+Inf"}: "0+100x30"

- alert: DolmenRequestsFail
  name: one in ten fails
  fires: true
  series:
    0 grpc_server_handled_total{grpc_service="etcdserverpb.KV",grpc_method="Put",grpc_code="OK"}: "0+100x30"
    0 grpc_server_handled_total{grpc_service="etcdserverpb.KV",grpc_method="Put",grpc_code="Unavailable"}: "0+11x30"
    0 etcd_server_has_leader: "1x30"

- alert: DolmenRequestsFail
  name: one in a hundred fails
  fires: false
  series:
    0 grpc_server_handled_total{grpc_service="etcdserverpb.KV",grpc_method="Put",grpc_code="OK"}: "0+100x30"
    0 grpc_server_handled_total{grpc_service="etcdserverpb.KV",grpc_method="Put",grpc_code="Unavailable"}: "0+1x30"
    0 etcd_server_has_leader: "1x30"

- alert: DolmenRequestsFail
  name: requests of another program fail
  fires: false
  series:
    other grpc_server_handled_total{grpc_service="etcdserverpb.KV",grpc_method="Put",grpc_code="OK"}: "0+100x30"
    other grpc_server_handled_total{grpc_service="etcdserverpb.KV",grpc_method="Put",grpc_code="Unavailable"}: "0+100x30"
    0 etcd_server_has_leader: "1x30"

- alert: DolmenPanics
  name: one
  fires: true
  series:
    0 dolmen_server_handler_panics_total: "0x20 1x9"

- alert: DolmenPanics
  name: none
  fires: false
  series:
    0 dolmen_server_handler_panics_total: "0x30"

- alert: DolmenPeerSlow
  name: one in ten is slow
  fires: true
  series:
    0 etcd_network_peer_round_trip_time_seconds_bucket{To="b",le="0.128"}: "0+90x30"
    0 etcd_network_peer_round_trip_time_seconds_bucket{To="b",le="2.048"}: "0+100x30"
    0 etcd_network_peer_round_trip_time_seconds_bucket{To="b",le="+Inf"}: "0+100x30"

- alert: DolmenPeerSlow
  name: a read replica is far away
  fires: false
  series:
    0 etcd_network_peer_round_trip_time_seconds_bucket{To="d",le="0.2"}: "0x30"
    0 etcd_network_peer_round_trip_time_seconds_bucket{To="d",le="0.4"}: "0+10x30"
    0 etcd_network_peer_round_trip_time_seconds_bucket{To="d",le="+Inf"}: "0+10x30"
    3 etcd_network_peer_round_trip_time_seconds_bucket{To="a",le="0.2"}: "0x30"
    3 etcd_network_peer_round_trip_time_seconds_bucket{To="a",le="0.4"}: "0+10x30"
    3 etcd_network_peer_round_trip_time_seconds_bucket{To="a",le="+Inf"}: "0+10x30"
    3 etcd_server_id{server_id="d"}: "1x30"
    3 dolmen_server_is_read_replica: "1x30"

- alert: DolmenPeerSlow
  name: all are fast
  fires: false
  series:
    0 etcd_network_peer_round_trip_time_seconds_bucket{To="b",le="0.128"}: "0+100x30"
    0 etcd_network_peer_round_trip_time_seconds_bucket{To="b",le="2.048"}: "0+100x30"
    0 etcd_network_peer_round_trip_time_seconds_bucket{To="b",le="+Inf"}: "0+100x30"

- alert: DolmenClocksDiffer
  name: two seconds behind
  fires: true
  series:
    0 dolmen_peer_clock_difference_seconds{To="b"}: "-2+0x30"

- alert: DolmenClocksDiffer
  name: half a second ahead
  fires: false
  series:
    0 dolmen_peer_clock_difference_seconds{To="b"}: "0.5x30"

- alert: DolmenCertificateExpires
  name: in 29 days
  fires: true
  series:
    0 dolmen_tls_certificate_expiry_seconds{file="tls.crt",subject="dolmen"}: "2500000x30"

- alert: DolmenCertificateExpires
  name: cert-manager has been renewing it for five minutes
  fires: false
  series:
    0 dolmen_tls_certificate_expiry_seconds{file="tls.crt",subject="dolmen"}: "2593500x30"

- alert: DolmenCertificateExpires
  name: in 31 days
  fires: false
  series:
    0 dolmen_tls_certificate_expiry_seconds{file="tls.crt",subject="dolmen"}: "2700000x30"

- alert: DolmenClientCertificateExpires
  name: in 29 days
  fires: true
  series:
    0 dolmen_tls_client_certificate_expiry_seconds: "2500000x30"

- alert: DolmenClientCertificateExpires
  name: expired, on an open connection
  fires: true
  series:
    0 dolmen_tls_client_certificate_expiry_seconds: "60x30"

- alert: DolmenClientCertificateExpires
  name: cert-manager has been renewing it for five minutes
  fires: false
  series:
    0 dolmen_tls_client_certificate_expiry_seconds: "0x24 2593500x5"

- alert: DolmenClientCertificateExpires
  name: renewed
  fires: false
  series:
    0 dolmen_tls_client_certificate_expiry_seconds: "2500000x27 0 0 0"

- alert: DolmenClientCertificateExpires
  name: none expires
  fires: false
  series:
    012 dolmen_tls_client_certificate_expiry_seconds: "0x30"

- alert: DolmenCertificateFileBad
  name: for long
  fires: true
  series:
    0 dolmen_tls_file_outdated{file="tls.crt"}: "1x30"

- alert: DolmenCertificateFileBad
  name: while the key is replaced
  fires: false
  series:
    0 dolmen_tls_file_outdated{file="tls.crt"}: "0x28 1 1"

- alert: DolmenAuditLoss
  name: five minutes ago
  fires: true
  series:
    0 dolmen_audit_dropped_total: "0x25 5x4"

- alert: DolmenAuditLoss
  name: half an hour ago
  fires: false
  series:
    0 dolmen_audit_dropped_total: "0 5x29"

- alert: DolmenAuditEnded
  name: a lost line
  fires: true
  series:
    0 dolmen_audit_ended: "0x28 1 1"

- alert: DolmenAuditEnded
  name: the line is back
  fires: false
  series:
    0 dolmen_audit_ended: "1x28 0 0"

- alert: DolmenBackupEnded
  name: a lost line
  fires: true
  series:
    0 dolmen_backup_ended: "0x28 1 1"

- alert: DolmenBackupEnded
  name: the line is back
  fires: false
  series:
    0 dolmen_backup_ended: "1x28 0 0"

- alert: DolmenBackupLags
  name: more and more
  fires: true
  series:
    0 dolmen_backup_lag_seconds: "0+60x30"

- alert: DolmenBackupLags
  name: by five seconds
  fires: false
  series:
    0 dolmen_backup_lag_seconds: "5x30"

- alert: DolmenBackupFails
  name: each minute
  fires: true
  series:
    0 dolmen_backup_failures_total: "0+1x30"

- alert: DolmenBackupFails
  name: once
  fires: false
  series:
    0 dolmen_backup_failures_total: "0x25 1x4"

- alert: DolmenBackupGap
  name: one
  fires: true
  series:
    0 dolmen_backup_gaps_total: "0x20 1x9"

- alert: DolmenBackupGap
  name: none
  fires: false
  series:
    0 dolmen_backup_gaps_total: "0x30"

- alert: DolmenBackupUnsound
  name: the last test restore has failed
  fires: true
  series:
    0 dolmen_backup_drill_failed: "1x30"

- alert: DolmenBackupUnsound
  name: a later test restore has passed
  fires: false
  series:
    0 dolmen_backup_drill_failed: "1x20 0x9"

- alert: DolmenBackupNotVerified
  name: for more than a day
  fires: true
  long: true
  series:
    0 dolmen_backup_drill_skipped: "1x30"

- alert: DolmenBackupNotVerified
  name: for six hours
  fires: false
  long: true
  series:
    0 dolmen_backup_drill_skipped: "0x24 1x5"

- alert: DolmenFewFilesLeft
  name: 90% are open
  fires: true
  series:
    0 os_fd_used: "900x30"
    0 os_fd_limit: "1000x30"

- alert: DolmenFewFilesLeft
  name: 70% are open
  fires: false
  series:
    0 os_fd_used: "700x30"
    0 os_fd_limit: "1000x30"

- alert: DolmenFailedLogins
  name: a client guesses passwords
  fires: true
  series:
    0 dolmen_auth_failed_logins_total: 0x20 0+10x9

- alert: DolmenFailedLogins
  name: a few typing errors
  fires: false
  series:
    0 dolmen_auth_failed_logins_total: 0x24 3x5

- alert: DolmenTwoWritableSites
  name: the old site is back
  fires: true
  series:
    012 dolmen_site_role{role="primary"}: "1x30"
    0 dolmen_site_other_role{role="primary"}: "1x30"

- alert: DolmenTwoWritableSites
  name: a read replica has missed the switch
  fires: false
  series:
    3 dolmen_site_other_role{role="primary"}: "1x30"
    3 dolmen_site_role{role="primary"}: "1x30"
    3 dolmen_server_is_read_replica: "1x30"

- alert: DolmenTwoWritableSites
  name: a standby sees its source
  fires: false
  series:
    012 dolmen_site_role{role="primary"}: "0x30"
    012 dolmen_site_role{role="standby"}: "1x30"
    0 dolmen_site_other_role{role="primary"}: "1x30"

- alert: DolmenSiteFenced
  name: the site stays fenced
  fires: true
  series:
    012 dolmen_site_role{role="fenced"}: "1x30"

- alert: DolmenSiteFenced
  name: the site follows again
  fires: false
  series:
    012 dolmen_site_role{role="fenced"}: "1x20 0x9"

- alert: DolmenLongDrill
  name: a drill was forgotten
  fires: true
  long: true
  series:
    012 dolmen_site_role{role="drill"}: "1x30"

- alert: DolmenLongDrill
  name: a drill of half an hour
  fires: false
  series:
    012 dolmen_site_role{role="drill"}: "1x30"

- alert: DolmenSourceSilent
  name: no member hears the source
  fires: true
  series:
    012 dolmen_site_role{role="standby"}: "1x30"
    012 dolmen_site_silent_seconds{site="9f3a"}: "0+60x30"

- alert: DolmenSourceSilent
  name: a read replica has missed the switch
  fires: false
  series:
    3 dolmen_site_silent_seconds{site="b"}: "60x30"
    3 dolmen_site_role{role="standby"}: "1x30"
    3 dolmen_server_is_read_replica: "1x30"

- alert: DolmenSourceSilent
  name: one member hears the source
  fires: false
  series:
    012 dolmen_site_role{role="standby"}: "1x30"
    01 dolmen_site_silent_seconds{site="9f3a"}: "0+60x30"
    2 dolmen_site_silent_seconds{site="9f3a"}: "0x30"

- alert: DolmenSourceSilent
  name: a drill does not ask
  fires: false
  series:
    012 dolmen_site_role{role="standby"}: "0x30"
    012 dolmen_site_silent_seconds{site="9f3a"}: "0+60x30"

- alert: DolmenSourceSilent
  name: the standby has stopped
  fires: false
  series:
    012 dolmen_site_role{role="standby"}: "1x30"
    012 dolmen_site_silent_seconds{site="9f3a"}: "0+60x30"
    012 dolmen_standby_condition{site="self",condition="stopped"}: "1x30"

- alert: DolmenSwitchUnfinished
  name: a switch hangs
  fires: true
  series:
    012 dolmen_standby_condition{site="self",condition="switching"}: "1x30"

- alert: DolmenSwitchUnfinished
  name: a read replica has missed its end
  fires: false
  series:
    3 dolmen_standby_condition{condition="switching",site="self"}: "1x30"
    3 dolmen_server_is_read_replica: "1x30"

- alert: DolmenSwitchUnfinished
  name: a switch has just begun
  fires: false
  series:
    012 dolmen_standby_condition{site="self",condition="switching"}: "0x29 1"

- alert: DolmenStandbyRootOnly
  name: no snapshot arrives
  fires: true
  series:
    012 dolmen_standby_condition{site="self",condition="root_only"}: "1x30"

- alert: DolmenStandbyRootOnly
  name: a user was just added
  fires: false
  series:
    012 dolmen_standby_condition{site="self",condition="root_only"}: "0x29 1"

- alert: DolmenStandbySettings
  name: the quota stays lower
  fires: true
  series:
    012 dolmen_standby_condition{site="self",condition="risky_settings"}: "1x30"

- alert: DolmenStandbySettings
  name: the sites are changed one after the other
  fires: false
  series:
    012 dolmen_standby_condition{site="self",condition="risky_settings"}: "0x29 1"

- alert: DolmenStandbyStopped
  name: the source was restored
  fires: true
  series:
    012 dolmen_standby_condition{site="self",condition="stopped"}: "0x20 1x9"

- alert: DolmenStandbyStopped
  name: the standby fetches a new copy
  fires: false
  series:
    012 dolmen_standby_condition{site="self",condition="stopped"}: "1x20 0x9"
    012 dolmen_standby_condition{site="self",condition="needs_copy"}: "0x20 1x9"

- alert: DolmenStandbyFails
  name: the leader reports an error
  fires: true
  series:
    0 dolmen_standby_condition{site="self",condition="failing"}: "1x30"
    12 dolmen_standby_condition{site="self",condition="failing"}: "0x30"

- alert: DolmenStandbyFails
  name: a short break
  fires: false
  series:
    0 dolmen_standby_condition{site="self",condition="failing"}: "0x28 1 1"

- alert: DolmenStandbyBehind
  name: the lag grows
  fires: true
  series:
    012 dolmen_standby_lag_seconds{site="9f3a"}: "0+60x30"

- alert: DolmenStandbyBehind
  name: only one member lags
  fires: false
  series:
    0 dolmen_standby_lag_seconds{site="9f3a"}: "0+60x30"
    12 dolmen_standby_lag_seconds{site="9f3a"}: "0.04x30"

- alert: DolmenDeletionsMissed
  name: a client has stayed with etcd
  fires: true
  series:
    012 dolmen_site_missed_deletions: "3x30"

- alert: DolmenDeletionsMissed
  name: the keys were deleted here too
  fires: false
  series:
    012 dolmen_site_missed_deletions: "3x10 0x20"

- alert: DolmenOldSiteSilent
  name: the old site is lost
  fires: true
  series:
    012 dolmen_site_role{role="primary"}: "1x30"
    012 dolmen_site_silent_seconds{site="9f3a"}: "0+60x30"

- alert: DolmenOldSiteSilent
  name: the old site follows through a firewall
  fires: false
  series:
    012 dolmen_site_role{role="primary"}: "1x30"
    012 dolmen_site_silent_seconds{site="9f3a"}: "0+60x30"
    0 dolmen_standby_silent_seconds{site="9f3a"}: "0x30"

- alert: DolmenStandbyLost
  name: no member is asked
  fires: true
  series:
    012 dolmen_standby_silent_seconds{site="9f3a"}: "0+60x30"

- alert: DolmenStandbyLost
  name: the standby asks another member
  fires: false
  series:
    01 dolmen_standby_silent_seconds{site="9f3a"}: "0+60x30"
    2 dolmen_standby_silent_seconds{site="9f3a"}: "0x30"

- alert: DolmenToleranceReduced
  name: two followers are not connected
  fires: true
  series:
    012 dolmen_failure_tolerance: "1x10 0x19"
    012 dolmen_failure_tolerance_possible: "1x30"

- alert: DolmenToleranceReduced
  name: a rolling restart
  fires: false
  series:
    012 dolmen_failure_tolerance: "1x26 0x3"
    012 dolmen_failure_tolerance_possible: "1x30"

- alert: DolmenToleranceReduced
  name: a single member
  fires: false
  series:
    0 dolmen_failure_tolerance: "0x30"
    0 dolmen_failure_tolerance_possible: "0x30"

- alert: DolmenDiskFills
  name: the files are gone, which has its own alert
  fires: false
  series:
    0 dolmen_disk_full: "1x30"
    0 dolmen_disk_fault{fault="files-gone"}: "1x30"

- alert: DolmenFilesGone
  name: the member has the fault
  fires: true
  series:
    0 dolmen_disk_fault{fault="files-gone"}: "0x20 1x9"

- alert: DolmenFilesGone
  name: the fault has ended
  fires: false
  series:
    0 dolmen_disk_fault{fault="files-gone"}: "1x20 0x9"

- alert: DolmenEngineDamaged
  name: the member has found damage
  fires: true
  series:
    0 dolmen_repair_needed: "0x20 1x9"

- alert: DolmenEngineDamaged
  name: the member has repaired itself between two scrapes
  fires: true
  series:
    0 dolmen_repairs_total: "0x20 1x9"

- alert: DolmenEngineDamaged
  name: the repair was long ago
  fires: false
  series:
    0 dolmen_repair_needed: "0x29"
    0 dolmen_repairs_total: "1x29"

- alert: DolmenCannotCreateFiles
  name: the member has the fault
  fires: true
  series:
    0 dolmen_disk_fault{fault="unwritable"}: "0x20 1x9"

- alert: DolmenCannotCreateFiles
  name: the fault has ended
  fires: false
  series:
    0 dolmen_disk_fault{fault="unwritable"}: "1x20 0x9"

- alert: DolmenFewInodes
  name: the member has the fault
  fires: true
  series:
    0 dolmen_disk_fault{fault="few-inodes"}: "0x20 1x9"

- alert: DolmenFewInodes
  name: the fault has ended
  fires: false
  series:
    0 dolmen_disk_fault{fault="few-inodes"}: "1x20 0x9"

- alert: DolmenResourceLow
  name: few threads are left
  fires: true
  series:
    0 dolmen_resource_used_ratio{resource="threads"}: "0.95x30"

- alert: DolmenResourceLow
  name: a short peak
  fires: false
  series:
    0 dolmen_resource_used_ratio{resource="memory"}: "0.5x27 0.95x2"
