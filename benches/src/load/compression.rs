//! The rate and the disk use of a stream of JSON events, with and without compression.

use serde_json::json;

use crate::figures::{Figure, Outcome};
use crate::load::{Effort, fetch, mib, publish, stored};
use crate::messages::{Body, Messages, json};
use crate::servers::Servers;
use crate::setup::{self, STREAM, Storage};

/// A stream's compression.
#[derive(Clone, Copy, Debug)]
pub enum Codec {
    /// No compression.
    None,
    /// `compression: s2`.
    S2,
    /// zstd on Levee. nats-server ignores that metadata, and uses s2.
    Zstd,
}

/// Publishes the events, and measures how much the store has grown.
pub fn run(servers: &Servers, codec: Codec, messages: u64, effort: &Effort) -> anyhow::Result<Outcome> {
    let config = match codec {
        Codec::None => json!({}),
        Codec::S2 => json!({ "compression": "s2" }),
        Codec::Zstd => json!({ "compression": "s2", "metadata": { "levee.compression": "zstd" } }),
    };
    setup::create_stream(servers, Storage::File, config)?;
    let (address, empty) = (setup::leader(servers, STREAM)?, servers.disk_bytes()?);
    let text = Messages { body: Body::Json, ..Messages::plain(json::BYTES, "_INBOX.acks.a") };
    // The first message generates all events.
    publish::windowed(address, &text, 0..1, 1)?;
    let mut outcome = stored(servers, messages, json::BYTES, effort, || {
        publish::windowed(address, &text, 1..messages + 1, fetch::FILL_WINDOW)
    })?;
    setup::expect_stored(servers, messages + 1)?;
    outcome.set(Figure::DiskGrowthMib, mib(servers.disk_bytes()?.saturating_sub(empty)));
    Ok(outcome)
}
