# Prometheus alerting rules for Flotilla. docs/guides/monitoring.md shows how to load them.
#
# The rules expect the jobs `flotilla` and `flotilla-gateway`. If one Prometheus watches several clusters, give their
# targets a label `cluster`. A `critical` alert means that requests fail or soon will; a `warning` can wait for working
# hours. Each `runbook_url` is relative to the root of the source tree.
#
# Every alert needs a test in alerts_test.yml and an entry in docs/guides/runbook.md.
groups:
  - name: flotilla-nodes
    rules:
      - alert: FlotillaNodeDown
        expr: up{job="flotilla"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Prometheus cannot scrape node {{ $labels.instance }}."
          runbook_url: docs/guides/runbook.md#flotillanodedown

      - alert: FlotillaGatewayDown
        expr: up{job="flotilla-gateway"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Prometheus cannot scrape gateway {{ $labels.instance }}."
          runbook_url: docs/guides/runbook.md#flotillagatewaydown

      - alert: FlotillaNotReady
        expr: flotilla_ready == 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is running but has not been ready for ten minutes."
          runbook_url: docs/guides/runbook.md#flotillanotready

      - alert: FlotillaFrequentRestarts
        expr: changes(process_start_time_seconds{job=~"flotilla|flotilla-gateway"}[30m]) >= 3
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has restarted {{ $value }} times in 30 minutes."
          runbook_url: docs/guides/runbook.md#flotillafrequentrestarts

      - alert: FlotillaPeersUnreachable
        expr: max by (cluster) (flotilla_peers_unreachable) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Some nodes cannot reach up to {{ $value }} of their peers."
          runbook_url: docs/guides/runbook.md#flotillapeersunreachable

      - alert: FlotillaClockOffset
        expr: |
          max by (cluster, instance) (
            flotilla_peer_clock_offset_seconds
            and on (cluster, instance, peer) rate(flotilla_peer_frames_received_total[2m]) > 0
          ) > 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The clock of {{ $labels.instance }} is {{ $value | humanizeDuration }} behind that of a peer."
          runbook_url: docs/guides/runbook.md#flotillaclockoffset

      - alert: FlotillaStoreSuspended
        expr: flotilla_store_suspended == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} serves no requests because its clock cannot be trusted."
          runbook_url: docs/guides/runbook.md#flotillastoresuspended

      - alert: FlotillaUpgradeNotFinalized
        expr: min by (cluster) (flotilla_binary_version) > max by (cluster) (flotilla_cluster_version)
        for: 1d
        labels:
          severity: warning
        annotations:
          summary: "All nodes were upgraded a day ago, but the upgrade has not been finalized."
          runbook_url: docs/guides/runbook.md#flotillaupgradenotfinalized

  - name: flotilla-replication
    rules:
      - alert: FlotillaRangesUnavailable
        expr: max by (cluster) (flotilla_ranges_unavailable) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} ranges have lost their quorum, have diverged or make no progress."
          runbook_url: docs/guides/runbook.md#flotillarangesunavailable

      - alert: FlotillaNoPlacementDriver
        expr: sum by (cluster) (flotilla_placement_driver) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The system range has no leader, so nothing repairs the cluster."
          runbook_url: docs/guides/runbook.md#flotillanoplacementdriver

      - alert: FlotillaReplicasLeaderless
        expr: flotilla_replicas_leaderless > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} replicas on {{ $labels.instance }} have no leader."
          runbook_url: docs/guides/runbook.md#flotillareplicasleaderless

      - alert: FlotillaRangesUnderReplicated
        expr: max by (cluster) (flotilla_ranges_under_replicated) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} ranges have fewer replicas than their policy requires."
          runbook_url: docs/guides/runbook.md#flotillarangesunderreplicated

      - alert: FlotillaPolicyViolated
        expr: max by (cluster) (flotilla_ranges_violating + flotilla_policies_unsatisfiable) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "A placement policy is violated or cannot be satisfied."
          runbook_url: docs/guides/runbook.md#flotillapolicyviolated

      - alert: FlotillaLinkOverloaded
        expr: max by (cluster, from, to) (flotilla_link_load_ratio{lost="none"}) > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Replication from {{ $labels.from }} to {{ $labels.to }} exceeds the capacity of the link."
          runbook_url: docs/guides/runbook.md#flotillalinkoverloaded

      - alert: FlotillaLinkOverloadedAfterFailover
        expr: |
          max by (cluster, from, to, lost) (flotilla_link_load_ratio{lost!="none"}) > 1
            unless on (cluster, from, to) flotilla_link_load_ratio{lost="none"} > 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Without {{ $labels.lost }}, replication would overload the link from {{ $labels.from }} to {{ $labels.to }}."
          runbook_url: docs/guides/runbook.md#flotillalinkoverloadedafterfailover

      - alert: FlotillaReplicasBehind
        expr: sum by (cluster) (flotilla_replicas_behind) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} voters lag far behind their leaders."
          runbook_url: docs/guides/runbook.md#flotillareplicasbehind

      - alert: FlotillaFrequentLeaderChanges
        expr: |
          sum by (cluster) (increase(flotilla_leader_changes_total[15m]))
            / (sum by (cluster) (flotilla_leaders) > 0) > 5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The average range has changed its leader {{ $value | humanize }} times in 15 minutes."
          runbook_url: docs/guides/runbook.md#flotillafrequentleaderchanges

      - alert: FlotillaProposalsNotCommitted
        expr: rate(flotilla_proposals_committed_total[5m]) < 0.9 * rate(flotilla_proposals_total[5m])
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "More than 10% of the proposals of the leaders on {{ $labels.instance }} are not committed."
          runbook_url: docs/guides/runbook.md#flotillaproposalsnotcommitted

      - alert: FlotillaReplicaDamaged
        expr: |
          increase(flotilla_replicas_quarantined_total[1h]) > 0 or increase(flotilla_replicas_diverged_total[1h]) > 0
            or increase(flotilla_replicas_damaged_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has found a damaged replica."
          runbook_url: docs/guides/runbook.md#flotillareplicadamaged

      - alert: FlotillaStoreDamaged
        expr: flotilla_store_damaged > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has a damaged file, and must be replaced."
          runbook_url: docs/guides/runbook.md#flotillastoredamaged

      - alert: FlotillaRangeDiverged
        expr: increase(flotilla_range_checks_total{result="no_majority"}[1h]) > 0
        labels:
          severity: critical
        annotations:
          summary: "The replicas of a range differ and no majority agrees. The range needs manual repair."
          runbook_url: docs/guides/runbook.md#flotillarangediverged

  - name: flotilla-requests
    rules:
      - alert: FlotillaRequestErrors
        expr: |
          sum by (cluster, reason) (rate(flotilla_request_errors_total{
            reason=~"RANGE_UNAVAILABLE|OVERLOADED|DEADLINE_EXCEEDED|AMBIGUOUS|DISK_FULL|DIVERGED|DATA_LOSS|INTERNAL"
          }[5m]))
            > on (cluster) group_left () 0.01 * sum by (cluster) (rate(flotilla_request_seconds_count[5m]))
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "More than 1% of the requests fail with {{ $labels.reason }}."
          runbook_url: docs/guides/runbook.md#flotillarequesterrors

      - alert: FlotillaCommitLatencyHigh
        expr: histogram_quantile(0.99, rate(flotilla_proposal_commit_seconds_bucket[5m])) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The 99th percentile of commit latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}."
          runbook_url: docs/guides/runbook.md#flotillacommitlatencyhigh

      - alert: FlotillaRoundTripHigh
        expr: |
          histogram_quantile(0.9,
            sum by (cluster, from, to, le) (rate(flotilla_locality_round_trip_seconds_bucket[5m]))
          ) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Round trips from {{ $labels.from }} to {{ $labels.to }} take {{ $value | humanizeDuration }}."
          runbook_url: docs/guides/runbook.md#flotillaroundtriphigh

      # Leaders report only replicated locks. The gateway of a transaction also knows those of its locking reads.
      - alert: FlotillaLockHeldLong
        expr: flotilla_txn_row_lock_holder_age_seconds > 300 or flotilla_gc_lock_age_seconds > 300
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} reports a lock holder that is {{ $value | humanizeDuration }} old."
          runbook_url: docs/guides/runbook.md#flotillalockheldlong

  - name: flotilla-sql
    rules:
      # The classes are insufficient resources, system errors and internal errors.
      - alert: FlotillaSqlErrors
        expr: |
          sum by (cluster, class) (rate(flotilla_sql_errors_total{class=~"53|58|XX"}[5m]))
            > on (cluster) group_left () 0.01 * sum by (cluster) (rate(flotilla_sql_statements_total[5m]))
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "More than 1% of the SQL statements fail with a SQLSTATE of class {{ $labels.class }}."
          runbook_url: docs/guides/runbook.md#flotillasqlerrors

      - alert: FlotillaSqlConflicts
        expr: |
          sum by (cluster) (rate(flotilla_sql_errors_total{class="40"}[5m]))
            > 0.05 * sum by (cluster) (rate(flotilla_sql_statements_total[5m]))
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "More than 5% of the SQL statements fail because of a conflict or with an unknown outcome."
          runbook_url: docs/guides/runbook.md#flotillasqlconflicts

  - name: flotilla-etcd
    rules:
      # Single failures are normal while leaders move, and the sequencer retries them.
      - alert: FlotillaEtcdCheckpointsFailing
        expr: |
          sum without (result) (rate(flotilla_etcd_checkpoints_total{result="failed"}[5m]))
            > 0.5 * sum without (result) (rate(flotilla_etcd_checkpoints_total[5m]))
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Most checkpoints of the etcd keyspaces on {{ $labels.instance }} fail."
          runbook_url: docs/guides/runbook.md#flotillaetcdcheckpointsfailing

      # A checkpoint starts at a backlog of 2 MiB or less.
      - alert: FlotillaEtcdBacklogHigh
        expr: flotilla_etcd_backlog_bytes > 8 * 1024 * 1024
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Checkpoints of the etcd keyspace {{ $labels.keyspace }} are {{ $value | humanize1024 }}B behind."
          runbook_url: docs/guides/runbook.md#flotillaetcdbackloghigh

  - name: flotilla-storage
    rules:
      - alert: FlotillaRaftLogStalled
        expr: max_over_time(flotilla_log_stall_seconds[1m]) > 5
        labels:
          severity: critical
        annotations:
          summary: "A write to the Raft log of {{ $labels.instance }} has hung for {{ $value | humanizeDuration }}."
          runbook_url: docs/guides/runbook.md#flotillaraftlogstalled

      - alert: FlotillaStoreUnhealthy
        expr: flotilla_store_unhealthy{cause!="log_stalled"} == 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} is running, but unhealthy: {{ $labels.cause }}."
          runbook_url: docs/guides/runbook.md#flotillastoreunhealthy

      - alert: FlotillaFsyncSlow
        expr: histogram_quantile(0.99, rate(flotilla_log_sync_seconds_bucket[5m])) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The 99th percentile of Raft log syncs on {{ $labels.instance }} is {{ $value | humanizeDuration }}."
          runbook_url: docs/guides/runbook.md#flotillafsyncslow

      - alert: FlotillaCompactionBacklog
        expr: flotilla_engine_backlog_percent > 50
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Compactions on {{ $labels.instance }} are falling behind, and writes of low priority are rejected."
          runbook_url: docs/guides/runbook.md#flotillacompactionbacklog

      - alert: FlotillaDiskSpaceLow
        expr: flotilla_disk_free_bytes - flotilla_disk_watermark_bytes < 0.1 * flotilla_disk_capacity_bytes
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Less than 10% of the disk of {{ $labels.instance }} is left above the watermark."
          runbook_url: docs/guides/runbook.md#flotilladiskspacelow

      - alert: FlotillaDiskFull
        expr: flotilla_disk_free_bytes < flotilla_disk_watermark_bytes
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The free disk space of {{ $labels.instance }} is below the watermark."
          runbook_url: docs/guides/runbook.md#flotilladiskfull

  - name: flotilla-jobs
    rules:
      - alert: FlotillaJobPaused
        expr: max by (cluster) (flotilla_jobs_paused_after_failures) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} jobs were paused because the nodes that ran them kept failing."
          runbook_url: docs/guides/runbook.md#flotillajobpaused

  - name: flotilla-backups
    rules:
      - alert: FlotillaBackupFailed
        expr: |
          sum by (cluster, kind) (
            increase(flotilla_jobs_finished_total{kind=~"backup|continuous_backup|verify_backup", state="failed"}[1h])
          ) > 0
        labels:
          severity: warning
        annotations:
          summary: "A job of the kind {{ $labels.kind }} has failed within the last hour."
          runbook_url: docs/guides/runbook.md#flotillabackupfailed

      - alert: FlotillaContinuousBackupDamaged
        expr: sum by (cluster) (increase(flotilla_backup_log_damage_total[1h])) > 0
        labels:
          severity: warning
        annotations:
          summary: Files of a continuous backup are missing or damaged.
          runbook_url: docs/guides/runbook.md#flotillacontinuousbackupdamaged

      - alert: FlotillaBackupOverdue
        expr: max by (cluster) (flotilla_backup_schedules_overdue) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} schedules have had no successful backup for two of their intervals."
          runbook_url: docs/guides/runbook.md#flotillabackupoverdue

      - alert: FlotillaContinuousBackupLagging
        expr: max by (cluster) (flotilla_backup_log_lag_seconds) > 60
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The continuous backup lacks the last {{ $value | humanizeDuration }} of writes."
          runbook_url: docs/guides/runbook.md#flotillacontinuousbackuplagging

      - alert: FlotillaReplicationSlotLagging
        expr: max by (cluster) (flotilla_replication_slot_lag_seconds) > 600
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The consumer of a replication slot is {{ $value | humanizeDuration }} behind."
          runbook_url: docs/guides/runbook.md#flotillareplicationslotlagging

      - alert: FlotillaReplicationSlotLost
        expr: max by (cluster) (flotilla_replication_slots_lost) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: A replication slot is lost, and its consumer gets no more changes.
          runbook_url: docs/guides/runbook.md#flotillareplicationslotlost

      - alert: FlotillaStandbyLagging
        expr: max by (cluster) (flotilla_standby_lag_seconds) > 60
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The standby is {{ $value | humanizeDuration }} further behind than its delay."
          runbook_url: docs/guides/runbook.md#flotillastandbylagging

      - alert: FlotillaPromotedWithoutBackup
        expr: max by (cluster) (flotilla_standby_promoted_without_backup) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The cluster has had no backup since its promotion."
          runbook_url: docs/guides/runbook.md#flotillapromotedwithoutbackup

  - name: flotilla-security
    rules:
      - alert: FlotillaCertificateExpiresSoon
        expr: flotilla_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.file }} of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
          runbook_url: docs/guides/runbook.md#flotillacertificateexpiressoon

      - alert: FlotillaCertificateExpiresNow
        expr: flotilla_certificate_expiry_timestamp_seconds - time() < 2 * 86400
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.file }} of {{ $labels.instance }} expires within two days."
          runbook_url: docs/guides/runbook.md#flotillacertificateexpiresnow

      - alert: FlotillaCertificateReloadFailing
        expr: increase(flotilla_certificate_reload_errors_total[5m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot load its certificate files and keeps using the previous ones."
          runbook_url: docs/guides/runbook.md#flotillacertificatereloadfailing

      - alert: FlotillaRevocationListOutdated
        expr: |
          flotilla_certificates_revoked
            < on (cluster, file) group_left () max by (cluster, file) (flotilla_certificates_revoked)
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.file }} of {{ $labels.instance }} lacks revocations that another process has."
          runbook_url: docs/guides/runbook.md#flotillarevocationlistoutdated

      - alert: FlotillaAuthenticationFailures
        expr: sum by (cluster) (increase(flotilla_auth_failures_total{reason!="permission_denied"}[5m])) > 50
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanize }} authentications have failed in five minutes."
          runbook_url: docs/guides/runbook.md#flotillaauthenticationfailures

      - alert: FlotillaConnectionsNearLimit
        expr: flotilla_connections > 0.8 * flotilla_connections_limit
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            The {{ $labels.port }} port of {{ $labels.instance }} has over 80% of the connections that it accepts.
          runbook_url: docs/guides/runbook.md#flotillaconnectionsnearlimit

      - alert: FlotillaConnectionsRejected
        expr: increase(flotilla_connections_rejected_total{reason=~"limit|evicted"}[5m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The {{ $labels.port }} port of {{ $labels.instance }} is rejecting connections."
          runbook_url: docs/guides/runbook.md#flotillaconnectionsrejected

      - alert: FlotillaFileDescriptorsLow
        expr: process_open_fds{job=~"flotilla|flotilla-gateway"} > 0.9 * process_max_fds
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} uses over 90% of its limit on open files."
          runbook_url: docs/guides/runbook.md#flotillafiledescriptorslow

      - alert: FlotillaLogLinesDropped
        expr: increase(flotilla_log_lines_dropped_total[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} drops log lines, because its standard error is too slow or closed."
          runbook_url: docs/guides/runbook.md#flotillaloglinesdropped

      - alert: FlotillaAuditLinesDropped
        expr: increase(flotilla_audit_lines_dropped_total[15m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "The audit log of {{ $labels.instance }} is incomplete."
          runbook_url: docs/guides/runbook.md#flotillaauditlinesdropped
