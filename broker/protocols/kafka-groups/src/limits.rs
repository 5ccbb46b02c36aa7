//! Limits and timeouts, each with the error for exceeding it.
//!
//! The limits of an account give GROUP_MAX_SIZE_REACHED to members and INVALID_COMMIT_OFFSET_SIZE to commits.

use std::ops::RangeInclusive;

/// Groups per account.
pub const GROUPS_MAX: usize = 10_000;
/// Committed offsets per account.
pub(crate) const OFFSETS_MAX: usize = 500_000;
/// Estimated memory of an account at which new members and offsets are refused.
pub const ADMISSION_BYTES_MAX: usize = 192 << 20;
/// Estimated memory of an account at which existing members and offsets cannot grow either.
pub(crate) const MEMORY_BYTES_MAX: usize = 256 << 20;

/// Members per group, including ids that were issued but not yet used: GROUP_MAX_SIZE_REACHED.
pub const MEMBERS_MAX: usize = 1000;
/// A classic group's members with their metadata and assignments: GROUP_MAX_SIZE_REACHED. Each member lists its topics once
/// for each assignor, so 1,000 members with two assignors and 400 topics take about 32 MiB.
pub const CLASSIC_BYTES_MAX: usize = 48 << 20;
/// The same in the consumer protocol, which stores a topic's name only once.
pub(crate) const CONSUMER_BYTES_MAX: usize = 8 << 20;
/// Partitions that the coordinator assigns in one group: GROUP_MAX_SIZE_REACHED.
pub const PARTITIONS_MAX: usize = 100_000;

/// A group id (INVALID_GROUP_ID), and other ids and names (INVALID_REQUEST).
pub const NAME_BYTES_MAX: usize = 512;
/// A client id or host. Longer ones are truncated.
pub(crate) const CLIENT_BYTES_MAX: usize = 255;
/// Protocols of a classic member: INVALID_REQUEST.
pub(crate) const PROTOCOLS_MAX: usize = 16;
/// Groups, topics, partitions and filters in one request: INVALID_REQUEST.
pub(crate) const REQUEST_ITEMS_MAX: usize = 200_000;
/// The estimated size of a description of groups: MESSAGE_TOO_LARGE for the groups beyond it.
pub(crate) const DESCRIPTION_BYTES_MAX: usize = 64 << 20;
/// The descriptions, lists and offsets that wait to be taken: COORDINATOR_LOAD_IN_PROGRESS for further such requests.
pub(crate) const REPORTED_BYTES_MAX: usize = 16 << 20;
/// The metadata of an offset: OFFSET_METADATA_TOO_LARGE.
pub const OFFSET_METADATA_BYTES_MAX: usize = 4096;
/// The text of a regular expression: INVALID_REGULAR_EXPRESSION.
pub const REGEX_BYTES_MAX: usize = 4096;
/// A compiled regular expression: INVALID_REGULAR_EXPRESSION.
pub(crate) const REGEX_COMPILED_BYTES_MAX: usize = 256 << 10;

/// Transactional ids per account: POLICY_VIOLATION.
pub const TRANSACTIONAL_IDS_MAX: usize = 100_000;
/// Their estimated memory at which new ids are refused: POLICY_VIOLATION.
pub(crate) const TRANSACTIONS_ADMISSION_BYTES_MAX: usize = 96 << 20;
/// Their estimated memory at which transactions cannot grow: POLICY_VIOLATION, or INVALID_COMMIT_OFFSET_SIZE for offsets.
pub(crate) const TRANSACTIONS_MEMORY_BYTES_MAX: usize = 128 << 20;
/// One transaction's stored partitions and offsets, with the same errors.
pub(crate) const TRANSACTION_BYTES_MAX: usize = 512 << 10;
/// The default of the longest transaction timeout, as in Kafka: INVALID_TRANSACTION_TIMEOUT.
pub const TRANSACTION_TIMEOUT_MS_MAX: i32 = 900_000;
/// A transactional id expires when it has been unused this long.
pub const TRANSACTIONAL_ID_RETENTION_MS: i64 = 7 * 86_400_000;
/// At the account's limit, an id that has been unused this long makes room for a new one.
pub const TRANSACTIONAL_ID_EVICTION_MS: i64 = 900_000;
/// How long a request waits for the partitions to end a transaction. EndTxn then succeeds, and InitProducerId gets
/// CONCURRENT_TRANSACTIONS, which clients retry.
pub const END_WAIT_MS: i64 = 2000;
/// A transaction without offsets is stored as complete within this time.
pub(crate) const COMPLETION_DELAY_MS: i64 = 1000;

/// Session timeouts of classic members: INVALID_SESSION_TIMEOUT.
pub(crate) const SESSION_TIMEOUTS_MS: RangeInclusive<i32> = 1000..=1_800_000;
/// Longer rebalance timeouts are reduced to this.
pub(crate) const REBALANCE_TIMEOUT_MS_MAX: i32 = 86_400_000;
/// The first rebalance of a classic group waits this long after each join, up to the rebalance timeout.
pub const INITIAL_REBALANCE_DELAY_MS: i64 = 500;
/// The session timeout in the consumer protocol.
pub const CONSUMER_SESSION_TIMEOUT_MS: i64 = 45_000;
/// The heartbeat interval in the consumer protocol.
pub(crate) const HEARTBEAT_INTERVAL_MS: i32 = 3000;
/// The heartbeat interval of a member that is revoking or waiting for partitions.
pub(crate) const RECONCILING_INTERVAL_MS: i32 = 500;
/// An offset expires when it is this old and its group has been empty this long.
pub const OFFSET_RETENTION_MS: i64 = 7 * 86_400_000;
/// The interval at which a group is checked for expired offsets, and deleted if it is empty and has none left.
pub const PRUNE_INTERVAL_MS: i64 = 600_000;
