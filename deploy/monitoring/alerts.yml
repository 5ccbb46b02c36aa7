# Alerting rules for Levee. Each scrape job is one cluster. `promtool test rules alerts.test.yml` tests them.
#
# A rule on `levee_problem` fires for the problems that `levee status` and the console show. The other rules watch connectors,
# or rates and trends, which the servers also list with the thresholds that are shipped here.
#
# The links lead to the manual as the Debian package installs it. Replace their prefix if you serve it elsewhere.
groups:
  - name: levee-cluster
    rules:
      - alert: LeveeServerDown
        expr: |
          up{job=~"levee.*", job!~"levee-connect(-.*)?"} == 0
          or (
            max by (job, instance) (
              label_replace(max by (job, server) (levee_problem{kind="server_offline"}), "instance", "$1", "server", "(.*)")
            )
            unless on (job, instance) label_replace(max by (job, server_name) (levee_build_info), "instance", "$1", "server_name", "(.*)")
            unless on (job) up == 0
          )
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Server {{ $labels.instance }} does not respond to scrapes."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveeserverdown

      - alert: LeveePeerRefused
        expr: max by (job, instance) (levee_problem{kind="peer_refused"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Server {{ $labels.instance }} and another server refuse each other, and may be separate clusters."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveepeerrefused

      - alert: LeveeClusterBlockMissing
        expr: max by (job, instance) (levee_problem{kind="cluster_block_missing"})
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Server {{ $labels.instance }} belongs to a cluster, but its configuration has no cluster block."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveeclusterblockmissing

      - alert: LeveeAccountMissing
        expr: max by (job, account) (levee_problem{kind="account_missing"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Account {{ $labels.account }} has streams, but a server lacks the account or gives it no JetStream."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveeaccountmissing

      - alert: LeveeServersPartitioned
        expr: |
          levee_member_connected == 0
          and on (job, server) label_replace(levee_build_info, "server", "$1", "server_name", "(.*)")
          or on (job, instance, server) max without (kind, severity) (levee_problem{kind="servers_partitioned", stream=""})
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.instance }} is not connected to {{ $labels.server }}, although both run."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveeserverspartitioned

      - alert: LeveeLinkSaturated
        expr: max by (job, instance, server) (levee_problem{kind="link_saturated"})
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Round trips between {{ $labels.instance }} and {{ $labels.server }} take half a second or longer."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveelinksaturated

      - alert: LeveeServerUnhealthy
        expr: max without (kind, severity, server, account, stream) (levee_problem{kind="server_unhealthy"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.instance }} fails its health check."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveeserverunhealthy

      - alert: LeveeNoMetaLeader
        expr: max by (job) (levee_problem{kind="no_meta_leader"}) unless on (job) levee_meta_has_leader == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Cluster {{ $labels.job }} has no meta leader, so streams cannot be created, changed or deleted."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveenometaleader

      - alert: LeveeStreamsUnavailable
        expr: |
          count by (job) (max by (job, account, stream) (
            levee_problem{kind="stream_unavailable"}
            unless on (job, instance) (levee_meta_has_leader == 0 and on (job) levee_meta_has_leader == 1)
          ))
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "At least {{ $value }} streams of cluster {{ $labels.job }} are unavailable."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveestreamsunavailable

      - alert: LeveeQuorumAtRisk
        expr: count by (job) (max by (job, account, stream) (levee_problem{kind="quorum_at_risk"}))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "At least {{ $value }} Raft groups of cluster {{ $labels.job }} lose their quorum if one more server fails."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveequorumatrisk

      - alert: LeveeStreamsDegraded
        expr: count by (job) (max by (job, account, stream) (levee_problem{kind="stream_degraded"}))
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "At least {{ $value }} streams of cluster {{ $labels.job }} have a replica that is missing or behind."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveestreamsdegraded

      - alert: LeveePartitionMissing
        expr: max by (job, account, stream) (levee_problem{kind="partition_missing"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Stream {{ $labels.stream }} lacks a partition for some of its keys."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveepartitionmissing

      - alert: LeveePartitionsDiffer
        expr: max by (job, account, stream) (levee_problem{kind="partitions_differ"})
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The partitions of stream {{ $labels.stream }} have different configurations."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveepartitionsdiffer

      - alert: LeveeReplicaLagging
        expr: |
          max by (job, server) (levee_replica_lag_max_entries and on (job, instance, server) levee_member_connected == 1) > 1000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.server }} is {{ $value }} log entries behind a stream leader."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveereplicalagging

      - alert: LeveeFrequentElections
        expr: |
          sum by (job) (increase(levee_raft_elections_total[15m]))
          / (sum by (job) (levee_stream_replicas) + count by (job) (levee_meta_has_leader)) > 6
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The average Raft group of cluster {{ $labels.job }} had {{ $value | humanize }} elections in 15 minutes."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveefrequentelections

      - alert: LeveeSlowCommits
        expr: histogram_quantile(0.99, rate(levee_raft_commit_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One commit in 100 on {{ $labels.instance }} takes {{ $value | humanizeDuration }} or longer."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveeslowcommits

      - alert: LeveeClockWrong
        expr: max by (job, instance) (levee_problem{kind="clock_wrong"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from those of other servers by more than a minute."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveeclockwrong

      - alert: LeveeStreamTimeAhead
        expr: count by (job) (max by (job, account, stream) (levee_problem{kind="stream_time_ahead"}))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The time of at least {{ $value }} streams of cluster {{ $labels.job }} is ahead of the clocks."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveestreamtimeahead

      - alert: LeveeCertificateExpiring
        expr: |
          levee_certificate_expiry_timestamp_seconds - time()
            and on (job, instance, file) levee_problem{kind=~"certificate_expiring|certificate_expired"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The certificate {{ $labels.file }} on {{ $labels.instance }} has {{ $value | humanizeDuration }} left."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveecertificateexpiring

      - alert: LeveeCertificateExpired
        expr: max without (kind, severity, server) (levee_problem{kind="certificate_expired"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The certificate {{ $labels.file }} on {{ $labels.instance }} has expired."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveecertificateexpired

      - alert: LeveeUpgradeUnfinished
        expr: |
          count by (job) (count by (job, version) (levee_build_info)) > 1
          or max by (job) (levee_feature_level) < min by (job) (levee_feature_level_supported)
        for: 1d
        labels: {severity: info}
        annotations:
          summary: "Cluster {{ $labels.job }} runs several versions, or its upgrade is not finalized."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveeupgradeunfinished

  - name: levee-storage
    rules:
      - alert: LeveeDiskFull
        expr: max without (kind, severity, server) (levee_problem{kind="disk_full"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Server {{ $labels.instance }} refuses publishes because its disk is full."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveediskfull

      - alert: LeveeDiskFilling
        expr: |
          levee_storage_disk_free_bytes / levee_storage_disk_size_bytes and on (job, instance) levee_problem{kind="disk_filling"}
          or (
            levee_storage_disk_free_bytes / levee_storage_disk_size_bytes < 0.4
            and predict_linear(levee_storage_disk_free_bytes[1h], 4 * 3600) < 0
          )
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is filling up, and has {{ $value | humanizePercentage }} free."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveediskfilling

      - alert: LeveeMemoryLow
        expr: max by (job, instance) (levee_problem{kind="memory_low"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The streams of {{ $labels.instance }} take over half of its memory."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveememorylow

      - alert: LeveeSubjectsRefused
        expr: max by (job, instance) (levee_problem{kind="subjects_refused"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is low on memory, and refuses new subjects."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveesubjectsrefused

      - alert: LeveeStorageLimitNear
        expr: max without (kind, severity, server) (levee_problem{kind=~"storage_limit_near|storage_limit_reached"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The streams on {{ $labels.instance }} use more than 90% of max_file or max_mem."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveestoragelimitnear

      - alert: LeveeStorageLimitReached
        expr: max without (kind, severity, server) (levee_problem{kind="storage_limit_reached"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Server {{ $labels.instance }} refuses publishes because its streams have reached max_file or max_mem."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveestoragelimitreached

      - alert: LeveeAccountLimitReached
        expr: max by (job, account) (levee_problem{kind="account_limit_reached"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Account {{ $labels.account }} has reached its storage limit, and its streams refuse publishes."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveeaccountlimitreached

      - alert: LeveeDiskSlow
        expr: max by (job, server) (levee_problem{kind=~"disk_slow|disk_outlier"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Writes to the disk of {{ $labels.server }} take half a second or longer."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveediskslow

      - alert: LeveeSlowFsync
        expr: histogram_quantile(0.99, rate(levee_storage_fsync_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One fsync in 100 on {{ $labels.instance }} takes {{ $value | humanizeDuration }} or longer."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveeslowfsync

      - alert: LeveeCorruptionFound
        expr: increase(levee_corruption_found_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.instance }} has found corrupt data on its disk."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveecorruptionfound

      - alert: LeveeCorruptionUnresolved
        expr: max without (kind, severity, server, account, stream) (levee_problem{kind="corruption"})
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "Server {{ $labels.instance }} has corrupt replicas that it cannot repair by itself."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveecorruptionunresolved

      - alert: LeveeTierUnreachable
        expr: max without (kind, severity, server, account, stream) (levee_problem{kind="tier_unreachable"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Server {{ $labels.instance }} cannot use the object store."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveetierunreachable

      - alert: LeveeTierUploadsLagging
        expr: max without (kind, severity, server, account, stream) (levee_problem{kind="tier_uploads_lagging"})
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Uploads of server {{ $labels.instance }} to the object store fail, or are far behind."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveetieruploadslagging

      - alert: LeveeTierReadsFailing
        expr: increase(levee_tier_request_errors_total{operation="get", kind="unavailable"}[2m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.instance }} cannot read from the object store."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveetierreadsfailing

      - alert: LeveeTierObjectDamaged
        expr: max without (kind, severity) (levee_problem{kind="tier_object_damaged"})
        labels: {severity: critical}
        annotations:
          summary: "Server {{ $labels.instance }} has found a missing or corrupt object in the object store."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveetierobjectdamaged

      - alert: LeveeTierDeletionsSuspended
        expr: max without (kind, severity, server) (levee_problem{kind="tier_deletions_suspended"})
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The cluster of server {{ $labels.instance }} is not the only owner of its tiered objects."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveetierdeletionssuspended

      - alert: LeveeTierNotOwned
        expr: max without (kind, severity, server) (levee_problem{kind="tier_not_owned"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Another cluster has adopted the tiered objects of server {{ $labels.instance }}, or it has the wrong object store."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveetiernotowned

      - alert: LeveeTierSettingsDiffer
        expr: max without (kind, severity, server) (levee_problem{kind="tier_settings_differ"})
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Other servers do not use the object store of server {{ $labels.instance }}."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveetiersettingsdiffer

      - alert: LeveeBackupTooOld
        expr: min by (job) (levee_backup_age_seconds) and on (job) levee_problem{kind="backup_too_old"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The last complete backup is {{ $value | humanizeDuration }} old."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveebackuptooold

      - alert: LeveeBackupDamaged
        expr: max by (job) (levee_problem{kind="backup_damaged"})
        labels: {severity: warning}
        annotations:
          summary: "The last backup of cluster {{ $labels.job }} that was verified is damaged."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveebackupdamaged

      - alert: LeveeRestoreUnfinished
        expr: count by (job) (max by (job, account, stream) (levee_problem{kind="restore_unfinished"}))
        for: 1h
        labels: {severity: critical}
        annotations:
          summary: "At least {{ $value }} streams of cluster {{ $labels.job }} are not completely restored."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveerestoreunfinished

  - name: levee-clients
    rules:
      - alert: LeveeConnectionsRefused
        expr: max by (job, instance) (levee_problem{kind="connections_refused"})
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.instance }} refuses connections at a limit."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveeconnectionsrefused

      - alert: LeveeConsumerLagging
        expr: |
          max by (job, account, stream, consumer) (levee_consumer_lag_seconds unless levee_consumer_paused) > 900
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Consumer {{ $labels.consumer }} of stream {{ $labels.stream }} is {{ $value | humanizeDuration }} behind."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveeconsumerlagging

      - alert: LeveePublishesRefused
        expr: max by (job, account, stream) (levee_problem{kind="publishes_refused"})
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Stream {{ $labels.stream }} refuses publishes."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveepublishesrefused

      - alert: LeveeUnreadMessagesRemoved
        expr: max by (job, account, stream) (levee_problem{kind="unread_messages_removed"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The limits of stream {{ $labels.stream }} have removed unread messages."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveeunreadmessagesremoved

      - alert: LeveeMessagesPossiblyLost
        expr: max by (job, account, stream) (levee_problem{kind="messages_possibly_lost"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Stream {{ $labels.stream }} may have lost acknowledged messages that were not synced."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveemessagespossiblylost

      - alert: LeveeConsumerDeadLettering
        expr: max by (job, account, stream) (levee_problem{kind="consumer_dead_lettering"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Messages of stream {{ $labels.stream }} have become dead letters."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveeconsumerdeadlettering

      - alert: LeveeDeadLettersWaiting
        expr: max by (job, account, stream) (levee_problem{kind="dead_letters_waiting"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A consumer of stream {{ $labels.stream }} cannot store its dead letters."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveedeadletterswaiting

      - alert: LeveeCopiesWaiting
        expr: max by (job, account, stream) (levee_problem{kind="copies_waiting"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The republished copies of stream {{ $labels.stream }} are not being stored."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveecopieswaiting

      - alert: LeveeTransactionBlocking
        expr: max by (job, account, stream) (levee_problem{kind="transaction_blocking"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "An open Kafka transaction holds back the readers of stream {{ $labels.stream }}."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveetransactionblocking

      - alert: LeveeCopiesDropped
        expr: increase(levee_copies_dropped_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "Server {{ $labels.instance }} has dropped messages that a stream should have captured."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveecopiesdropped

      - alert: LeveeSlowConsumers
        expr: increase(levee_slow_consumers_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.instance }} has disconnected clients that read too slowly."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveeslowconsumers

      - alert: LeveeMetricsOmitted
        expr: levee_metrics_omitted > 0
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "Server {{ $labels.instance }} exports no series for {{ $value }} of its {{ $labels.kind }}s."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveemetricsomitted

  - name: levee-sites-and-gateway
    rules:
      - alert: LeveeLinkDown
        expr: max by (job, site) (levee_problem{kind="link_down"}) unless on (job, site) levee_link_up == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Cluster {{ $labels.job }} does not reach site {{ $labels.site }}."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveelinkdown

      - alert: LeveeMirrorBroken
        expr: max by (job, account, stream, site, remote_stream) (levee_problem{kind="mirror_broken"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Stream {{ $labels.stream }} cannot copy from {{ $labels.remote_stream }}."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveemirrorbroken

      - alert: LeveeReplicationLagging
        expr: |
          max by (job, account, stream, site, remote_stream) (
            levee_problem{kind=~"replication_lagging|mirror_broken", site!=""}
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Replication between stream {{ $labels.stream }} and {{ $labels.remote_stream }} of site {{ $labels.site }} is behind, or not connected."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveereplicationlagging

      - alert: LeveeStreamUnprotected
        expr: count by (job, site) (max by (job, account, stream, site) (levee_problem{kind="stream_unprotected"}))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "At least {{ $value }} streams of cluster {{ $labels.job }} lack their standby in site {{ $labels.site }}."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveestreamunprotected

      - alert: LeveeStreamFenced
        expr: count by (job, site) (max by (job, account, stream, site) (levee_problem{kind="stream_fenced"}))
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "At least {{ $value }} streams of cluster {{ $labels.job }} refuse writes, because site {{ $labels.site }} has taken over."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveestreamfenced

      - alert: LeveeClientsMisdirected
        expr: max by (job, account, stream) (levee_problem{kind="clients_misdirected"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Clients of account {{ $labels.account }} use cluster {{ $labels.job }}, which does not take their writes."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveeclientsmisdirected

      - alert: LeveeTwoOrigins
        expr: max by (job, account, stream, site) (levee_problem{kind="two_origins"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Stream {{ $labels.stream }} accepts writes both in cluster {{ $labels.job }} and in site {{ $labels.site }}."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveetwoorigins

      - alert: LeveeTriggerSuspended
        expr: max by (job, account, bus, trigger) (levee_problem{kind="trigger_suspended"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Trigger {{ $labels.trigger }} of bus {{ $labels.bus }} is suspended: its author has no access, or it exceeds a limit."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveetriggersuspended

      - alert: LeveeHookSuspended
        expr: max by (job, account, hook) (levee_problem{kind="hook_suspended"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Hook {{ $labels.hook }} refuses events, because its author has no access."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveehooksuspended

      - alert: LeveeTriggersNotRunning
        expr: max by (job, account, bus) (levee_problem{kind="triggers_not_running"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "No server runs the triggers and schedules of bus {{ $labels.bus }}."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveetriggersnotrunning

      - alert: LeveeTriggerFailing
        expr: max by (job, account, bus, trigger) (levee_problem{kind="trigger_failing"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Trigger {{ $labels.trigger }} of bus {{ $labels.bus }} delivers no events."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveetriggerfailing

      - alert: LeveeTriggerDeadLettering
        expr: |
          sum by (job, account, bus, trigger) (increase(levee_trigger_events_total{result="dead_lettered"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Trigger {{ $labels.trigger }} of bus {{ $labels.bus }} sends events to its dead-letter sink."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveetriggerdeadlettering

  - name: levee-mqtt-leaves-and-connectors
    rules:
      - alert: LeveeKafkaFailing
        expr: max by (job, account) (levee_problem{kind="kafka_failing"})
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "Kafka clients cannot use their groups, or cannot reach a server."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveekafkafailing

      # The group lacks more records than its topic has got in the last 15 minutes.
      - alert: LeveeKafkaGroupLagging
        expr: |
          max by (job, account, group, topic) (levee_kafka_group_lag)
          > on (job, account, topic) group_left ()
          (
            max by (job, account, topic) (levee_kafka_topic_end_offset)
            - max by (job, account, topic) (levee_kafka_topic_end_offset offset 15m) >= 0
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Kafka group {{ $labels.group }} is more than 15 minutes behind in topic {{ $labels.topic }}."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveekafkagrouplagging

      - alert: LeveeMqttFailing
        expr: max by (job, account) (levee_problem{kind="mqtt_failing"})
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "MQTT clients of account {{ $labels.account }} are refused or disconnected, because its streams fail."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveemqttfailing

      - alert: LeveeMqttMessagesRefused
        expr: max by (job, account) (levee_problem{kind="mqtt_messages_refused"})
        labels: {severity: warning}
        annotations:
          summary: "Messages of MQTT clients of account {{ $labels.account }} were refused and dropped."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveemqttmessagesrefused

      - alert: LeveeMqttUnconfirmed
        expr: max by (job, account, bus) (levee_problem{kind="mqtt_unconfirmed"})
        labels: {severity: warning}
        annotations:
          summary: "Bus {{ $labels.bus }} gets MQTT messages that are acknowledged before it has them."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveemqttunconfirmed

      - alert: LeveeMqttClientsRejected
        expr: |
          60 * sum by (job, reason) (rate(
            levee_mqtt_disconnects_total{reason=~"Authentication Failure|Duplicate Client ID|Maximum .*|Protocol Violation|Storage Failure"}[5m]
          )) > 10
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Cluster {{ $labels.job }} closes {{ $value | humanize }} MQTT connections a minute: {{ $labels.reason }}."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveemqttclientsrejected

      - alert: LeveeLeafLinkDown
        expr: max without (kind, severity, server) (levee_problem{kind="leaf_link_down"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Server {{ $labels.instance }} has no leaf link to {{ $labels.hub }}."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveeleaflinkdown

      - alert: LeveeLeafLinksCutOff
        expr: increase(levee_leaf_slow_consumers_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.instance }} has closed leaf links that were too slow."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveeleaflinkscutoff

      - alert: LeveeConnectorDown
        expr: up{job=~"levee-connect(-.*)?"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The connector process {{ $labels.instance }} does not respond to scrapes."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveeconnectordown

      - alert: LeveeConnectorFailing
        expr: |
          (min by (job, connector) (levee_connect_healthy) == 0 or max by (job, connector) (levee_connect_active) == 0)
          unless on (job, connector) levee_connect_gap == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Connector {{ $labels.connector }} is failing, or no instance runs it."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveeconnectorfailing

      - alert: LeveeConnectorStoppedAtGap
        expr: max by (job, connector) (levee_connect_gap) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Connector {{ $labels.connector }} has stopped, because its source has lost or replaced data."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveeconnectorstoppedatgap

      - alert: LeveeConnectorDeadLettering
        expr: sum by (job, connector) (increase(levee_connect_dead_letters_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Connector {{ $labels.connector }} stores records as dead letters."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveeconnectordeadlettering

  - name: levee-super-clusters
    rules:
      - alert: LeveeClusterGatewayDown
        expr: max without (kind, severity) (levee_problem{kind="cluster_gateway_down"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Server {{ $labels.instance }} reports that messages between clusters are lost."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveeclustergatewaydown

      - alert: LeveeSettingIneffective
        expr: max without (kind, severity) (levee_problem{kind="setting_ineffective"})
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has a key or a permission that can never match."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveesettingineffective

      - alert: LeveeReloadFailed
        expr: max without (instance, kind, severity) (levee_problem{kind="reload_failed"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.server }} could not reload, and keeps its old settings."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveereloadfailed

      - alert: LeveeRestartWillFail
        expr: max without (instance, kind, severity) (levee_problem{kind="restart_will_fail"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.server }} would fail after a restart with its current files."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveerestartwillfail

      - alert: LeveeCertificateUnusable
        expr: max without (instance, kind, severity) (levee_problem{kind="certificate_unusable"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A certificate of {{ $labels.server }} will be refused at the next connection."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveecertificateunusable

      - alert: LeveeSettingsDiffer
        expr: max without (instance, kind, severity) (levee_problem{kind="settings_differ"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.server }} differs from other servers in settings that they must share."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveesettingsdiffer

      - alert: LeveeBucketShadowed
        expr: max without (kind, severity) (levee_problem{kind="bucket_shadowed"})
        labels: {severity: warning}
        annotations:
          summary: "Cluster {{ $labels.remote_cluster }} has a bucket of the name {{ $labels.stream }} too."
          runbook_url: file:///usr/share/doc/levee/reference/runbooks.md#leveebucketshadowed
