# Unit tests of alerts.yml: promtool test rules deploy/monitoring/alerts_test.yml
#
# Each test is named after its alert. Its series are healthy at first, and no alert may even be pending then. Next they
# show the fault, and exactly the listed alerts must fire.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: FlotillaNodeDown
    interval: 1m
    input_series:
      - series: up{job="flotilla", instance="a"}
        values: 1x60 0x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: &firing count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaNodeDown", instance="a"}', value: 1}

  - name: FlotillaGatewayDown
    interval: 1m
    input_series:
      - series: up{job="flotilla-gateway", instance="a"}
        values: 1x60 0x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaGatewayDown", instance="a"}', value: 1}

  - name: FlotillaNotReady
    interval: 1m
    input_series:
      - series: flotilla_ready{job="flotilla", instance="a"}
        values: 1x60 0x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaNotReady", instance="a"}', value: 1}

  - name: FlotillaFrequentRestarts
    interval: 1m
    input_series:
      - series: process_start_time_seconds{job="flotilla", instance="a"}
        values: 1x50 2x30 3 4 5x10
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaFrequentRestarts", instance="a"}', value: 1}

  - name: FlotillaPeersUnreachable
    interval: 1m
    input_series:
      - series: flotilla_peers_unreachable{job="flotilla", instance="a"}
        values: 0x60 1x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaPeersUnreachable"}', value: 1}

  - name: FlotillaClockOffset
    interval: 1m
    input_series:
      - series: flotilla_peer_clock_offset_seconds{job="flotilla", instance="a", peer="2"}
        values: -0.2x60 0.15x30
      - series: flotilla_peer_frames_received_total{job="flotilla", instance="a", peer="2"}
        values: 0+60x60 3660+60x30
      - series: flotilla_peer_clock_offset_seconds{job="flotilla", instance="a", peer="3"}
        values: 0.2x60 0.2x30
      - series: flotilla_peer_frames_received_total{job="flotilla", instance="a", peer="3"}
        values: 0+0x60 0+0x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaClockOffset", instance="a"}', value: 1}

  - name: FlotillaStoreSuspended
    interval: 1m
    input_series:
      - series: flotilla_store_suspended{job="flotilla", instance="a"}
        values: 0x60 1x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaStoreSuspended", instance="a"}', value: 1}

  - name: FlotillaUpgradeNotFinalized
    interval: 5m
    input_series:
      - series: flotilla_binary_version{job="flotilla", instance="a"}
        values: 2x310
      - series: flotilla_binary_version{job="flotilla", instance="b"}
        values: 1x12 2x298
      - series: flotilla_cluster_version{job="flotilla", instance="a"}
        values: 1x310
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 1510m
        exp_samples:
          - {labels: '{alertname="FlotillaUpgradeNotFinalized"}', value: 1}

  - name: FlotillaRangesUnavailable
    interval: 1m
    input_series:
      - series: flotilla_ranges_unavailable{job="flotilla", instance="a"}
        values: 0x60 3x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaRangesUnavailable"}', value: 1}

  - name: FlotillaNoPlacementDriver
    interval: 1m
    input_series:
      - series: flotilla_placement_driver{job="flotilla", instance="a"}
        values: 1x60 0x30
      - series: flotilla_placement_driver{job="flotilla", instance="b"}
        values: 0x90
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaNoPlacementDriver"}', value: 1}

  - name: FlotillaReplicasLeaderless
    interval: 1m
    input_series:
      - series: flotilla_replicas_leaderless{job="flotilla", instance="a"}
        values: 0x60 7x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaReplicasLeaderless", instance="a"}', value: 1}

  - name: FlotillaRangesUnderReplicated
    interval: 1m
    input_series:
      - series: flotilla_ranges_under_replicated{job="flotilla", instance="a"}
        values: 0x60 3x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaRangesUnderReplicated"}', value: 1}

  - name: FlotillaPolicyViolated
    interval: 1m
    input_series:
      - series: flotilla_ranges_violating{job="flotilla", instance="a"}
        values: 0x60 0x30
      - series: flotilla_policies_unsatisfiable{job="flotilla", instance="a"}
        values: 0x60 1x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaPolicyViolated"}', value: 1}

  - name: FlotillaLinkOverloaded
    interval: 1m
    input_series:
      - series: flotilla_link_load_ratio{job="flotilla", instance="a", from="dc=a", to="dc=b", lost="none"}
        values: 0.5x60 1.2x30
      - series: flotilla_link_load_ratio{job="flotilla", instance="a", from="dc=a", to="dc=b", lost="dc=c"}
        values: 0.9x60 2x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaLinkOverloaded"}', value: 1}

  - name: FlotillaLinkOverloadedAfterFailover
    interval: 1m
    input_series:
      - series: flotilla_link_load_ratio{job="flotilla", instance="a", from="dc=a", to="dc=b", lost="none"}
        values: 0.5x60 0.7x30
      - series: flotilla_link_load_ratio{job="flotilla", instance="a", from="dc=a", to="dc=b", lost="dc=c"}
        values: 0.9x60 1.3x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaLinkOverloadedAfterFailover"}', value: 1}

  - name: FlotillaReplicasBehind
    interval: 1m
    input_series:
      - series: flotilla_replicas_behind{job="flotilla", instance="a"}
        values: 0x60 2x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaReplicasBehind"}', value: 1}

  - name: FlotillaFrequentLeaderChanges
    interval: 1m
    input_series:
      - series: flotilla_leader_changes_total{job="flotilla", instance="a"}
        values: 0+2x60 130+10x30
      - series: flotilla_leaders{job="flotilla", instance="a"}
        values: 10x60 10x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaFrequentLeaderChanges"}', value: 1}

  - name: FlotillaProposalsNotCommitted
    interval: 1m
    input_series:
      - series: flotilla_proposals_total{job="flotilla", instance="a"}
        values: 0+100x60 6100+100x30
      - series: flotilla_proposals_committed_total{job="flotilla", instance="a"}
        values: 0+99x60 5990+50x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaProposalsNotCommitted", instance="a"}', value: 1}

  - name: FlotillaReplicaDamaged
    interval: 1m
    input_series:
      - series: flotilla_replicas_quarantined_total{job="flotilla", instance="a"}
        values: 0x60 1x30
      - series: flotilla_replicas_diverged_total{job="flotilla", instance="a"}
        values: 0x60 0x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaReplicaDamaged", instance="a"}', value: 1}

  - name: FlotillaStoreDamaged
    interval: 1m
    input_series:
      - series: flotilla_store_damaged{job="flotilla", instance="a"}
        values: 0x60 1x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaStoreDamaged", instance="a"}', value: 1}

  - name: FlotillaRangeDiverged
    interval: 1m
    input_series:
      - series: flotilla_range_checks_total{job="flotilla", instance="a", result="no_majority"}
        values: 0x60 1x30
      - series: flotilla_range_checks_total{job="flotilla", instance="a", result="consistent"}
        values: 0+1x60 61+1x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaRangeDiverged", instance="a"}', value: 1}

  - name: FlotillaRequestErrors
    interval: 1m
    input_series:
      - series: flotilla_request_seconds_count{job="flotilla", instance="a"}
        values: 0+1000x60 61000+1000x30
      - series: flotilla_request_errors_total{job="flotilla", instance="a", reason="OVERLOADED"}
        values: 0+1x60 110+50x30
      - series: flotilla_request_errors_total{job="flotilla", instance="a", reason="RETRY_TXN"}
        values: 0+500x60 30500+500x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaRequestErrors"}', value: 1}

  - name: FlotillaCommitLatencyHigh
    interval: 1m
    input_series:
      - series: flotilla_proposal_commit_seconds_bucket{job="flotilla", instance="a", le="0.2"}
        values: 0+100x60 6010+10x30
      - series: flotilla_proposal_commit_seconds_bucket{job="flotilla", instance="a", le="1"}
        values: 0+100x60 6100+100x30
      - series: flotilla_proposal_commit_seconds_bucket{job="flotilla", instance="a", le="+Inf"}
        values: 0+100x60 6100+100x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaCommitLatencyHigh", instance="a"}', value: 1}

  - name: FlotillaRoundTripHigh
    interval: 1m
    input_series:
      - series: flotilla_locality_round_trip_seconds_bucket{job="flotilla", instance="a", from="x", to="y", le="0.2"}
        values: 0+100x60 6010+10x30
      - series: flotilla_locality_round_trip_seconds_bucket{job="flotilla", instance="a", from="x", to="y", le="1"}
        values: 0+100x60 6100+100x30
      - series: flotilla_locality_round_trip_seconds_bucket{job="flotilla", instance="a", from="x", to="y", le="+Inf"}
        values: 0+100x60 6100+100x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaRoundTripHigh"}', value: 1}

  - name: FlotillaLockHeldLong
    interval: 1m
    input_series:
      - series: flotilla_gc_lock_age_seconds{job="flotilla", instance="a"}
        values: 5x60 400x30
      - series: flotilla_txn_row_lock_holder_age_seconds{job="flotilla-gateway", instance="b"}
        values: 5x60 400x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaLockHeldLong", instance="a"}', value: 1}
          - {labels: '{alertname="FlotillaLockHeldLong", instance="b"}', value: 1}

  - name: FlotillaSqlErrors
    interval: 1m
    input_series:
      - series: flotilla_sql_statements_total{job="flotilla", instance="a", kind="SELECT"}
        values: 0+1000x91
      - series: flotilla_sql_errors_total{job="flotilla", instance="a", class="53"}
        values: 0+5x60 320+20x30
      - series: flotilla_sql_errors_total{job="flotilla", instance="a", class="23"}
        values: 0+200x91
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaSqlErrors"}', value: 1}

  - name: FlotillaSqlConflicts
    interval: 1m
    input_series:
      - series: flotilla_sql_statements_total{job="flotilla", instance="a", kind="SELECT"}
        values: 0+1000x91
      - series: flotilla_sql_errors_total{job="flotilla", instance="a", class="40"}
        values: 0+30x60 1900+100x30
      - series: flotilla_sql_errors_total{job="flotilla", instance="a", class="23"}
        values: 0+200x91
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaSqlConflicts"}', value: 1}

  - name: FlotillaEtcdCheckpointsFailing
    interval: 1m
    input_series:
      - series: flotilla_etcd_checkpoints_total{job="flotilla", instance="a", result="ok"}
        values: 0+100x30 3000x15
      - series: flotilla_etcd_checkpoints_total{job="flotilla", instance="a", result="failed"}
        values: 0+5x30 160+10x15
    promql_expr_test:
      - expr: ALERTS
        eval_time: 30m
        exp_samples: []
      - expr: *firing
        eval_time: 45m
        exp_samples:
          - {labels: '{alertname="FlotillaEtcdCheckpointsFailing", instance="a"}', value: 1}

  - name: FlotillaEtcdBacklogHigh
    interval: 1m
    input_series:
      - series: flotilla_etcd_backlog_bytes{job="flotilla", instance="a", keyspace="default"}
        values: 2000000x5 20000000x5 2000000x5 20000000x15
    promql_expr_test:
      - expr: *firing
        eval_time: 25m
        exp_samples: []
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="FlotillaEtcdBacklogHigh", instance="a"}', value: 1}

  - name: FlotillaRaftLogStalled
    interval: 1m
    input_series:
      - series: flotilla_log_stall_seconds{job="flotilla", instance="a"}
        values: 0.01x60 20x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaRaftLogStalled", instance="a"}', value: 1}

  - name: FlotillaStoreUnhealthy
    interval: 1m
    input_series:
      - series: flotilla_store_unhealthy{job="flotilla", instance="a", cause="file_hung"}
        values: 0x60 1x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaStoreUnhealthy", instance="a"}', value: 1}

  - name: FlotillaFsyncSlow
    interval: 1m
    input_series:
      - series: flotilla_log_sync_seconds_bucket{job="flotilla", instance="a", le="0.01"}
        values: 0+100x60 6010+10x30
      - series: flotilla_log_sync_seconds_bucket{job="flotilla", instance="a", le="0.5"}
        values: 0+100x60 6100+100x30
      - series: flotilla_log_sync_seconds_bucket{job="flotilla", instance="a", le="+Inf"}
        values: 0+100x60 6100+100x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaFsyncSlow", instance="a"}', value: 1}

  - name: FlotillaCompactionBacklog
    interval: 1m
    input_series:
      - series: flotilla_engine_backlog_percent{job="flotilla", instance="a"}
        values: 20x60 70x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaCompactionBacklog", instance="a"}', value: 1}

  - name: FlotillaDiskSpaceLow
    interval: 1m
    input_series:
      - series: flotilla_disk_free_bytes{job="flotilla", instance="a"}
        values: 500x60 100x30
      - series: flotilla_disk_watermark_bytes{job="flotilla", instance="a"}
        values: 40x60 40x30
      - series: flotilla_disk_capacity_bytes{job="flotilla", instance="a"}
        values: 1000x60 1000x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaDiskSpaceLow", instance="a"}', value: 1}

  - name: FlotillaDiskFull
    interval: 1m
    input_series:
      - series: flotilla_disk_free_bytes{job="flotilla", instance="a"}
        values: 100x60 30x30
      - series: flotilla_disk_watermark_bytes{job="flotilla", instance="a"}
        values: 40x60 40x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaDiskFull", instance="a"}', value: 1}

  - name: FlotillaJobPaused
    interval: 1m
    input_series:
      - series: flotilla_jobs_paused_after_failures{job="flotilla", instance="a"}
        values: 0x60 1x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaJobPaused"}', value: 1}

  - name: FlotillaBackupFailed
    interval: 1m
    input_series:
      - series: flotilla_jobs_finished_total{job="flotilla", instance="a", kind="backup", state="failed"}
        values: 0x60 1x30
      - series: flotilla_jobs_finished_total{job="flotilla", instance="a", kind="backup", state="succeeded"}
        values: 0+1x91
      - series: flotilla_jobs_finished_total{job="flotilla", instance="a", kind="drain", state="failed"}
        values: 0+1x91
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaBackupFailed"}', value: 1}

  - name: FlotillaContinuousBackupDamaged
    interval: 1m
    input_series:
      - series: flotilla_backup_log_damage_total{job="flotilla", instance="a"}
        values: 0x60 1x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaContinuousBackupDamaged"}', value: 1}

  - name: FlotillaBackupOverdue
    interval: 1m
    input_series:
      - series: flotilla_backup_schedules_overdue{job="flotilla", instance="a"}
        values: 0x60 1x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaBackupOverdue"}', value: 1}

  - name: FlotillaContinuousBackupLagging
    interval: 1m
    input_series:
      - series: flotilla_backup_log_lag_seconds{job="flotilla", instance="a"}
        values: 10x60 70+60x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaContinuousBackupLagging"}', value: 1}

  - name: FlotillaReplicationSlotLagging
    interval: 1m
    input_series:
      - series: flotilla_replication_slot_lag_seconds{job="flotilla", instance="a"}
        values: 10x60 70+60x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaReplicationSlotLagging"}', value: 1}

  - name: FlotillaReplicationSlotLost
    interval: 1m
    input_series:
      - series: flotilla_replication_slots_lost{job="flotilla", instance="a"}
        values: 0x60 1x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaReplicationSlotLost"}', value: 1}

  - name: FlotillaStandbyLagging
    interval: 1m
    input_series:
      - series: flotilla_standby_lag_seconds{job="flotilla", instance="a"}
        values: 10x60 70+60x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaStandbyLagging"}', value: 1}

  - name: FlotillaPromotedWithoutBackup
    interval: 1m
    input_series:
      - series: flotilla_standby_promoted_without_backup{job="flotilla", instance="a"}
        values: 0x60 1x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaPromotedWithoutBackup"}', value: 1}

  - name: FlotillaCertificateExpiresSoon
    interval: 1m
    input_series:
      - series: flotilla_certificate_expiry_timestamp_seconds{job="flotilla", instance="a", file="node.crt"}
        values: 1296000x60 1123200x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaCertificateExpiresSoon", instance="a"}', value: 1}

  - name: FlotillaCertificateExpiresNow
    interval: 1m
    input_series:
      - series: flotilla_certificate_expiry_timestamp_seconds{job="flotilla", instance="a", file="node.crt"}
        values: 1296000x60 86400x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaCertificateExpiresNow", instance="a"}', value: 1}
          - {labels: '{alertname="FlotillaCertificateExpiresSoon", instance="a"}', value: 1}

  - name: FlotillaCertificateReloadFailing
    interval: 1m
    input_series:
      - series: flotilla_certificate_reload_errors_total{job="flotilla", instance="a"}
        values: 0+0x60 12+12x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaCertificateReloadFailing", instance="a"}', value: 1}

  - name: FlotillaRevocationListOutdated
    interval: 1m
    input_series:
      - series: flotilla_certificates_revoked{job="flotilla", instance="a", file="ca.crl"}
        values: 2+0x60 1+0x30
      - series: flotilla_certificates_revoked{job="flotilla", instance="b", file="ca.crl"}
        values: 2+0x91
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaRevocationListOutdated", instance="a"}', value: 1}

  - name: FlotillaAuthenticationFailures
    interval: 1m
    input_series:
      - series: flotilla_auth_failures_total{job="flotilla", instance="a", reason="login_failed"}
        values: 0+1x60 120+60x30
      - series: flotilla_auth_failures_total{job="flotilla", instance="a", reason="permission_denied"}
        values: 0+60x60 3660+60x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaAuthenticationFailures"}', value: 1}

  - name: FlotillaConnectionsNearLimit
    interval: 1m
    input_series:
      - series: flotilla_connections{job="flotilla", instance="a", port="client"}
        values: 100x60 900x30
      - series: flotilla_connections_limit{job="flotilla", instance="a", port="client"}
        values: 1000x60 1000x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaConnectionsNearLimit", instance="a"}', value: 1}

  - name: FlotillaConnectionsRejected
    interval: 1m
    input_series:
      - series: flotilla_connections_rejected_total{job="flotilla", instance="a", port="client", reason="limit"}
        values: 0+0x60 5+5x30
      - series: flotilla_connections_rejected_total{job="flotilla", instance="a", port="client", reason="timeout"}
        values: 0+5x60 305+5x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaConnectionsRejected", instance="a"}', value: 1}

  - name: FlotillaFileDescriptorsLow
    interval: 1m
    input_series:
      - series: process_open_fds{job="flotilla", instance="a"}
        values: 100x60 1000x30
      - series: process_max_fds{job="flotilla", instance="a"}
        values: 1024x60 1024x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaFileDescriptorsLow", instance="a"}', value: 1}

  - name: FlotillaLogLinesDropped
    interval: 1m
    input_series:
      - series: flotilla_log_lines_dropped_total{job="flotilla", instance="a"}
        values: 7+0x60 8+1x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaLogLinesDropped", instance="a"}', value: 1}

  - name: FlotillaAuditLinesDropped
    interval: 1m
    input_series:
      - series: flotilla_audit_lines_dropped_total{job="flotilla", instance="a"}
        values: 7+0x60 8+1x30
    promql_expr_test:
      - expr: ALERTS
        eval_time: 60m
        exp_samples: []
      - expr: *firing
        eval_time: 91m
        exp_samples:
          - {labels: '{alertname="FlotillaAuditLinesDropped", instance="a"}', value: 1}
