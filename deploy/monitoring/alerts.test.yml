# promtool test rules alerts.test.yml
#
# Each check lists all alerts that fire at that time, so it also fails if another rule fires on the same input.
rule_files:
  - alerts.yml
evaluation_interval: 1m

tests:
  - name: a server that is down alerts after 30 seconds, and other jobs do not
    interval: 1m
    input_series:
      - {series: 'up{job="levee", instance="n1"}', values: 1 1 0x10}
      - {series: 'up{job="levee", instance="n2"}', values: 1 0 1x10}
      - {series: 'up{job="postgres", instance="db"}', values: 0x12}
    promql_expr_test:
      - expr: &firing sum without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="LeveeServerDown", job="levee", instance="n1"}', value: 1}
    alert_rule_test:
      - alertname: LeveeServerDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: levee, instance: n1, severity: critical}
            exp_annotations:
              summary: Server n1 does not respond to scrapes.
              runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveeserverdown

  - name: a disconnected peer is a partition only if it runs
    interval: 1m
    input_series:
      - {series: 'levee_member_connected{job="levee", instance="n1", server="n2"}', values: 0x10}
      - {series: 'levee_member_connected{job="levee", instance="n1", server="n3"}', values: 0x10}
      - {series: 'levee_build_info{job="levee", instance="n2", server_name="n2"}', values: 1x10}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="LeveeServersPartitioned", job="levee", instance="n1", server="n2"}', value: 1}

  - name: a server may catch up for ten minutes
    interval: 1m
    input_series:
      - {series: 'levee_problem{job="levee", instance="n1", kind="server_unhealthy"}', values: 1x15}
      - {series: 'levee_problem{job="levee", instance="n2", kind="server_unhealthy"}', values: 1x5 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="LeveeServerUnhealthy", job="levee", instance="n1"}', value: 1}

  - name: a quorum is at risk for longer than a restart takes
    interval: 1m
    input_series:
      - {series: 'levee_problem{job="levee", instance="n1", kind="quorum_at_risk", account="A", stream="S"}', values: 1 1 stale _ 1x10}
    promql_expr_test:
      - expr: *firing
        eval_time: 8m
        exp_samples: []
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="LeveeQuorumAtRisk", job="levee"}', value: 1}

  - name: the lag of a connected replica alerts, and that of an offline one does not
    interval: 1m
    input_series:
      - {series: 'levee_replica_lag_max_entries{job="levee", instance="n1", server="n2"}', values: 5000x15}
      - {series: 'levee_member_connected{job="levee", instance="n1", server="n2"}', values: 1x15}
      - {series: 'levee_replica_lag_max_entries{job="levee", instance="n1", server="n3"}', values: 5000x15}
      - {series: 'levee_member_connected{job="levee", instance="n1", server="n3"}', values: 0x15}
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="LeveeReplicaLagging", job="levee", server="n2"}', value: 1}

  - name: elections are counted per group
    interval: 1m
    input_series:
      - {series: 'levee_raft_elections_total{job="levee", instance="n1"}', values: 0 300x19 300+100x20}
      - {series: 'levee_stream_replicas{job="levee", instance="n1", role="follower"}', values: 99x41}
      - {series: 'levee_meta_has_leader{job="levee", instance="n1"}', values: 1x41}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: []
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="LeveeFrequentElections", job="levee"}', value: 1}

  - name: slow commits
    interval: 1m
    input_series:
      - {series: 'levee_raft_commit_seconds_bucket{job="levee", instance="n1", le="0.5"}', values: 0+0x20}
      - {series: 'levee_raft_commit_seconds_bucket{job="levee", instance="n1", le="1"}', values: 0+600x20}
      - {series: 'levee_raft_commit_seconds_bucket{job="levee", instance="n1", le="+Inf"}', values: 0+600x20}
      - {series: 'levee_raft_commit_seconds_bucket{job="levee", instance="n2", le="0.5"}', values: 0+600x20}
      - {series: 'levee_raft_commit_seconds_bucket{job="levee", instance="n2", le="1"}', values: 0+600x20}
      - {series: 'levee_raft_commit_seconds_bucket{job="levee", instance="n2", le="+Inf"}', values: 0+600x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="LeveeSlowCommits", job="levee", instance="n1"}', value: 1}

  - name: a certificate expires within two weeks
    interval: 1m
    input_series:
      - {series: 'levee_certificate_expiry_timestamp_seconds{job="levee", instance="n1", file="n1.pem"}', values: 1000000x15}
      - {series: 'levee_certificate_expiry_timestamp_seconds{job="levee", instance="n1", file="ca.pem"}', values: 2000000x15}
      - {series: 'levee_problem{job="levee", instance="n1", kind="certificate_expiring", file="n1.pem"}', values: 1x15}
    promql_expr_test:
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="LeveeCertificateExpiring", job="levee", instance="n1", file="n1.pem"}', value: 1}

  - name: an upgrade is not finalized after a day
    interval: 5m
    input_series:
      - {series: 'levee_feature_level{job="levee", instance="n1"}', values: 7x300}
      - {series: 'levee_feature_level_supported{job="levee", instance="n1"}', values: 8x300}
    promql_expr_test:
      - expr: *firing
        eval_time: 23h
        exp_samples: []
      - expr: *firing
        eval_time: 25h
        exp_samples:
          - {labels: '{alertname="LeveeUpgradeUnfinished", job="levee"}', value: 1}

  - name: a full disk
    interval: 1m
    input_series:
      - {series: 'levee_problem{job="levee", instance="n1", kind="disk_full"}', values: _ _ 1x5}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="LeveeDiskFull", job="levee", instance="n1"}', value: 1}

  - name: a disk is nearly full or fills fast, and a steady one does not alert
    interval: 1m
    input_series:
      - {series: 'levee_storage_disk_free_bytes{job="levee", instance="n1"}', values: 50x30}
      - {series: 'levee_storage_disk_free_bytes{job="levee", instance="n2"}', values: 390-5x30}
      - {series: 'levee_storage_disk_free_bytes{job="levee", instance="n3"}', values: 200x30}
      - {series: 'levee_storage_disk_size_bytes{job="levee", instance="n1"}', values: 1000x30}
      - {series: 'levee_storage_disk_size_bytes{job="levee", instance="n2"}', values: 1000x30}
      - {series: 'levee_storage_disk_size_bytes{job="levee", instance="n3"}', values: 1000x30}
      - {series: 'levee_problem{job="levee", instance="n1", kind="disk_filling"}', values: 1x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="LeveeDiskFilling", job="levee", instance="n1"}', value: 1}
          - {labels: '{alertname="LeveeDiskFilling", job="levee", instance="n2"}', value: 1}

  - name: slow syncs
    interval: 1m
    input_series:
      - {series: 'levee_storage_fsync_seconds_bucket{job="levee", instance="n1", le="0.1"}', values: 0+0x20}
      - {series: 'levee_storage_fsync_seconds_bucket{job="levee", instance="n1", le="0.25"}', values: 0+600x20}
      - {series: 'levee_storage_fsync_seconds_bucket{job="levee", instance="n1", le="+Inf"}', values: 0+600x20}
      - {series: 'levee_storage_fsync_seconds_bucket{job="levee", instance="n2", le="0.1"}', values: 0+600x20}
      - {series: 'levee_storage_fsync_seconds_bucket{job="levee", instance="n2", le="0.25"}', values: 0+600x20}
      - {series: 'levee_storage_fsync_seconds_bucket{job="levee", instance="n2", le="+Inf"}', values: 0+600x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="LeveeSlowFsync", job="levee", instance="n1"}', value: 1}

  - name: corruption warns at once, and is critical if it remains
    interval: 1m
    input_series:
      - {series: 'levee_corruption_found_total{job="levee", instance="n1"}', values: 0 0 1x15}
      - {series: 'levee_problem{job="levee", instance="n1", kind="corruption"}', values: _ _ 1x15}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="LeveeCorruptionFound", job="levee", instance="n1"}', value: 1}
      - expr: *firing
        eval_time: 13m
        exp_samples:
          - {labels: '{alertname="LeveeCorruptionFound", job="levee", instance="n1"}', value: 1}
          - {labels: '{alertname="LeveeCorruptionUnresolved", job="levee", instance="n1"}', value: 1}

  - name: uploads may lag for a quarter of an hour
    interval: 1m
    input_series:
      - {series: 'levee_problem{job="levee", instance="n1", kind="tier_uploads_lagging", account="A", stream="S"}', values: 1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 14m
        exp_samples: []
      - expr: *firing
        eval_time: 17m
        exp_samples:
          - {labels: '{alertname="LeveeTierUploadsLagging", job="levee", instance="n1"}', value: 1}

  - name: a damaged object alerts at once, and failed reads only if they continue
    interval: 1m
    input_series:
      - {series: 'levee_tier_request_errors_total{job="levee", instance="n2", operation="get", kind="unavailable"}', values: 0+5x10}
      - {series: 'levee_tier_request_errors_total{job="levee", instance="n3", operation="get", kind="unavailable"}', values: 0 5x10}
      - {series: 'levee_problem{job="levee", instance="n1", kind="tier_object_damaged"}', values: _ 1x10}
    promql_expr_test:
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="LeveeTierObjectDamaged", job="levee", instance="n1"}', value: 1}
          - {labels: '{alertname="LeveeTierReadsFailing", job="levee", instance="n2", operation="get", kind="unavailable"}', value: 1}

  - name: a lagging consumer alerts across a leader change, unless it is paused
    interval: 1m
    input_series:
      - {series: 'levee_consumer_lag_seconds{job="levee", instance="n1", account="$G", stream="S", consumer="late"}', values: 1000x2 stale}
      - {series: 'levee_consumer_lag_seconds{job="levee", instance="n2", account="$G", stream="S", consumer="late"}', values: _x3 1200x7}
      - {series: 'levee_consumer_lag_seconds{job="levee", instance="n1", account="$G", stream="S", consumer="current"}', values: 10x10}
      - {series: 'levee_consumer_lag_seconds{job="levee", instance="n1", account="$G", stream="S", consumer="paused"}', values: 1000x10}
      - {series: 'levee_consumer_paused{job="levee", instance="n1", account="$G", stream="S", consumer="paused"}', values: 1x10}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="LeveeConsumerLagging", job="levee", account="$G", stream="S", consumer="late"}', value: 1}

  - name: a Kafka group alerts by the age of its lag, across a change of its coordinator
    interval: 1m
    input_series:
      - {series: 'levee_kafka_topic_end_offset{job="levee", instance="n1", account="$G", topic="busy"}', values: 9000+1000x9 stale}
      - {series: 'levee_kafka_topic_end_offset{job="levee", instance="n2", account="$G", topic="busy"}', values: _x10 19000+1000x15}
      - {series: 'levee_kafka_group_lag{job="levee", instance="n2", account="$G", topic="busy", group="stopped"}', values: _x10 10001+1000x15}
      - {series: 'levee_kafka_group_lag{job="levee", instance="n2", account="$G", topic="busy", group="steady"}', values: _x10 5000x15}
      - {series: 'levee_kafka_topic_end_offset{job="levee", instance="n2", account="$G", topic="recreated"}', values: 500x9 0x15}
      - {series: 'levee_kafka_group_lag{job="levee", instance="n2", account="$G", topic="recreated", group="steady"}', values: 0x25}
    promql_expr_test:
      - expr: *firing
        eval_time: 19m
        exp_samples: []
      - expr: *firing
        eval_time: 21m
        exp_samples:
          - {labels: '{alertname="LeveeKafkaGroupLagging", job="levee", account="$G", topic="busy", group="stopped"}', value: 1}

  - name: slow consumers alert for ten minutes
    interval: 1m
    input_series:
      - {series: 'levee_slow_consumers_total{job="levee", instance="n1"}', values: 0 0 2x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="LeveeSlowConsumers", job="levee", instance="n1"}', value: 1}
      - expr: *firing
        eval_time: 15m
        exp_samples: []

  - name: omitted series
    interval: 1m
    input_series:
      - {series: 'levee_metrics_omitted{job="levee", instance="n1", kind="consumer"}', values: 5x70}
      - {series: 'levee_metrics_omitted{job="levee", instance="n1", kind="stream"}', values: 0x70}
    promql_expr_test:
      - expr: *firing
        eval_time: 59m
        exp_samples: []
      - expr: *firing
        eval_time: 61m
        exp_samples:
          - {labels: '{alertname="LeveeMetricsOmitted", job="levee", instance="n1", kind="consumer"}', value: 1}

  - name: a copy is behind or disconnected
    interval: 1m
    input_series:
      - {series: 'levee_problem{job="levee", instance="n1", kind="replication_lagging", stream="LATE", site="west"}', values: 1x10}
      - {series: 'levee_problem{job="levee", instance="n1", kind="mirror_broken", stream="CUT", site="west"}', values: 1x10}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="LeveeReplicationLagging", job="levee", stream="LATE", site="west"}', value: 1}
          - {labels: '{alertname="LeveeReplicationLagging", job="levee", stream="CUT", site="west"}', value: 1}
          - {labels: '{alertname="LeveeMirrorBroken", job="levee", stream="CUT", site="west"}', value: 1}

  - name: dead letters of a trigger alert, and retries do not
    interval: 1m
    input_series:
      - {series: 'levee_trigger_events_total{job="levee", instance="n1", trigger="billing", result="dead_lettered"}', values: 0x4 1x5}
      - {series: 'levee_trigger_events_total{job="levee", instance="n1", trigger="billing", result="retried"}', values: 0+9x10}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="LeveeTriggerDeadLettering", job="levee", trigger="billing"}', value: 1}

  - name: a clock is wrong for longer than a time service takes to set it
    interval: 1m
    input_series:
      - {series: 'levee_problem{job="levee", instance="n1", kind="clock_wrong", server="n1"}', values: 1x10}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="LeveeClockWrong", job="levee", instance="n1"}', value: 1}

  - name: an offline member alerts if it is no scrape target any more
    interval: 1m
    input_series:
      - {series: 'levee_problem{job="levee", instance="n1", kind="server_offline", server="n2"}', values: 1x5}
      - {series: 'levee_problem{job="levee", instance="n4", kind="server_offline", server="n2"}', values: 1x5}
      - {series: 'levee_problem{job="levee", instance="n1", kind="server_offline", server="n3"}', values: 1x5}
      - {series: 'levee_build_info{job="levee", instance="10.0.0.3:8222", server_name="n3"}', values: 1x5}
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="LeveeServerDown", job="levee", instance="n2"}', value: 1}

  - name: the problems of an isolated server are not those of its cluster
    interval: 1m
    input_series:
      - {series: 'levee_meta_has_leader{job="levee", instance="n1"}', values: 0x10}
      - {series: 'levee_meta_has_leader{job="levee", instance="n2"}', values: 1x4 0x5}
      - {series: 'levee_link_up{job="levee", instance="n2", site="west"}', values: 1x4 0x5}
      - {series: 'levee_problem{job="levee", instance="n1", kind="no_meta_leader"}', values: 1x10}
      - {series: 'levee_problem{job="levee", instance="n1", kind="stream_unavailable", account="A", stream="S"}', values: 1x10}
      - {series: 'levee_problem{job="levee", instance="n1", kind="link_down", site="west"}', values: 1x10}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="LeveeNoMetaLeader", job="levee"}', value: 1}
          - {labels: '{alertname="LeveeStreamsUnavailable", job="levee"}', value: 1}
          - {labels: '{alertname="LeveeLinkDown", job="levee", site="west"}', value: 1}

  - name: errors of a server
    interval: 1m
    input_series:
      - {series: 'levee_problem{job="levee", instance="n1", kind="certificate_expired", server="n1", file="a.pem"}', values: 1x6}
      - {series: 'levee_problem{job="levee", instance="n1", kind="storage_limit_reached", server="n1"}', values: 1x6}
      - {series: 'levee_problem{job="levee", instance="n1", kind="tier_unreachable", server="n1"}', values: 1x6}
      - {series: 'levee_problem{job="levee", instance="n1", kind="account_limit_reached", account="A"}', values: 1x6}
      - {series: 'levee_problem{job="levee", instance="n1", kind="publishes_refused", account="A", stream="S"}', values: 1x6}
      - {series: 'levee_problem{job="levee", instance="n1", kind="unread_messages_removed", account="A", stream="S"}', values: 1x6}
      - {series: 'levee_problem{job="levee", instance="n1", kind="messages_possibly_lost", account="A", stream="S"}', values: 1x6}
      - {series: 'levee_problem{job="levee", instance="n1", kind="consumer_dead_lettering", account="A", stream="S"}', values: 1x6}
      - {series: 'levee_problem{job="levee", instance="n1", kind="dead_letters_waiting", account="A", stream="S"}', values: 1x6}
      - {series: 'levee_problem{job="levee", instance="n1", kind="copies_waiting", account="A", stream="S"}', values: 1x6}
      - {series: 'levee_problem{job="levee", instance="n1", kind="transaction_blocking", account="A", stream="S"}', values: 1x6}
      - {series: 'levee_problem{job="levee", instance="n1", kind="partition_missing", account="A", stream="S"}', values: 1x6}
      - {series: 'levee_problem{job="levee", instance="n1", kind="partitions_differ", account="A", stream="S"}', values: 1x6}
      - {series: 'levee_copies_dropped_total{job="levee", instance="n1"}', values: 0 0 3x4}
      - {series: 'levee_problem{job="levee", instance="n1", kind="kafka_failing", account="A"}', values: 1x6}
      - {series: 'levee_problem{job="levee", instance="n1", kind="hook_suspended", account="A", hook="h"}', values: 1x6}
      - {series: 'levee_problem{job="levee", instance="n1", kind="tier_not_owned", server="n1"}', values: 1x6}
      - {series: 'levee_problem{job="levee", instance="n1", kind="leaf_link_down", server="n1", account="A", hub="h:7422"}', values: 1x6}
    promql_expr_test:
      - expr: *firing
        eval_time: 0m
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="LeveeCertificateExpired", job="levee", instance="n1", file="a.pem"}', value: 1}
          - {labels: '{alertname="LeveeStorageLimitReached", job="levee", instance="n1"}', value: 1}
          - {labels: '{alertname="LeveeStorageLimitNear", job="levee", instance="n1"}', value: 1}
          - {labels: '{alertname="LeveeTierUnreachable", job="levee", instance="n1"}', value: 1}
          - {labels: '{alertname="LeveeAccountLimitReached", job="levee", account="A"}', value: 1}
          - {labels: '{alertname="LeveePublishesRefused", job="levee", account="A", stream="S"}', value: 1}
          - {labels: '{alertname="LeveeUnreadMessagesRemoved", job="levee", account="A", stream="S"}', value: 1}
          - {labels: '{alertname="LeveeMessagesPossiblyLost", job="levee", account="A", stream="S"}', value: 1}
          - {labels: '{alertname="LeveeConsumerDeadLettering", job="levee", account="A", stream="S"}', value: 1}
          - {labels: '{alertname="LeveeDeadLettersWaiting", job="levee", account="A", stream="S"}', value: 1}
          - {labels: '{alertname="LeveeCopiesWaiting", job="levee", account="A", stream="S"}', value: 1}
          - {labels: '{alertname="LeveeTransactionBlocking", job="levee", account="A", stream="S"}', value: 1}
          - {labels: '{alertname="LeveePartitionMissing", job="levee", account="A", stream="S"}', value: 1}
          - {labels: '{alertname="LeveePartitionsDiffer", job="levee", account="A", stream="S"}', value: 1}
          - {labels: '{alertname="LeveeCopiesDropped", job="levee", instance="n1"}', value: 1}
          - {labels: '{alertname="LeveeKafkaFailing", job="levee", account="A"}', value: 1}
          - {labels: '{alertname="LeveeHookSuspended", job="levee", account="A", hook="h"}', value: 1}
          - {labels: '{alertname="LeveeTierNotOwned", job="levee", instance="n1"}', value: 1}
          - {labels: '{alertname="LeveeLeafLinkDown", job="levee", instance="n1", account="A", hub="h:7422"}', value: 1}

  - name: shared objects and differing object stores alert, but not during a rolling restart
    interval: 1m
    input_series:
      - {series: 'levee_problem{job="levee", instance="n1", kind="tier_deletions_suspended", server="n1"}', values: 1x20}
      - {series: 'levee_problem{job="levee", instance="n1", kind="tier_settings_differ", server="n1"}', values: 1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 14m
        exp_samples: []
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="LeveeTierDeletionsSuspended", job="levee", instance="n1"}', value: 1}
          - {labels: '{alertname="LeveeTierSettingsDiffer", job="levee", instance="n1"}', value: 1}

  - name: an old backup alerts once for its cluster
    interval: 1m
    input_series:
      - {series: 'levee_backup_age_seconds{job="levee", instance="n1"}', values: 99000x9}
      - {series: 'levee_problem{job="levee", instance="n1", kind="backup_too_old"}', values: 1x9}
      - {series: 'levee_problem{job="levee", instance="n2", kind="backup_too_old"}', values: 1x9}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="LeveeBackupTooOld", job="levee"}', value: 1}

  - name: a damaged backup alerts at once, and once for its cluster
    interval: 1m
    input_series:
      - {series: 'levee_problem{job="levee", instance="n1", kind="backup_damaged"}', values: 1x9}
      - {series: 'levee_problem{job="levee", instance="n2", kind="backup_damaged"}', values: 1x9}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="LeveeBackupDamaged", job="levee"}', value: 1}

  - name: a restore may take an hour
    interval: 1m
    input_series:
      - {series: 'levee_problem{job="levee", instance="n1", kind="restore_unfinished", account="A", stream="S"}', values: 1x65}
    promql_expr_test:
      - expr: *firing
        eval_time: 59m
        exp_samples: []
      - expr: *firing
        eval_time: 61m
        exp_samples:
          - {labels: '{alertname="LeveeRestoreUnfinished", job="levee"}', value: 1}

  - name: a degraded stream alerts after half an hour
    interval: 1m
    input_series:
      - {series: 'levee_problem{job="levee", instance="n1", kind="stream_degraded", account="A", stream="S"}', values: 1x35}
    promql_expr_test:
      - expr: *firing
        eval_time: 29m
        exp_samples: []
      - expr: *firing
        eval_time: 31m
        exp_samples:
          - {labels: '{alertname="LeveeStreamsDegraded", job="levee"}', value: 1}

  - name: a broken mirror and a fenced stream alert across a leader change
    interval: 1m
    input_series:
      - {series: 'levee_problem{job="levee", instance="n1", kind="mirror_broken", account="A", stream="S", remote_stream="O"}', values: 1x2 stale}
      - {series: 'levee_problem{job="levee", instance="n2", kind="mirror_broken", account="A", stream="S", remote_stream="O"}', values: _x3 1x5}
      - {series: 'levee_problem{job="levee", instance="n1", kind="stream_fenced", account="A", stream="S", site="west"}', values: 1x8}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="LeveeMirrorBroken", job="levee", account="A", stream="S", remote_stream="O"}', value: 1}
          - {labels: '{alertname="LeveeStreamFenced", job="levee", site="west"}', value: 1}

  - name: a stream without its standby
    interval: 1m
    input_series:
      - {series: 'levee_problem{job="levee", instance="n1", kind="stream_unprotected", account="A", stream="S", site="west"}', values: 1x7}
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="LeveeStreamUnprotected", job="levee", site="west"}', value: 1}

  - name: clients that write in the wrong site
    interval: 1m
    input_series:
      - {series: 'levee_problem{job="levee", instance="n1", kind="clients_misdirected", account="A", stream="S"}', values: 1x3}
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="LeveeClientsMisdirected", job="levee", account="A", stream="S"}', value: 1}

  - name: a stream with two origins
    interval: 1m
    input_series:
      - {series: 'levee_problem{job="levee", instance="n1", kind="two_origins", account="A", stream="S", site="west"}', values: 1x3}
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="LeveeTwoOrigins", job="levee", account="A", stream="S", site="west"}', value: 1}

  - name: triggers that stay suspended, do not run or keep failing, of which the last is not critical
    interval: 1m
    input_series:
      - {series: 'levee_problem{job="levee", instance="n1", kind="trigger_suspended", trigger="billing"}', values: 1x8}
      - {series: 'levee_problem{job="levee", instance="n1", kind="trigger_failing", trigger="mail"}', values: 1x8}
      - {series: 'levee_problem{job="levee", instance="n1", kind="triggers_not_running", bus="orders"}', values: 1x8}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="LeveeTriggerSuspended", job="levee", trigger="billing"}', value: 1}
          - {labels: '{alertname="LeveeTriggerFailing", job="levee", trigger="mail"}', value: 1}
          - {labels: '{alertname="LeveeTriggersNotRunning", job="levee", bus="orders"}', value: 1}
      - expr: sum by (trigger) (ALERTS{alertstate="firing", severity="warning"})
        eval_time: 6m
        exp_samples:
          - {labels: '{trigger="mail"}', value: 1}

  - name: MQTT clients that fail or are rejected alert, and those that leave do not
    interval: 1m
    input_series:
      - {series: 'levee_problem{job="levee", instance="n1", kind="mqtt_failing", account="A"}', values: 1x25}
      - {series: 'levee_mqtt_disconnects_total{job="levee", instance="n1", reason="Client Closed"}', values: 0+99x25}
      - {series: 'levee_mqtt_disconnects_total{job="levee", instance="n1", reason="Duplicate Client ID"}', values: 0+99x25}
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples: []
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="LeveeMqttFailing", job="levee", account="A"}', value: 1}
          - {labels: '{alertname="LeveeMqttClientsRejected", job="levee", reason="Duplicate Client ID"}', value: 1}

  - name: MQTT messages that are dropped, or acknowledged too early, alert at once
    interval: 1m
    input_series:
      - {series: 'levee_problem{job="levee", instance="n1", kind="mqtt_messages_refused", account="A"}', values: 1x5}
      - {series: 'levee_problem{job="levee", instance="n1", kind="mqtt_unconfirmed", account="A", bus="b"}', values: 1x5}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="LeveeMqttMessagesRefused", job="levee", account="A"}', value: 1}
          - {labels: '{alertname="LeveeMqttUnconfirmed", job="levee", account="A", bus="b"}', value: 1}

  - name: slow leaf links
    interval: 1m
    input_series:
      - {series: 'levee_leaf_slow_consumers_total{job="levee", instance="n1"}', values: 0x2 1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="LeveeLeafLinksCutOff", job="levee", instance="n1"}', value: 1}
      - expr: *firing
        eval_time: 20m
        exp_samples: []

  - name: connectors alert by their cause, and a standby does not
    interval: 1m
    input_series:
      - {series: 'up{job="levee-connect", instance="c"}', values: 0x9}
      - {series: 'levee_connect_healthy{job="levee-connect", instance="a", connector="fine"}', values: 1x9}
      - {series: 'levee_connect_active{job="levee-connect", instance="a", connector="fine"}', values: 1x9}
      - {series: 'levee_connect_healthy{job="levee-connect", instance="b", connector="fine"}', values: 1x9}
      - {series: 'levee_connect_active{job="levee-connect", instance="b", connector="fine"}', values: 0x9}
      - {series: 'levee_connect_dead_letters_total{job="levee-connect", instance="a", connector="fine"}', values: 0x3 1x5}
      - {series: 'levee_connect_healthy{job="levee-connect", instance="a", connector="broken"}', values: 0x9}
      - {series: 'levee_connect_active{job="levee-connect", instance="a", connector="idle"}', values: 0x9}
      - {series: 'levee_connect_healthy{job="levee-connect", instance="a", connector="gap"}', values: 0x9}
      - {series: 'levee_connect_gap{job="levee-connect", instance="a", connector="gap"}', values: 1x9}
    promql_expr_test:
      - expr: *firing
        eval_time: 0m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="LeveeConnectorDown", job="levee-connect", instance="c"}', value: 1}
          - {labels: '{alertname="LeveeConnectorFailing", job="levee-connect", connector="broken"}', value: 1}
          - {labels: '{alertname="LeveeConnectorFailing", job="levee-connect", connector="idle"}', value: 1}
          - {labels: '{alertname="LeveeConnectorStoppedAtGap", job="levee-connect", connector="gap"}', value: 1}
          - {labels: '{alertname="LeveeConnectorDeadLettering", job="levee-connect", connector="fine"}', value: 1}

  - name: each unreachable cluster alerts, but not a short interruption
    interval: 1m
    input_series:
      - {series: 'levee_problem{job="levee", instance="n1", kind="cluster_gateway_down", severity="error", server="n1", remote_cluster="west"}', values: 1x4 stale}
      - {series: 'levee_problem{job="levee", instance="n1", kind="cluster_gateway_down", severity="error", server="n1", remote_cluster="north"}', values: 1x4 stale}
      - {series: 'levee_problem{job="levee", instance="n2", kind="cluster_gateway_down", severity="error", server="n2", remote_cluster="west"}', values: _ _ 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="LeveeClusterGatewayDown", job="levee", instance="n1", server="n1", remote_cluster="west"}', value: 1}
          - {labels: '{alertname="LeveeClusterGatewayDown", job="levee", instance="n1", server="n1", remote_cluster="north"}', value: 1}
      - expr: *firing
        eval_time: 6m
        exp_samples: []

  - name: an ineffective setting alerts at once
    interval: 1m
    input_series:
      - {series: 'levee_problem{job="levee", instance="n1", kind="setting_ineffective", severity="warning", stream="S"}', values: 1 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="LeveeSettingIneffective", job="levee", instance="n1", stream="S"}', value: 1}
      - expr: *firing
        eval_time: 3m
        exp_samples: []

  - name: problems of the configuration alert after a minute
    interval: 1m
    input_series:
      - {series: 'levee_problem{job="levee", instance="n1", kind="reload_failed", severity="warning", server="n1"}', values: 1 1 1 stale}
      - {series: 'levee_problem{job="levee", instance="n1", kind="restart_will_fail", severity="warning", server="n1"}', values: 1 1 1 stale}
      - {series: 'levee_problem{job="levee", instance="n1", kind="certificate_unusable", severity="warning", server="n1"}', values: 1 1 1 stale}
      - {series: 'levee_problem{job="levee", instance="n1", kind="settings_differ", severity="warning", server="n1"}', values: 1 1 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="LeveeReloadFailed", job="levee", server="n1"}', value: 1}
          - {labels: '{alertname="LeveeRestartWillFail", job="levee", server="n1"}', value: 1}
          - {labels: '{alertname="LeveeCertificateUnusable", job="levee", server="n1"}', value: 1}
          - {labels: '{alertname="LeveeSettingsDiffer", job="levee", server="n1"}', value: 1}
      - expr: *firing
        eval_time: 4m
        exp_samples: []

  - name: a shadowed bucket alerts at once
    interval: 1m
    input_series:
      - {series: 'levee_problem{job="levee", instance="n1", kind="bucket_shadowed", severity="warning", server="n1", stream="OBJ_files", remote_cluster="west"}', values: 1 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="LeveeBucketShadowed", job="levee", instance="n1", server="n1", stream="OBJ_files", remote_cluster="west"}', value: 1}
      - expr: *firing
        eval_time: 3m
        exp_samples: []

  - name: impaired disks, links, ports and streams alert once each, unless that is brief
    interval: 1m
    input_series:
      - {series: 'levee_problem{job="levee", instance="n1", kind="disk_slow", server="n1"}', values: 1x10}
      - {series: 'levee_problem{job="levee", instance="n2", kind="disk_outlier", server="n1"}', values: 1x10}
      - {series: 'levee_problem{job="levee", instance="n2", kind="disk_slow", server="n2"}', values: _x5 1 stale}
      - {series: 'levee_problem{job="levee", instance="n1", kind="servers_partitioned", server="n2"}', values: 1x10}
      - {series: 'levee_problem{job="levee", instance="n1", kind="servers_partitioned", account="A", stream="S"}', values: 1x10}
      - {series: 'levee_problem{job="levee", instance="n1", kind="link_saturated", server="n3"}', values: 1x10}
      - {series: 'levee_problem{job="levee", instance="n2", kind="peer_refused", server="n2"}', values: 1x10}
      - {series: 'levee_problem{job="levee", instance="n3", kind="cluster_block_missing", server="n3"}', values: 1x10}
      - {series: 'levee_problem{job="levee", instance="n2", kind="account_missing", account="A", server="n2"}', values: 1x10}
      - {series: 'levee_problem{job="levee", instance="n1", kind="memory_low", server="n1"}', values: 1x10}
      - {series: 'levee_problem{job="levee", instance="n3", kind="subjects_refused", server="n3"}', values: 1x10}
      - {series: 'levee_problem{job="levee", instance="n3", kind="connections_refused", server="n3"}', values: 1x10}
      - {series: 'levee_problem{job="levee", instance="n3", kind="stream_time_ahead", account="A", stream="S"}', values: 1x10}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="LeveeDiskSlow", job="levee", server="n1"}', value: 1}
          - {labels: '{alertname="LeveeServersPartitioned", job="levee", instance="n1", server="n2"}', value: 1}
          - {labels: '{alertname="LeveeLinkSaturated", job="levee", instance="n1", server="n3"}', value: 1}
          - {labels: '{alertname="LeveePeerRefused", job="levee", instance="n2"}', value: 1}
          - {labels: '{alertname="LeveeClusterBlockMissing", job="levee", instance="n3"}', value: 1}
          - {labels: '{alertname="LeveeAccountMissing", job="levee", account="A"}', value: 1}
          - {labels: '{alertname="LeveeMemoryLow", job="levee", instance="n1"}', value: 1}
          - {labels: '{alertname="LeveeSubjectsRefused", job="levee", instance="n3"}', value: 1}
          - {labels: '{alertname="LeveeConnectionsRefused", job="levee", instance="n3"}', value: 1}
          - {labels: '{alertname="LeveeStreamTimeAhead", job="levee"}', value: 1}
