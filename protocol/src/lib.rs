//! Bytes, names and shapes of Levee: the NATS wire protocol, subjects, the JetStream JSON API, and the
//! formats of replicated commands and stored messages.
//!
//! Pure by construction: nothing here does I/O, reads a clock or draws random numbers.
//!
//! | module | is |
//! |---|---|
//! | [`ids`], [`time`] | names and numbers that must not be mixed up |
//! | [`wire`] | the NATS text protocol: parser, encoder, INFO and CONNECT, header blocks |
//! | [`subject`] | subjects, filters, matching |
//! | [`spelling`] | the key that a mistyped one means |
//! | [`permission`] | the subjects that a user may publish and subscribe to |
//! | [`api`] | the JetStream API: endpoints, errors, documents, publish headers, acks |
//! | [`record`] | stored messages: the block that is log entry, wire and disk format at once |
//! | [`encryption`] | the keys and ciphers of a store, which the configuration reads and the store uses |
//! | [`command`] | what goes through a Raft log |
//! | [`feature_level`] | which rules and formats a cluster uses, so that releases can be mixed |
//! | [`mirror`] | what a stream asks another one for that it mirrors or sources, and what it gets |
//! | [`feed`] | how an origin streams to a mirror in another site |
//! | [`history`] | positions in a stream that survive its promotions, recoveries and restores |
//! | [`graph`] | which streams feed which |
//! | [`topic`] | partitions, and what else makes a stream a Kafka topic |
//! | [`transaction`] | the transactions of producers, as one stream sees them |
//! | [`reader`] | the byte reader of all binary decoders |
//! | [`archive`] | backups of streams, as nats-server writes and reads them |
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod api;
pub mod archive;
pub mod command;
pub mod encryption;
pub mod feature_level;
pub mod feed;
pub mod graph;
pub mod history;
pub mod ids;
pub mod mirror;
pub mod permission;
pub mod reader;
pub mod record;
pub mod spelling;
pub mod subject;
pub mod time;
pub mod topic;
pub mod transaction;
pub mod wire;
