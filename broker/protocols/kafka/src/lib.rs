//! Kafka's protocol. A topic is a stream, a record is one ordinary message, and its offset is its sequence less one
//! (broker/design/kafka.md). `levee-kafka-wire` has the wire format, and `levee-kafka-groups` the rules of consumer
//! groups and transactions.
//!
//! | module | contents |
//! |---|---|
//! | `frontend`, `settings` | what the node needs to know of Kafka; the configuration block |
//! | `server`, `brokers` | the state that all connections share; the other servers' addresses |
//! | `broker_states` | which servers are in lame duck mode, and which replicas are in sync |
//! | `connection` | one client's task: frames, login, and the order of responses |
//! | `user` | what a client may do |
//! | `topics`, [`topic_config`] | topics as streams; their configs as a stream's settings |
//! | `api` | the requests for records and topics |
//! | `groups` | the coordinator of an account, its stream, the lag of its groups, and the ends of its transactions |
//! | `error`, `monitoring`, `report` | Kafka's codes for the broker's errors; metrics and problems; topics and groups for `/jsz` |
//! | [`import`] | what `levee migrate` stores for the records and offsets of another cluster |
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod api;
mod broker_states;
mod brokers;
mod connection;
mod error;
mod frontend;
mod groups;
pub mod import;
mod monitoring;
mod report;
mod server;
mod settings;
pub mod topic_config;
mod topic_ids;
mod topics;
mod user;

pub use self::frontend::Kafka;
pub(crate) use self::settings::Settings;
