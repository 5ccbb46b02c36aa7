//! Imports and subject mappings across a cluster, and JetStream through imports. The `compat` suite compares
//! their rules on one server with nats-server.

mod api;
mod fixture;
mod jetstream;
mod leaves;
mod messages;
mod mirrors;
mod permissions;
