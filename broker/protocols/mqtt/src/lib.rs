//! MQTT 3.1.1 and 5. The broker accepts and authenticates the connections; this crate speaks the protocol, and keeps its
//! state in streams (broker/design/mqtt.md).
//!
//! | module | contents |
//! |---|---|
//! | `frontend`, `settings` | what the node needs to know of MQTT; its block of the configuration |
//! | `packet`, `ending` | the wire format; why a connection ends |
//! | `topic`, `headers` | topics as subjects; properties as headers |
//! | `connection` | one client's task: handshake, publishes, subscriptions, deliveries |
//! | `subscriptions`, `window` | a session's filters; its unacknowledged deliveries |
//! | `store`, `message`, `writes` | the streams of an account; what a publish stores; writes in flight |
//! | `confirm`, `refusal` | the write to a stream that a publish waits for; the failures that end only one message |
//! | `consumer`, `cover` | the consumers that queue QoS 1 and 2 messages; their filters |
//! | `group`, `pull` | the consumer of a shared subscription; a member's requests to it |
//! | `handover` | a shared subscription's message for a member that may not receive it |
//! | `session` | the stored session: ownership, expiry, the will and changes of its filters |
//! | `account`, `reaper` | this server's connections of an account; sessions that have lost their server |
//! | `site`, `history` | which of two linked sites serves an account; what a new history does to a session's sequences |
//! | `monitoring` | metrics, and the failures that the server lists as problems |
//! | `unused_streams` | making room for the standbys of another site's streams |
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod account;
mod confirm;
mod connection;
mod consumer;
mod cover;
mod ending;
mod frontend;
mod group;
mod handover;
mod headers;
mod history;
mod message;
mod monitoring;
mod packet;
mod pull;
mod reaper;
mod refusal;
mod session;
mod settings;
mod site;
mod store;
mod subscriptions;
mod topic;
mod unused_streams;
mod window;
mod writes;

pub use self::frontend::Mqtt;
pub use self::store::CONSUMERS_DEFAULT;
