# Alerts for Dolmen. Those of etcd's mixin work too, unchanged; these say more where Dolmen knows more. They expect a scrape job whose
# name contains "dolmen" or "etcd". docs/runbook.md says what to do about each. make docs writes the summaries,
# and copies this file into the Helm chart.
groups:
  - name: dolmen
    rules:
      - alert: DolmenMemberDown
        # A pod without an address is no target. The other members miss it, and the Helm chart records how many pods it wants.
        expr: |
          up{job=~".*(dolmen|etcd).*"} == 0
          or label_replace(
            (
              count by (job) (max by (job, Remote) (etcd_network_active_peers{job=~".*(dolmen|etcd).*"}) == 0)
              or job:dolmen_pods:wanted{job=~".*(dolmen|etcd).*"} - on (job) count by (job) (up{job=~".*(dolmen|etcd).*"}) > 0
            ) unless on (job) up == 0,
            "instance", "a member of $1", "job", "(.*)"
          )
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
      - alert: DolmenQuorumAtRisk
        # Half of the voters are down or are no targets, or all targets are gone. A silent learner can be mistaken for a voter, so
        # a known leader overrules the counts. That of an ordinary learner does not, because it keeps a leader that is gone.
        expr: |
          (
            sum by (job) (up{job=~".*(dolmen|etcd).*"} unless last_over_time(etcd_server_is_learner[1d]) == 1)
              <= count by (job) (up unless last_over_time(etcd_server_is_learner[1d]) == 1) / 2
            or sum by (job) ((up{job=~".*(dolmen|etcd).*"} unless etcd_server_is_learner == 1) or 0 * up{job=~".*(dolmen|etcd).*"})
              <= (max by (job) (count by (job, instance) (etcd_network_known_peers)) - sum by (job) (etcd_server_is_learner or 0 * up)) / 2
          )
          unless on (job) (etcd_server_has_leader == 1 unless (etcd_server_is_learner == 1 unless dolmen_server_is_read_replica == 1))
          or (
            0 * max by (job) (job:dolmen_pods:wanted{job=~".*(dolmen|etcd).*"} or max_over_time(up{job=~".*(dolmen|etcd).*"}[1h]))
            unless on (job) up
          )
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "too few members answer, so the cluster takes no writes"
          description: "{{ $value }} voters of {{ $labels.job }} answer"
      - alert: DolmenToleranceReduced
        # A member counts only the voters that it reaches, so the best view is the closest to the truth.
        expr: max by (job) (dolmen_failure_tolerance) < min by (job) (dolmen_failure_tolerance_possible)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the failure tolerance is lower than it should be for this number of voters"
          description: "{{ $value }} members of {{ $labels.job }} may fail"
      - alert: DolmenNoLeader
        expr: etcd_server_has_leader == 0 unless on (job, instance) dolmen_server_is_read_replica == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no leader, so it cannot accept writes"
      - alert: DolmenReadReplicaCutOff
        expr: etcd_server_has_leader == 0 and on (job, instance) dolmen_server_is_read_replica == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is cut off from the leader, so it serves only serializable reads, which may be stale"
      - alert: DolmenLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total[15m]) >= 4 unless on (job, instance) dolmen_server_is_read_replica == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the leader changes often"
          description: "{{ $labels.instance }} has seen {{ $value }} changes in 15 minutes"
      - alert: DolmenAlarm
        expr: etcd_debugging_server_alarms > 0 unless on (job, instance) dolmen_server_is_read_replica == 1
        labels: {severity: critical}
        annotations:
          summary: "an alarm is raised, so writes are refused"
          description: "alarm {{ $labels.alarm_type }} of member {{ $labels.server_id }}"
      - alert: DolmenQuotaSoonFull
        expr: |
          etcd_mvcc_db_total_size_in_use_in_bytes / (etcd_server_quota_backend_bytes > 0) > 0.85
          unless on (job, instance) etcd_server_is_learner == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "more than 85% of the quota is used"
          description: "{{ $labels.instance }} uses {{ $value | humanizePercentage }}"
      - alert: DolmenPrefixSoonFull
        expr: max without (instance, pod) (dolmen_prefix_limit_used_ratio) >= 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "a prefix has used 80% of its limit or more"
          description: "{{ $labels.prefix }} uses {{ $value | humanizePercentage }}"
      - alert: DolmenDiskStalled
        expr: dolmen_disk_stalled == 1 or increase(dolmen_disk_stalls_total[10m]) > 2
        labels: {severity: critical}
        annotations:
          summary: "a write to the disk of {{ $labels.instance }} hangs"
      - alert: DolmenDiskFills
        expr: dolmen_disk_full == 1 unless ignoring (fault) dolmen_disk_fault == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "the disk of {{ $labels.instance }} is nearly full"
      - alert: DolmenFilesGone
        expr: dolmen_disk_fault{fault="files-gone"} == 1
        labels: {severity: critical}
        annotations:
          summary: "the files of {{ $labels.instance }} were deleted or replaced"
          description: "save a snapshot now, do not restart; dolmen status says what to do next"
      - alert: DolmenEngineDamaged
        expr: dolmen_repair_needed == 1 or increase(dolmen_repairs_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has found damage in its files"
      - alert: DolmenCannotCreateFiles
        expr: dolmen_disk_fault{fault="unwritable"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot create files in its data directory"
      - alert: DolmenFewInodes
        expr: dolmen_disk_fault{fault="few-inodes"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "the disk of {{ $labels.instance }} has few inodes left"
      - alert: DolmenResourceLow
        expr: dolmen_resource_used_ratio > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is near a limit of its machine or its process"
          description: "{{ $value | humanizePercentage }} of {{ $labels.resource }} are used"
      - alert: DolmenSlowFsync
        expr: |
          histogram_quantile(0.99, sum by (job, instance, le) (rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m]))) > 0.5
            or histogram_quantile(0.5, sum by (job, instance, le) (rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m]))) > 0.025
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the disk of {{ $labels.instance }} is slow"
          description: "many fsyncs take {{ $value }} s or longer"
      - alert: DolmenCPUThrottled
        expr: avg_over_time(dolmen_cpu_throttled_ratio[5m]) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is often throttled by its CPU limit"
          description: "it is stopped in {{ $value | humanizePercentage }} of the periods"
      - alert: DolmenSlowApply
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(etcd_server_apply_duration_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is slow to apply committed writes"
          description: "one entry in a hundred takes {{ $value }} s"
      - alert: DolmenRequestsFail
        expr: |
          sum by (job, grpc_service, grpc_method) (rate(grpc_server_handled_total{grpc_code=~"Unknown|FailedPrecondition|ResourceExhausted|Internal|Unavailable|DataLoss|DeadlineExceeded"}[5m]))
            / sum by (job, grpc_service, grpc_method) (rate(grpc_server_handled_total[5m])) > 0.05
            and on (job) etcd_server_has_leader
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "many requests fail"
          description: "{{ $value | humanizePercentage }} of {{ $labels.grpc_method }}"
      - alert: DolmenPanics
        expr: increase(dolmen_server_handler_panics_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "requests to {{ $labels.instance }} fail because of a bug in Dolmen"
      - alert: DolmenFailedLogins
        expr: increase(dolmen_auth_failed_logins_total[10m]) > 20
        labels: {severity: warning}
        annotations:
          summary: "many logins fail at {{ $labels.instance }}"
      - alert: DolmenPeerSlow
        # A read replica may be far away.
        expr: |
          histogram_quantile(0.99, sum by (job, instance, To, le) (rate(etcd_network_peer_round_trip_time_seconds_bucket[5m]))) > 0.15
          unless on (job, instance) dolmen_server_is_read_replica == 1
          unless on (job, To) label_replace(
            etcd_server_id and on (job, instance) dolmen_server_is_read_replica == 1, "To", "$1", "server_id", "(.*)"
          )
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the network to member {{ $labels.To }} is slow"
          description: "{{ $labels.instance }} waits {{ $value }} s for it"
      - alert: DolmenClocksDiffer
        expr: abs(dolmen_peer_clock_difference_seconds) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the clock of member {{ $labels.To }} differs from that of others"
          description: "it is {{ $value }} s off that of {{ $labels.instance }}"
      - alert: DolmenCertificateExpires
        expr: dolmen_tls_certificate_expiry_seconds - time() < 30 * 86400
        # cert-manager renews a certificate when 30 days are left.
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "a certificate of {{ $labels.instance }} expires in less than 30 days"
          description: "{{ $labels.subject }} in {{ $labels.file }}, in {{ $value | humanizeDuration }}"
      - alert: DolmenClientCertificateExpires
        expr: (dolmen_tls_client_certificate_expiry_seconds > 0) - time() < 30 * 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "a client has connected to {{ $labels.instance }} with a certificate that expires in less than 30 days"
          description: "in {{ $value | humanizeDuration }}; dolmen status names the client"
      - alert: DolmenCertificateFileBad
        expr: dolmen_tls_file_outdated == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot load a new TLS file, and uses the old one"
          description: "{{ $labels.file }}"
      - alert: DolmenAuditLoss
        expr: increase(dolmen_audit_dropped_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} drops lines of its audit log"
      - alert: DolmenAuditEnded
        expr: dolmen_audit_ended == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has had an audit log, but has lost a setting for it"
      - alert: DolmenBackupEnded
        expr: dolmen_backup_ended == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has had a backup, but has no --backup-to any more"
      - alert: DolmenBackupLags
        expr: dolmen_backup_lag_seconds > 60
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is more than a minute behind in writing changes to the backup"
          description: "since {{ $value | humanizeDuration }}"
      - alert: DolmenBackupFails
        expr: increase(dolmen_backup_failures_total[10m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot write the backup"
      - alert: DolmenBackupGap
        expr: increase(dolmen_backup_gaps_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "the backup has a gap, so some points in time cannot be restored"
          description: "of {{ $labels.instance }}"
      - alert: DolmenBackupUnsound
        expr: dolmen_backup_drill_failed > 0
        labels: {severity: critical}
        annotations:
          summary: "a test restore of the backup has failed"
          description: "by {{ $labels.instance }}"
      - alert: DolmenBackupNotVerified
        expr: dolmen_backup_drill_skipped > 0
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot test whether the backup can be restored"
      - alert: DolmenFewFilesLeft
        expr: os_fd_used / os_fd_limit > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is near its limit of open files and connections"
          description: "{{ $value | humanizePercentage }} are open"
      # The alerts for two sites compare the members of a job, so each site needs its own job. The critical ones leave out read
      # replicas, which can miss a switch for a long time.
      - alert: DolmenTwoWritableSites
        expr: |
          max by (job) (
            dolmen_site_other_role{role="primary"} * dolmen_site_role{role="primary"}
            unless on (job, instance) dolmen_server_is_read_replica == 1
          ) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "two sites accept writes, so their data drifts apart"
          description: "{{ $labels.job }} and its old site"
      - alert: DolmenSwitchUnfinished
        expr: max by (job, site) (dolmen_standby_condition{condition="switching"} unless on (job, instance) dolmen_server_is_read_replica == 1) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "a switch between the sites is not finished, so neither accepts writes"
          description: "{{ $labels.job }}"
      - alert: DolmenSiteFenced
        expr: max by (job) (dolmen_site_role{role="fenced"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "this site is fenced, because the other one has taken over"
          description: "{{ $labels.job }}"
      - alert: DolmenLongDrill
        expr: max by (job) (dolmen_site_role{role="drill"}) == 1
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "this standby is in a drill, so it accepts test writes and does not replicate its source"
          description: "{{ $labels.job }}"
      - alert: DolmenSourceSilent
        expr: |
          min by (job) (
            dolmen_site_silent_seconds and on (job, instance) dolmen_site_role{role="standby"} == 1
            unless on (job, instance) dolmen_server_is_read_replica == 1
          ) > 30
          unless on (job) dolmen_standby_condition{condition="stopped", site="self"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "this standby has no contact with its source"
          description: "{{ $labels.job }}, for {{ $value | humanizeDuration }}"
      - alert: DolmenStandbyStopped
        expr: max by (job, site) (dolmen_standby_condition{condition="stopped"} unless on (job, instance) dolmen_server_is_read_replica == 1) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "the standby has stopped following its source, and keeps its data"
          description: "standby {{ $labels.site }}, as {{ $labels.job }} reports"
      - alert: DolmenStandbyFails
        expr: max by (job, site) (dolmen_standby_condition{condition="failing"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the standby cannot follow its source"
          description: "standby {{ $labels.site }}, as {{ $labels.job }} reports"
      - alert: DolmenStandbyBehind
        expr: min by (job, site) (dolmen_standby_lag_seconds) > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the standby is far behind its source"
          description: "standby {{ $labels.site }}, as {{ $labels.job }} reports, by {{ $value | humanizeDuration }}"
      - alert: DolmenStandbyRootOnly
        expr: max by (job, site) (dolmen_standby_condition{condition="root_only"}) == 1
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: "the standby's copy of the user accounts may be outdated, so it serves only administrators"
          description: "standby {{ $labels.site }}, as {{ $labels.job }} reports"
      - alert: DolmenStandbySettings
        expr: max by (job, site) (dolmen_standby_condition{condition="risky_settings"}) == 1
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: "if the standby took over now, its settings would make clients fail"
          description: "standby {{ $labels.site }}, as {{ $labels.job }} reports"
      - alert: DolmenDeletionsMissed
        expr: max by (job) (dolmen_site_missed_deletions unless on (job, instance) dolmen_server_is_read_replica == 1) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "clients have deleted keys at the old site, but this site still holds those keys. The old site runs etcd, and fencing cannot stop deletions in etcd"
          description: "{{ $labels.job }}"
      - alert: DolmenOldSiteSilent
        expr: |
          min by (job, site) (dolmen_site_silent_seconds and on (job, instance) dolmen_site_role{role="primary"} == 1) > 30
          unless on (job, site) dolmen_standby_silent_seconds
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the old site does not answer, and may still accept writes"
          description: "cluster {{ $labels.site }}, as {{ $labels.job }} reports"
      - alert: DolmenStandbyLost
        expr: min by (job, site) (dolmen_standby_silent_seconds) > 30
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "this site has lost contact with a standby, so that standby receives no changes"
          description: "standby {{ $labels.site }}, as {{ $labels.job }} reports"
