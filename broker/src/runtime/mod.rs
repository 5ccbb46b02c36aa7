//! Access to time, sockets, randomness and tasks. Nothing else in this crate reads a clock, opens a socket,
//! draws a random number or spawns, so that a simulation can replace them.

pub mod admission;
pub mod chance;
pub mod clock;
pub mod net;
pub mod tasks;
#[cfg(test)]
mod testing;
pub mod tls;
pub mod udp;
pub mod websocket;
