//! The names of metrics and their label values. Operators depend on them: add, never rename.

/// Open client connections.
pub const CONNECTIONS: &str = "levee_connections";
/// Client connections since the start.
pub const CONNECTIONS_TOTAL: &str = "levee_connections_total";
/// Subscriptions of open connections.
pub const SUBSCRIPTIONS: &str = "levee_subscriptions";
/// Messages that clients published.
pub const IN_MSGS: &str = "levee_in_msgs_total";
/// Bytes that clients published.
pub const IN_BYTES: &str = "levee_in_bytes_total";
/// Messages delivered to clients.
pub const OUT_MSGS: &str = "levee_out_msgs_total";
/// Bytes delivered to clients.
pub const OUT_BYTES: &str = "levee_out_bytes_total";
/// Clients disconnected for being slow.
pub const SLOW_CONSUMERS: &str = "levee_slow_consumers_total";
/// Clients disconnected for not answering PING.
pub const STALE_CONNECTIONS: &str = "levee_stale_connections_total";
/// Times that a producer was stalled for a slow client.
pub const STALLS: &str = "levee_stalls_total";
/// Connected nodes.
pub const PEERS: &str = "levee_peers";
/// Messages routed to a node, by its name.
pub const PEER_SENT: &str = "levee_peer_sent_msgs_total";
/// Messages that a node routed here, by its name.
pub const PEER_RECEIVED: &str = "levee_peer_received_msgs_total";
/// Messages not routed to a node because it was too far behind.
pub const PEER_DROPPED: &str = "levee_peer_dropped_msgs_total";
/// Bytes queued for a node.
pub const PEER_PENDING: &str = "levee_peer_pending_bytes";

/// Publishes of other nodes' clients refused because a stream's queue was full.
pub const FORWARDS_REFUSED: &str = "levee_forwarded_publishes_refused_total";
/// The server's own messages, such as republished copies, that it gave up sending to the stream that captures them.
pub const COPIES_DROPPED: &str = "levee_copies_dropped_total";

/// Spans that the OpenTelemetry collector accepted.
pub const SPANS_EXPORTED: &str = "levee_spans_exported_total";
/// Spans that were dropped because the collector was unreachable or too slow.
pub const SPANS_DROPPED: &str = "levee_spans_dropped_total";

/// Messages stored as dead letters.
pub const DEAD_LETTERS: &str = "levee_dead_letters_total";

/// Streams that this server leads.
pub const STREAM_LEADERS: &str = "levee_stream_leaders";
/// Streams led here whose leader tags prefer another replica.
pub const LEADERS_MISPLACED: &str = "levee_stream_leaders_misplaced";
/// Leaderships that this server transferred by itself, by reason.
pub const LEADER_TRANSFERS: &str = "levee_leader_transfers_total";
/// The reason of a transfer that follows `levee.leader_tags`.
pub const REASON_TAGS: &str = "leader_tags";
/// The reason of a transfer that evens out leader counts.
pub const REASON_BALANCE: &str = "balance";

/// Replicas that have lost data and are being rebuilt.
pub const REBUILDS_RUNNING: &str = "levee_rebuilds_running";
/// Replicas that have lost data and cannot be rebuilt now.
pub const REBUILDS_BLOCKED: &str = "levee_rebuilds_blocked";
/// Completed rebuilds.
pub const REBUILDS: &str = "levee_rebuilds_total";

/// Whether a scrub is running.
pub const SCRUB_RUNNING: &str = "levee_scrub_running";
/// Completed scrubs of all data.
pub const SCRUB_PASSES: &str = "levee_scrub_passes_total";
/// When the last of them ended, or 0.
pub const SCRUB_LAST_COMPLETED: &str = "levee_scrub_last_completed_timestamp_seconds";
/// Bytes that scrubs verified against their checksums.
pub const SCRUB_BYTES: &str = "levee_scrub_verified_bytes_total";
/// Corrupt database files that scrubs found.
pub const SCRUB_CORRUPT_FILES: &str = "levee_scrub_corrupt_files_total";
/// Differences between replicas.
pub const SCRUB_MISMATCHES: &str = "levee_scrub_mismatches_total";
/// Blocks, records and tables that were found corrupt.
pub const CORRUPTION_FOUND: &str = "levee_corruption_found_total";
/// Those that were repaired in place.
pub const CORRUPTION_REPAIRED: &str = "levee_corruption_repaired_total";
/// Problems of this server's replicas that are not resolved.
pub const CORRUPTION_UNRESOLVED: &str = "levee_corruption_unresolved";

/// Writes that the store rejected for lack of space. The store updates it.
pub const DISK_FULL: &str = "levee_storage_disk_full_refusals_total";
/// Whether the store failed. The store updates it.
pub const STORAGE_FAILED: &str = "levee_storage_failed";

/// When a certificate in use expires, by its file.
pub const CERTIFICATE_EXPIRY: &str = "levee_certificate_expiry_timestamp_seconds";
