//! An ordinary application: many slow streams, each with a publisher that sets ids and waits for its acks, and with a pull
//! consumer that acks. Its clients do not know the leaders, so they connect to any server.

use std::io::Write as _;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use hdrhistogram::Histogram;
use serde_json::json;

use crate::client::Client;
use crate::figures::{Figure, Meter, Outcome};
use crate::load::{join, many_streams, publish};
use crate::messages::{self, Header, Messages, Subjects};
use crate::pace::{self, Lasting, Pace};
use crate::servers::Servers;
use crate::setup;

/// Batch size of a pull request.
const BATCH: u64 = 100;
/// Even a short run records this many messages of each stream.
const MESSAGES_MIN: f64 = 3.0;
/// A rate is sustained if 99 of 100 acks and deliveries take less.
const P99_MAX_US: f64 = 50_000.0;
/// The search for the highest rate ends when it has bounded that within this factor.
const PRECISION: f64 = 1.15;
/// How long the other nodes of nats-server may take to learn of a consumer.
const REACHABLE_WITHIN: Duration = Duration::from_secs(30);

/// The messages per second into each stream.
#[derive(Clone, Copy, Debug)]
pub enum Rate {
    /// This many.
    Each(u64),
    /// As many as the servers sustain.
    Highest,
}

/// Creates the streams and their consumers, and runs the load.
pub fn run(
    servers: &Servers,
    streams: u64,
    rate: Rate,
    payload_bytes: usize,
    lasting: Lasting,
) -> anyhow::Result<Outcome> {
    many_streams::create(servers, streams)?;
    let connect = |stream| {
        anyhow::Ok((Publisher::connect(servers, stream, payload_bytes)?, Worker::connect(servers, stream)?))
    };
    let clients = (0..streams).map(connect).collect::<anyhow::Result<_>>()?;
    let mut application = Application { servers, clients, next_id: 0 };
    // The first message of a stream and of a consumer costs more than the others.
    application.offer(1, Lasting { recorded: Duration::ZERO, ..lasting })?;
    if let Rate::Each(per_second) = rate {
        let recorded = lasting.recorded.max(Duration::from_secs_f64(MESSAGES_MIN / per_second as f64));
        return application.offer(per_second, Lasting { recorded, ..lasting });
    }
    // At the lowest rate, a shorter period might record no message.
    let lasting = Lasting { recorded: lasting.recorded.max(Duration::from_secs(1)), ..lasting };
    let per_second = highest(|per_second| {
        let outcome = application.offer(per_second, lasting)?;
        let is_prompt = |figure| outcome.get(figure).is_some_and(|p99| p99 < P99_MAX_US);
        Ok(is_prompt(Figure::LatencyP99Us) && is_prompt(Figure::DeliveryP99Us))
    })?;
    let mut outcome = Outcome::default();
    outcome.set(Figure::SustainedRate, (per_second * streams) as f64);
    Ok(outcome)
}

/// Doubles the rate until it fails, and then bisects. A rate gets two attempts, because one stall of the machine fails it.
fn highest(mut is_sustained: impl FnMut(u64) -> anyhow::Result<bool>) -> anyhow::Result<u64> {
    let (mut good, mut bad) = (0_u64, None::<u64>);
    loop {
        let next = match bad {
            None => u64::max(2 * good, 4),
            Some(bad) if bad == good + 1 || bad as f64 <= good as f64 * PRECISION => return Ok(good),
            Some(bad) => bad.midpoint(good),
        };
        let at_once = is_sustained(next)?;
        if at_once || is_sustained(next)? {
            good = next;
        } else {
            bad = Some(next);
        }
    }
}

struct Application<'a> {
    servers: &'a Servers,
    clients: Vec<(Publisher, Worker)>,
    next_id: u64,
}

impl Application<'_> {
    /// Publishes at this rate into each stream, and returns when all messages are consumed.
    fn offer(&mut self, per_second: u64, lasting: Lasting) -> anyhow::Result<Outcome> {
        let (streams, each) = (self.clients.len() as u64, lasting.messages(per_second as f64));
        let ids = self.next_id..self.next_id + each;
        self.next_id = ids.end;
        let meter = Meter::start(self.servers)?;
        let pace = Pace::start_warm(per_second as f64, lasting);
        let (acks, deliveries) = std::thread::scope(|scope| {
            let (mut publishers, mut workers) = (Vec::new(), Vec::new());
            for (at, (publisher, worker)) in self.clients.iter_mut().enumerate() {
                let (pace, ids) = (pace.offset(at as f64 / streams as f64), ids.clone());
                workers.push(scope.spawn(move || worker.consume(each, pace)));
                publishers.push(scope.spawn(move || publisher.publish(ids, pace)));
            }
            (join(publishers), join(workers))
        });
        let kept = pace.kept(each * streams);
        let mut outcome = meter.finish(self.servers, each * streams)?;
        outcome.add(Outcome::of_open_loop(&merged(acks?)?, per_second * streams, kept));
        let deliveries = merged(deliveries?)?;
        outcome.set(Figure::DeliveryP50Us, deliveries.value_at_quantile(0.5) as f64 / 1e3);
        outcome.set(Figure::DeliveryP99Us, deliveries.value_at_quantile(0.99) as f64 / 1e3);
        Ok(outcome)
    }
}

fn merged(parts: Vec<Histogram<u64>>) -> anyhow::Result<Histogram<u64>> {
    let mut all = pace::histogram();
    for part in parts {
        all.add(part)?;
    }
    Ok(all)
}

struct Publisher {
    client: Client,
    text: Messages,
}

impl Publisher {
    fn connect(servers: &Servers, stream: u64, payload_bytes: usize) -> anyhow::Result<Self> {
        let plain = Messages::plain(payload_bytes, &format!("_INBOX.publisher.{stream}"));
        let text = Messages { subjects: Subjects::Stream(stream), header: Header::MsgId, ..plain };
        let mut client = connect_anywhere(servers, 2 * stream)?;
        client.write(format!("SUB {} 1\r\n", text.reply).as_bytes())?;
        Ok(Self { client, text })
    }

    fn publish(&mut self, ids: Range<u64>, pace: Pace) -> anyhow::Result<Histogram<u64>> {
        pace::sleep_exactly();
        let (mut latency, mut buffer) = (pace::histogram(), Vec::new());
        for (n, id) in (0..).zip(ids) {
            buffer.clear();
            self.text.append(&mut buffer, id, Some(pace.due_ns(n)));
            let _due = pace.wait_for(n);
            self.client.write(&buffer)?;
            publish::check_ack(&self.client.receive()?)?;
            pace.record(&mut latency, pace.due_ns(n));
        }
        Ok(latency)
    }
}

struct Worker {
    client: Client,
    /// The protocol text of a pull request.
    pull: String,
    /// Messages that are requested and not delivered.
    requested: u64,
}

impl Worker {
    fn connect(servers: &Servers, stream: u64) -> anyhow::Result<Self> {
        let (name, mut client) = (many_streams::name(stream), connect_anywhere(servers, 2 * stream + 1)?);
        let body =
            json!({ "stream_name": name, "config": { "durable_name": "C", "ack_policy": "explicit" } });
        setup::api_patiently(&mut client, &format!("CONSUMER.CREATE.{name}.C"), &body)?;
        let (subject, began) = (format!("$JS.API.CONSUMER.MSG.NEXT.{name}.C"), Instant::now());
        while let Err(error) = client.request(&subject, r#"{"no_wait":true}"#) {
            ensure!(began.elapsed() < REACHABLE_WITHIN, "{error:#}");
            std::thread::sleep(Duration::from_millis(5));
        }
        let (inbox, body) = (format!("_INBOX.worker.{stream}"), json!({ "batch": BATCH }).to_string());
        client.write(format!("SUB {inbox} 1\r\n").as_bytes())?;
        Ok(Self { client, pull: format!("PUB {subject} {inbox} {}\r\n{body}\r\n", body.len()), requested: 0 })
    }

    /// Like the client libraries, it pulls again when half of a batch is left.
    fn consume(&mut self, count: u64, pace: Pace) -> anyhow::Result<Histogram<u64>> {
        let (mut latency, mut ack) = (pace::histogram(), Vec::new());
        for n in 0..count {
            if self.requested <= BATCH / 2 {
                self.client.write(self.pull.as_bytes())?;
                self.requested += BATCH;
            }
            let mut message = self.client.receive()?;
            while message.header.starts_with(b"NATS/1.0 409 Leadership Change") {
                self.client.write(self.pull.as_bytes())?;
                self.requested = BATCH;
                message = self.client.receive()?;
            }
            let due = messages::stamp(message.payload)
                .with_context(|| format!("a pull ended with {}", String::from_utf8_lossy(message.header)))?;
            ensure!(due == pace.due_ns(n), "a message was skipped or delivered twice");
            pace.record(&mut latency, due);
            ack.clear();
            write!(ack, "PUB {} 4\r\n+ACK\r\n", str::from_utf8(message.reply)?)?;
            self.client.write(&ack)?;
            self.requested -= 1;
        }
        Ok(latency)
    }
}

fn connect_anywhere(servers: &Servers, client: u64) -> anyhow::Result<Client> {
    Client::connect(servers.address(messages::mix(client) as usize % servers.nodes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_search_ends_just_below_the_limit() -> anyhow::Result<()> {
        for (limit, found) in [(0, 0), (3, 3), (4, 4), (100, 96)] {
            assert_eq!(highest(|rate| Ok(rate <= limit))?, found);
        }
        Ok(())
    }
}
