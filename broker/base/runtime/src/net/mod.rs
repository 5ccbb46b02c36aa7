//! Sockets and what is layered on them: TLS, WebSocket framing, certificates and connection admission.
//!
//! Nothing else in this crate opens a socket, so a simulation can replace this module. Settings come in as arguments.

pub mod admission;
pub mod authorities;
pub mod certificate;
pub mod descriptors;
pub mod refusals;
pub mod tcp;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod tls;
pub mod udp;
pub mod websocket;
