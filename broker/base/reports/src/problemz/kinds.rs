//! The kinds of problems, apart from those of frontends. Each is in `monitoring.md`, and has an alert and a runbook.

use super::{Kind, Severity};

pub const SERVER_OFFLINE: Kind = error("server_offline", "LeveeServerDown");
pub const SERVER_UNHEALTHY: Kind = warning("server_unhealthy", "LeveeServerUnhealthy");
pub const NO_META_LEADER: Kind = error("no_meta_leader", "LeveeNoMetaLeader");
pub const STREAM_UNAVAILABLE: Kind = error("stream_unavailable", "LeveeStreamsUnavailable");
pub const QUORUM_AT_RISK: Kind = warning("quorum_at_risk", "LeveeQuorumAtRisk");
pub const STREAM_DEGRADED: Kind = warning("stream_degraded", "LeveeStreamsDegraded");
pub const PARTITION_MISSING: Kind = error("partition_missing", "LeveePartitionMissing");
pub const PARTITIONS_DIFFER: Kind = warning("partitions_differ", "LeveePartitionsDiffer");
pub const CLOCK_WRONG: Kind = warning("clock_wrong", "LeveeClockWrong");
pub const CERTIFICATE_EXPIRING: Kind = warning("certificate_expiring", "LeveeCertificateExpiring");
pub const CERTIFICATE_EXPIRED: Kind = error("certificate_expired", "LeveeCertificateExpired");

pub const DISK_FULL: Kind = error("disk_full", "LeveeDiskFull");
pub const DISK_FILLING: Kind = warning("disk_filling", "LeveeDiskFilling");
pub const STORAGE_LIMIT_NEAR: Kind = warning("storage_limit_near", "LeveeStorageLimitNear");
pub const STORAGE_LIMIT_REACHED: Kind = error("storage_limit_reached", "LeveeStorageLimitReached");
pub const ACCOUNT_LIMIT_REACHED: Kind = error("account_limit_reached", "LeveeAccountLimitReached");
pub const DEAD_LETTERS_WAITING: Kind = warning("dead_letters_waiting", "LeveeDeadLettersWaiting");
pub const COPIES_WAITING: Kind = warning("copies_waiting", "LeveeCopiesWaiting");
pub const TRANSACTION_BLOCKING: Kind = warning("transaction_blocking", "LeveeTransactionBlocking");
pub const CORRUPTION: Kind = error("corruption", "LeveeCorruptionUnresolved");
pub const RESTORE_UNFINISHED: Kind = error("restore_unfinished", "LeveeRestoreUnfinished");
pub const BACKUP_TOO_OLD: Kind = warning("backup_too_old", "LeveeBackupTooOld");
pub const BACKUP_DAMAGED: Kind = warning("backup_damaged", "LeveeBackupDamaged");

pub const TIER_UNREACHABLE: Kind = error("tier_unreachable", "LeveeTierUnreachable");
pub const TIER_UPLOADS_LAGGING: Kind = warning("tier_uploads_lagging", "LeveeTierUploadsLagging");
pub const TIER_OBJECT_DAMAGED: Kind = error("tier_object_damaged", "LeveeTierObjectDamaged");
pub const TIER_DELETIONS_SUSPENDED: Kind = warning("tier_deletions_suspended", "LeveeTierDeletionsSuspended");
pub const TIER_NOT_OWNED: Kind = error("tier_not_owned", "LeveeTierNotOwned");
pub const TIER_SETTINGS_DIFFER: Kind = warning("tier_settings_differ", "LeveeTierSettingsDiffer");

pub const LINK_DOWN: Kind = error("link_down", "LeveeLinkDown");
pub const LEAF_LINK_DOWN: Kind = error("leaf_link_down", "LeveeLeafLinkDown");
pub const CLUSTER_GATEWAY_DOWN: Kind = error("cluster_gateway_down", "LeveeClusterGatewayDown");
pub const BUCKET_SHADOWED: Kind = warning("bucket_shadowed", "LeveeBucketShadowed");
pub const MIRROR_BROKEN: Kind = error("mirror_broken", "LeveeMirrorBroken");
pub const REPLICATION_LAGGING: Kind = warning("replication_lagging", "LeveeReplicationLagging");
pub const STREAM_FENCED: Kind = error("stream_fenced", "LeveeStreamFenced");

pub const TWO_ORIGINS: Kind = error("two_origins", "LeveeTwoOrigins");
pub const SERVERS_PARTITIONED: Kind = warning("servers_partitioned", "LeveeServersPartitioned");
pub const PEER_REFUSED: Kind = error("peer_refused", "LeveePeerRefused");
pub const CLUSTER_BLOCK_MISSING: Kind = error("cluster_block_missing", "LeveeClusterBlockMissing");
pub const ACCOUNT_MISSING: Kind = error("account_missing", "LeveeAccountMissing");
pub const STREAM_UNPROTECTED: Kind = warning("stream_unprotected", "LeveeStreamUnprotected");
pub const CLIENTS_MISDIRECTED: Kind = warning("clients_misdirected", "LeveeClientsMisdirected");
pub const SETTING_INEFFECTIVE: Kind = warning("setting_ineffective", "LeveeSettingIneffective");
pub const RELOAD_FAILED: Kind = warning("reload_failed", "LeveeReloadFailed");
pub const RESTART_WILL_FAIL: Kind = warning("restart_will_fail", "LeveeRestartWillFail");
pub const CERTIFICATE_UNUSABLE: Kind = warning("certificate_unusable", "LeveeCertificateUnusable");
pub const SETTINGS_DIFFER: Kind = warning("settings_differ", "LeveeSettingsDiffer");
pub const LINK_SATURATED: Kind = warning("link_saturated", "LeveeLinkSaturated");
pub const MEMORY_LOW: Kind = warning("memory_low", "LeveeMemoryLow");
pub const SUBJECTS_REFUSED: Kind = error("subjects_refused", "LeveeSubjectsRefused");
pub const DISK_SLOW: Kind = warning("disk_slow", "LeveeDiskSlow");
pub const DISK_OUTLIER: Kind = warning("disk_outlier", "LeveeDiskSlow");
pub const CONNECTIONS_REFUSED: Kind = warning("connections_refused", "LeveeConnectionsRefused");
pub const STREAM_TIME_AHEAD: Kind = warning("stream_time_ahead", "LeveeStreamTimeAhead");
pub const MESSAGES_POSSIBLY_LOST: Kind = warning("messages_possibly_lost", "LeveeMessagesPossiblyLost");

// What happens to the clients of one stream. None of these makes a cluster unhealthy.
pub const PUBLISHES_REFUSED: Kind = warning("publishes_refused", "LeveePublishesRefused");
pub const UNREAD_MESSAGES_REMOVED: Kind = warning("unread_messages_removed", "LeveeUnreadMessagesRemoved");
pub const CONSUMER_DEAD_LETTERING: Kind = warning("consumer_dead_lettering", "LeveeConsumerDeadLettering");

// The alerts of these compute the same condition from other metrics.
pub const FSYNCS_SLOW: Kind = warning("fsyncs_slow", "LeveeSlowFsync");
pub const COMMITS_SLOW: Kind = warning("commits_slow", "LeveeSlowCommits");
pub const FREQUENT_ELECTIONS: Kind = warning("frequent_elections", "LeveeFrequentElections");
pub const UPGRADE_UNFINISHED: Kind = warning("upgrade_unfinished", "LeveeUpgradeUnfinished");
pub const CORRUPTION_FOUND: Kind = warning("corruption_found", "LeveeCorruptionFound");
pub const CONSUMER_LAGGING: Kind = warning("consumer_lagging", "LeveeConsumerLagging");
pub const COPIES_DROPPED: Kind = warning("copies_dropped", "LeveeCopiesDropped");
pub const SLOW_CONSUMERS: Kind = warning("slow_consumers", "LeveeSlowConsumers");
pub const METRICS_OMITTED: Kind = warning("metrics_omitted", "LeveeMetricsOmitted");
pub const LEAF_LINKS_CUT_OFF: Kind = warning("leaf_links_cut_off", "LeveeLeafLinksCutOff");

/// The warnings during which an operator must not stop another server.
pub(super) const LOST_REDUNDANCY: [Kind; 5] =
    [SERVER_UNHEALTHY, QUORUM_AT_RISK, STREAM_DEGRADED, SERVERS_PARTITIONED, DISK_OUTLIER];

/// A kind that loses data or blocks clients.
#[must_use]
pub const fn error(name: &'static str, runbook: &'static str) -> Kind {
    Kind { name, severity: Severity::Error, runbook }
}

/// A kind that can become an error.
#[must_use]
pub const fn warning(name: &'static str, runbook: &'static str) -> Kind {
    Kind { name, severity: Severity::Warning, runbook }
}
