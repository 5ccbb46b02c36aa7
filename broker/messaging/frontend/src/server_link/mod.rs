//! What leaf links and cluster gateways share: both connect to servers outside the cluster, in dialects of one protocol.
//!
//! | file | contents |
//! |---|---|
//! | [`connection`], [`tls`] | sockets before a link opens |
//! | [`error`], [`ending`] | why a handshake fails, and why a link ends |
//! | [`decode`] | the wire format |
//! | [`input`] | the read buffer of an open link |
//! | [`keep_alive`] | pings and round trips |

pub(crate) mod connection;
pub(crate) mod decode;
pub(crate) mod ending;
pub(crate) mod error;
pub(crate) mod input;
pub(crate) mod keep_alive;
pub(crate) mod tls;

use std::sync::Arc;

use levee_protocol::wire::encode;
use levee_router::closing::CloseReason;
use levee_router::outbound::{Delivery, Outbound, TrafficCount};
use levee_runtime::net::descriptors;
use serde::Serialize;
use tokio::sync::Semaphore;

/// Staged bytes after which a chunk is interrupted by a flush.
pub(crate) const STAGED_MAX: usize = 1 << 20;
/// Handshakes of a port at one time; fewer under a small limit of open files. Further ones wait in the listen backlog.
const HANDSHAKES_MAX: usize = 1024;

/// The permits for the handshakes of one port.
pub(crate) fn handshake_permits() -> Arc<Semaphore> {
    Arc::new(Semaphore::new((descriptors::budget() / 8).clamp(8, HANDSHAKES_MAX)))
}

/// A line with a verb and a document.
pub(crate) fn line(verb: &str, document: &impl Serialize) -> Vec<u8> {
    let json = serde_json::to_string(document).expect("the keys of these documents are strings");
    format!("{verb} {json}\r\n").into_bytes()
}

/// Sends protocol lines after everything that was flushed to a link.
pub(crate) fn send(outbound: &Outbound, mut lines: Vec<u8>) {
    outbound.push(&mut lines, TrafficCount::default(), Delivery::Task);
}

/// Ends a link, with a final `-ERR` unless `error` is empty.
pub(crate) fn close(outbound: &Outbound, reason: CloseReason, error: &str) {
    let mut line = Vec::new();
    if !error.is_empty() {
        encode::err(&mut line, error);
    }
    outbound.end(reason, &line);
}
