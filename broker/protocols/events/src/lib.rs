//! The rules of the event gateway, free of I/O: events, filters, schemas, transforms, signatures and retries.
//!
//! | module | contents |
//! |---|---|
//! | [`event`], [`codec`] | a CloudEvent, and its forms in HTTP, JSON and NATS |
//! | [`filter`], [`cesql`], [`budget`] | the filter dialects of triggers, and the limit on their work |
//! | [`template`] | the subject of an event |
//! | [`schema`] | JSON Schemas and their compatibility |
//! | [`transform`] | jq programs |
//! | [`delivery`], [`sink`] | retries; destinations and the addresses that they may have |
//! | `dispatch` | which event a trigger sends next and when, and whether a failure is the event's fault |
//! | `aws`, `mask` | the errors of AWS services; responses without the trigger's credentials |
//! | [`signature`], [`hook`] | signing and verifying webhooks |
//! | [`resource`] | buses, triggers, event types and hooks, as users write them |
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod aws;
pub mod budget;
pub mod cesql;
pub mod codec;
pub mod delivery;
pub mod dispatch;
pub mod event;
pub mod filter;
mod glob;
pub mod hook;
mod invalid;
pub mod json;
pub mod mask;
pub mod resource;
pub mod schema;
pub mod signature;
pub mod sink;
pub mod template;
pub mod transform;

pub use event::Event;
pub use invalid::Invalid;
