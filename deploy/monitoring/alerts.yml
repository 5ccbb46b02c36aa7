# Alerting rules for Levee. Each scrape job is one cluster. `promtool test rules alerts.test.yml` tests them.
#
# The links lead to the manual as the Debian package installs it. Replace their prefix if you serve it elsewhere.
groups:
  - name: levee-cluster
    rules:
      - alert: LeveeServerDown
        expr: up{job=~"levee.*"} == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Server {{ $labels.instance }} does not respond to scrapes."
          runbook_url: file:///usr/share/doc/levee/runbooks.md#leveeserverdown

      - alert: LeveeServersPartitioned
        expr: |
          levee_member_connected == 0
          and on (job, server) label_replace(levee_build_info, "server", "$1", "server_name", "(.*)")
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.instance }} is not connected to {{ $labels.server }}, although both run."
          runbook_url: file:///usr/share/doc/levee/runbooks.md#leveeserverspartitioned

      - alert: LeveeServerUnhealthy
        expr: levee_healthy == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.instance }} fails its health check."
          runbook_url: file:///usr/share/doc/levee/runbooks.md#leveeserverunhealthy

      - alert: LeveeNoMetaLeader
        expr: max by (job) (levee_meta_has_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Cluster {{ $labels.job }} has no meta leader, so streams cannot be created, changed or deleted."
          runbook_url: file:///usr/share/doc/levee/runbooks.md#leveenometaleader

      - alert: LeveeStreamsUnavailable
        expr: |
          min by (job) (levee_streams_without_quorum) > 0
          or max by (job) (levee_stream_replicas{role="leaderless"} and on (job, instance) levee_meta_has_leader == 1) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} streams of cluster {{ $labels.job }} have no quorum or no leader."
          runbook_url: file:///usr/share/doc/levee/runbooks.md#leveestreamsunavailable

      - alert: LeveeQuorumAtRisk
        expr: sum by (job) (levee_streams_quorum_at_risk + levee_meta_quorum_at_risk) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} Raft groups of cluster {{ $labels.job }} lose their quorum if one more server fails."
          runbook_url: file:///usr/share/doc/levee/runbooks.md#leveequorumatrisk

      - alert: LeveeReplicaLagging
        expr: |
          max by (job, server) (levee_replica_lag_max_entries and on (job, instance, server) levee_member_connected == 1) > 1000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.server }} is {{ $value }} log entries behind a stream leader."
          runbook_url: file:///usr/share/doc/levee/runbooks.md#leveereplicalagging

      - alert: LeveeFrequentElections
        expr: |
          sum by (job) (increase(levee_raft_elections_total[15m]))
          / (sum by (job) (levee_stream_replicas) + count by (job) (levee_meta_has_leader)) > 6
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The average Raft group of cluster {{ $labels.job }} had {{ $value | humanize }} elections in 15 minutes."
          runbook_url: file:///usr/share/doc/levee/runbooks.md#leveefrequentelections

      - alert: LeveeSlowCommits
        expr: histogram_quantile(0.99, rate(levee_raft_commit_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One commit in 100 on {{ $labels.instance }} takes {{ $value | humanizeDuration }} or longer."
          runbook_url: file:///usr/share/doc/levee/runbooks.md#leveeslowcommits

      - alert: LeveeCertificateExpiring
        expr: levee_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The certificate {{ $labels.file }} on {{ $labels.instance }} has {{ $value | humanizeDuration }} left."
          runbook_url: file:///usr/share/doc/levee/runbooks.md#leveecertificateexpiring

      - alert: LeveeUpgradeUnfinished
        expr: |
          count by (job) (count by (job, version) (levee_build_info)) > 1
          or max by (job) (levee_feature_level) < min by (job) (levee_feature_level_supported)
        for: 1d
        labels: {severity: info}
        annotations:
          summary: "Cluster {{ $labels.job }} runs several versions, or its upgrade is not finalized."
          runbook_url: file:///usr/share/doc/levee/runbooks.md#leveeupgradeunfinished

  - name: levee-storage
    rules:
      - alert: LeveeDiskFull
        expr: levee_storage_disk_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Server {{ $labels.instance }} refuses publishes because its disk is full."
          runbook_url: file:///usr/share/doc/levee/runbooks.md#leveediskfull

      - alert: LeveeDiskFilling
        expr: |
          levee_storage_disk_free_bytes / levee_storage_disk_size_bytes < 0.1
          or (
            levee_storage_disk_free_bytes / levee_storage_disk_size_bytes < 0.4
            and predict_linear(levee_storage_disk_free_bytes[1h], 4 * 3600) < 0
          )
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is filling up, and has {{ $value | humanizePercentage }} free."
          runbook_url: file:///usr/share/doc/levee/runbooks.md#leveediskfilling

      - alert: LeveeStorageLimitNear
        expr: |
          nats_varz_jetstream_stats_storage / ignoring (server_id) levee_storage_max_file_bytes > 0.9
          or on (job, instance) nats_varz_jetstream_stats_memory / ignoring (server_id) levee_storage_max_mem_bytes > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The streams on {{ $labels.instance }} use {{ $value | humanizePercentage }} of max_file or max_mem."
          runbook_url: file:///usr/share/doc/levee/runbooks.md#leveestoragelimitnear

      - alert: LeveeSlowFsync
        expr: histogram_quantile(0.99, rate(levee_storage_fsync_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One fsync in 100 on {{ $labels.instance }} takes {{ $value | humanizeDuration }} or longer."
          runbook_url: file:///usr/share/doc/levee/runbooks.md#leveeslowfsync

      - alert: LeveeCorruptionFound
        expr: increase(levee_corruption_found_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.instance }} has found corrupt data on its disk."
          runbook_url: file:///usr/share/doc/levee/runbooks.md#leveecorruptionfound

      - alert: LeveeCorruptionUnresolved
        expr: levee_corruption_unresolved > 0 or levee_rebuilds_blocked > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "Server {{ $labels.instance }} has corrupt replicas that it cannot repair by itself."
          runbook_url: file:///usr/share/doc/levee/runbooks.md#leveecorruptionunresolved

      - alert: LeveeTierUploadsLagging
        expr: |
          levee_tier_upload_lag_bytes > 2^30
          or levee_tier_upload_lag_bytes > 0
            and on (job, instance) increase(levee_tier_request_errors_total{operation="put"}[5m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.instance }} has {{ $value | humanize1024 }}B that should be in the object store."
          runbook_url: file:///usr/share/doc/levee/runbooks.md#leveetieruploadslagging

      - alert: LeveeTierReadsFailing
        expr: increase(levee_tier_request_errors_total{operation="get", kind="unavailable"}[2m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.instance }} cannot read from the object store."
          runbook_url: file:///usr/share/doc/levee/runbooks.md#leveetierreadsfailing

      - alert: LeveeTierObjectDamaged
        expr: increase(levee_tier_request_errors_total{operation="get", kind=~"missing|corrupt"}[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "Server {{ $labels.instance }} has found a {{ $labels.kind }} object in the object store."
          runbook_url: file:///usr/share/doc/levee/runbooks.md#leveetierobjectdamaged

  - name: levee-clients
    rules:
      - alert: LeveeConsumerLagging
        expr: |
          max by (job, account, stream, consumer) (levee_consumer_lag_seconds unless levee_consumer_paused) > 900
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Consumer {{ $labels.consumer }} of stream {{ $labels.stream }} is {{ $value | humanizeDuration }} behind."
          runbook_url: file:///usr/share/doc/levee/runbooks.md#leveeconsumerlagging

      - alert: LeveeSlowConsumers
        expr: increase(levee_slow_consumers_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.instance }} has disconnected clients that read too slowly."
          runbook_url: file:///usr/share/doc/levee/runbooks.md#leveeslowconsumers

      - alert: LeveeMetricsOmitted
        expr: levee_metrics_omitted > 0
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "Server {{ $labels.instance }} exports no series for {{ $value }} of its {{ $labels.kind }}s."
          runbook_url: file:///usr/share/doc/levee/runbooks.md#leveemetricsomitted

  - name: levee-sites-and-gateway
    rules:
      - alert: LeveeLinkDown
        expr: max by (job, site) (levee_link_up and levee_link_configured) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Cluster {{ $labels.job }} does not reach site {{ $labels.site }}."
          runbook_url: file:///usr/share/doc/levee/runbooks.md#leveelinkdown

      - alert: LeveeReplicationLagging
        expr: |
          max by (job, account, stream, site, remote_stream) (levee_mirror_lag_seconds) > 60
          or max by (job, account, stream, site, remote_stream) (levee_mirror_connected) == 0
          or max by (job, account, stream, site, remote_stream) (levee_standby_lag_seconds) > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Replication between stream {{ $labels.stream }} and {{ $labels.remote_stream }} of site {{ $labels.site }} is behind, or not connected."
          runbook_url: file:///usr/share/doc/levee/runbooks.md#leveereplicationlagging

      - alert: LeveeTriggerSuspended
        expr: max by (job, account, bus, trigger) (levee_trigger_suspended) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Trigger {{ $labels.trigger }} of bus {{ $labels.bus }} is suspended: its author has no access, or it exceeds a limit."
          runbook_url: file:///usr/share/doc/levee/runbooks.md#leveetriggersuspended

      - alert: LeveeTriggerDeadLettering
        expr: |
          sum by (job, account, bus, trigger) (increase(levee_trigger_events_total{result="dead_lettered"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Trigger {{ $labels.trigger }} of bus {{ $labels.bus }} sends events to its dead-letter sink."
          runbook_url: file:///usr/share/doc/levee/runbooks.md#leveetriggerdeadlettering
