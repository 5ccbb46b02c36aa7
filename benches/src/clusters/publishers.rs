//! A light load on every stream. Each publisher takes its own streams in turn, and waits for each response.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};

use super::Shape;
use super::history::{self, Publish, Response};
use crate::client::Client;
use crate::load::many_streams;

/// The number of publishers. Half of them use message ids.
pub(super) const COUNT: u64 = 16;

pub(super) struct Publisher {
    client: Client,
    inbox: String,
    number: u64,
}

impl Publisher {
    pub(super) fn connect(address: &str, number: u64) -> anyhow::Result<Self> {
        let (mut client, inbox) = (Client::connect(address)?, format!("_INBOX.publisher.{number}"));
        client.write(format!("SUB {inbox} 1\r\n").as_bytes())?;
        Ok(Self { client, inbox, number })
    }

    /// Publishes until `stop` is set. Then checks that each stream takes one more message and agrees with its history.
    pub(super) fn run(mut self, shape: &Shape, stop: &AtomicBool) -> anyhow::Result<Vec<Publish>> {
        let interval = Duration::from_secs(COUNT) / shape.rate;
        std::thread::sleep(Duration::from_secs(self.number) / shape.rate);
        let own = (self.number..shape.streams).step_by(COUNT as usize);
        let mut streams: Vec<(u64, Vec<Publish>)> = own.map(|stream| (stream, Vec::new())).collect();
        for at in (0..streams.len()).cycle().take_while(|_| !stop.load(Ordering::Relaxed)) {
            let (stream, history) = &mut streams[at];
            let publish = self.publish(*stream, history.len())?;
            std::thread::sleep(interval.saturating_sub(publish.latency));
            history.push(publish);
        }
        for (stream, history) in &mut streams {
            let name = many_streams::name(*stream);
            let last = self.publish(*stream, history.len())?;
            ensure!(matches!(last.response, Response::Stored(_)), "{name} is unavailable at the end");
            history.push(last);
            self.read(&name, history.len() + 1)
                .and_then(|bodies| history::check_stored(history, &bodies))
                .context(name)?;
        }
        Ok(streams.into_iter().flat_map(|(_, history)| history).collect())
    }

    fn publish(&mut self, stream: u64, number: usize) -> anyhow::Result<Publish> {
        let has_id = self.number < COUNT / 2;
        let id = if has_id { format!("Nats-Msg-Id: {number}\r\n") } else { String::new() };
        let header = format!("NATS/1.0\r\n{id}\r\n");
        let message = format!("{header}{number}");
        let text = format!(
            "HPUB stream.{stream} {} {} {}\r\n{message}\r\n",
            self.inbox,
            header.len(),
            message.len()
        );
        let sent = Instant::now();
        self.client.write(text.as_bytes())?;
        let reply = self.client.receive().with_context(|| format!("publish to stream {stream}"))?;
        let response = if reply.header.starts_with(b"NATS/1.0 503") {
            Response::NoLeader
        } else {
            let ack: Value = serde_json::from_slice(reply.payload)?;
            match (ack["error"]["err_code"].as_u64(), ack["seq"].as_u64()) {
                (None, Some(seq)) => Response::Stored(seq),
                (Some(60002), _) => Response::Unknown,
                _ => Response::Other(ack.to_string()),
            }
        };
        let latency = sent.elapsed();
        if !matches!(response, Response::Stored(_)) {
            eprintln!("  a publish to stream {stream} got {response:?} after {latency:.1?}");
        }
        Ok(Publish { has_id, answered: sent + latency, latency, response })
    }

    /// The bodies of a stream's first messages.
    fn read(&mut self, name: &str, count: usize) -> anyhow::Result<Vec<usize>> {
        let request = json!({ "seq": 1, "batch": count }).to_string();
        let text = format!("PUB $JS.API.DIRECT.GET.{name} {} {}\r\n{request}\r\n", self.inbox, request.len());
        self.client.write(text.as_bytes())?;
        let mut bodies = Vec::new();
        loop {
            let message = self.client.receive()?;
            if message.header.starts_with(b"NATS/1.0 204") {
                return Ok(bodies);
            }
            ensure!(!message.payload.is_empty(), "{}", String::from_utf8_lossy(message.header));
            bodies.push(str::from_utf8(message.payload)?.parse()?);
        }
    }
}
