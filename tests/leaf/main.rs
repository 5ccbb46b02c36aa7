//! Leaf links between Levee and nats-server, with either as the hub, alone and as a cluster.

mod hub_jetstream;
mod mirrors;
mod operations;
mod relay;
mod rollups;
mod scripted;
mod security;
mod side;
mod thin;
mod traffic;
mod transports;
