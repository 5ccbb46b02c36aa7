//! Large streams on one server: memory, the time to start, the longest publish during each operation, and cold reads.

mod lanes;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use serde_json::{Value, json};

use crate::client::Client;
use crate::load::{many_streams, mib, publish, replay};
use crate::messages::{Header, Messages, Subjects};
use crate::servers::{Servers, Stop};
use crate::setup::{self, STREAM, Storage};
use crate::sites::table::Table;

const PAYLOAD_BYTES: usize = 16;
/// Small, because the probe queues behind these publishes.
const FILL_WINDOW: u64 = 2000;
/// The subjects of [`Case::Messages`], and the keys of [`Case::Lanes`].
const SUBJECTS: u64 = 10_000;
/// The streams of [`Case::SinglePublishes`], and the size of their messages.
const STREAMS: u64 = 100;
const SINGLE_BYTES: usize = 512;
const PROBE_PAUSE: Duration = Duration::from_millis(2);
/// The probe outlasts each operation, to meet the checkpoint that follows it.
const PROBE_TAIL: Duration = Duration::from_secs(1);
/// nats-server keeps the blocks that it has read at its start for ten seconds.
const CACHE_EXPIRY: Duration = Duration::from_secs(12);
/// An operation that takes longer ends its case.
const TIMEOUT: Duration = Duration::from_secs(120);

/// What the server has very many of.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum Case {
    /// 10 million subjects with one message each.
    Keys,
    /// 50 million messages on 10,000 subjects.
    Messages,
    /// 10 million ids in the duplicate window.
    Ids,
    /// A million messages that reached 100 streams one at a time.
    SinglePublishes,
    /// A million jobs in a queue that their keys share.
    Lanes,
}

impl Case {
    /// Runs at a percentage of the full size, and enters each figure as soon as it is known.
    pub fn run(self, servers: Servers, percent: u64, table: &mut Table) -> anyhow::Result<()> {
        let (full, unit) = match self {
            Self::Keys => (10_000_000, "keys"),
            Self::Messages => (50_000_000, "messages"),
            Self::Ids => (10_000_000, "ids"),
            Self::SinglePublishes => (1_000_000, "single publishes"),
            Self::Lanes => (1_000_000, "jobs"),
        };
        let count = full / 100 * percent;
        let mut run = Run { servers, table, count, label: format!("{} M {unit}", count as f64 / 1e6) };
        match self {
            Self::Keys => run.keys(),
            Self::Messages => run.messages(),
            Self::Ids => run.ids(),
            Self::SinglePublishes => run.single_publishes(),
            Self::Lanes => run.lanes(),
        }
    }
}

struct Run<'a> {
    servers: Servers,
    table: &'a mut Table,
    count: u64,
    label: String,
}

impl Run<'_> {
    fn keys(&mut self) -> anyhow::Result<()> {
        self.fill(json!({ "max_msgs_per_subject": 1 }), Subjects::Grouped(100), Header::None)?;
        self.request("listing 1 % of the keys", "INFO", &json!({ "subjects_filter": "bench.7.>" }))?;
        self.consume(
            "a new watcher",
            json!({ "deliver_policy": "last_per_subject", "filter_subject": "bench.>" }),
        )?;
        self.update("a longer history", "max_msgs_per_subject", 5)?;
        self.update("a shorter history", "max_msgs_per_subject", 1)?;
        self.request("purging 1 % of the keys", "PURGE", &json!({ "filter": "bench.7.>" }))?;
        self.request("a purge", "PURGE", &Value::Null)
    }

    fn messages(&mut self) -> anyhow::Result<()> {
        let count = self.count;
        self.fill(json!({}), Subjects::InTurns(SUBJECTS), Header::None)?;
        let middle = json!({ "deliver_policy": "by_start_sequence", "opt_start_seq": count / 2, "filter_subject": "bench.*" });
        self.consume("a wide filter from the middle", middle)?;
        self.request("purging a subject", "PURGE", &json!({ "filter": "bench.7" }))?;
        self.update("a new limit per subject", "max_msgs_per_subject", count / SUBJECTS)?;
        self.record("MiB of memory under that limit", mib(self.servers.memory()?), None);
        self.update("halving max_msgs", "max_msgs", count / 2)?;
        self.update("halving the subjects' histories", "max_msgs_per_subject", count / SUBJECTS / 4)?;
        self.request("a purge", "PURGE", &Value::Null)
    }

    fn ids(&mut self) -> anyhow::Result<()> {
        self.fill(json!({ "duplicate_window": 3_600_000_000_000_u64 }), Subjects::One, Header::MsgId)?;
        self.update("a shorter duplicate window", "duplicate_window", 1_000_000_000)
    }

    fn single_publishes(&mut self) -> anyhow::Result<()> {
        setup::create_stream(&self.servers, Storage::File, json!({}))?;
        many_streams::create(&self.servers, STREAMS - 1)?;
        let subjects = (0..STREAMS - 1).map(Subjects::Stream).chain([Subjects::One]);
        let texts: Vec<_> = subjects
            .map(|subjects| Messages { subjects, ..Messages::plain(SINGLE_BYTES, "_INBOX.acks") })
            .collect();
        let mut client = Client::connect(self.servers.address(0))?;
        client.write(b"SUB _INBOX.acks 1\r\n")?;
        let rounds = self.count / STREAMS;
        for round in 0..rounds {
            let mut buffer = Vec::new();
            for (n, text) in (round * STREAMS..).zip(&texts) {
                text.append(&mut buffer, n, None);
            }
            client.write(&buffer)?;
            (0..STREAMS).try_for_each(|_| publish::check_ack(&client.receive()?))?;
        }
        self.restart()?;
        std::thread::sleep(CACHE_EXPIRY);
        self.servers.wait_until_quiet(TIMEOUT)?;
        let read = self.servers.cold_read_bytes(|| replay::read(&self.servers, 1, rounds).map(drop))?;
        let name = format!("MiB read by a cold replay of {:.1} MiB", mib(rounds * SINGLE_BYTES as u64));
        self.record(&name, mib(read), None);
        Ok(())
    }

    /// Creates and fills the stream, and restarts its server.
    fn fill(&mut self, config: Value, subjects: Subjects, header: Header) -> anyhow::Result<()> {
        setup::create_stream(&self.servers, Storage::File, config)?;
        let text = Messages { subjects, header, ..Messages::plain(PAYLOAD_BYTES, "_INBOX.acks.a") };
        let all = 0..self.count;
        self.probe("the load", |address| publish::windowed(address, &text, all, FILL_WINDOW))?;
        self.record("MiB of memory after the load", mib(self.servers.memory()?), None);
        self.restart()
    }

    fn restart(&mut self) -> anyhow::Result<()> {
        let start = self.servers.restart(Stop::Gracefully)?;
        self.servers.wait_until(|servers| {
            let mut client = Client::connect_within(servers.address(0), Duration::from_secs(1))?;
            ensure!(is_stored(&mut client)?, "the stream refuses publishes");
            Ok(())
        })?;
        self.record("s from a start to the first PubAck", start.elapsed().as_secs_f64(), None);
        self.record("MiB of memory after a start", mib(self.servers.memory()?), None);
        Ok(())
    }

    fn update(&mut self, name: &str, setting: &str, value: u64) -> anyhow::Result<()> {
        let mut config = setup::stream_info(&self.servers, STREAM)?["config"].take();
        config[setting] = value.into();
        self.request(name, "UPDATE", &config)
    }

    fn request(&mut self, name: &str, verb: &str, body: &Value) -> anyhow::Result<()> {
        self.probe(name, |address| {
            let mut client = Client::connect_within(address, TIMEOUT)?;
            setup::api(&mut client, &format!("STREAM.{verb}.{STREAM}"), body).map(drop)
        })
    }

    /// Creates a consumer, takes its first message, and deletes it.
    fn consume(&mut self, name: &str, mut config: Value) -> anyhow::Result<()> {
        config["ack_policy"] = "none".into();
        self.probe(name, |address| {
            let mut client = Client::connect_within(address, TIMEOUT)?;
            setup::create_consumer_of(&mut client, "C", &config)?;
            let first = client.request(&format!("$JS.API.CONSUMER.MSG.NEXT.{STREAM}.C"), "1")?;
            ensure!(!first.is_empty(), "the consumer sent a status");
            setup::api(&mut client, &format!("CONSUMER.DELETE.{STREAM}.C"), &Value::Null).map(drop)
        })
    }

    /// Records the longest publish of another client during an operation, and how long the operation took.
    fn probe(
        &mut self,
        name: &str,
        operation: impl FnOnce(&str) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let (address, done) = (self.servers.address(0), AtomicBool::new(false));
        let client = Client::connect_within(address, TIMEOUT)?;
        let (took, longest) = std::thread::scope(|scope| {
            let probe = scope.spawn(|| longest_publish(client, &done));
            let start = Instant::now();
            let took = operation(address).map(|()| start.elapsed());
            std::thread::sleep(PROBE_TAIL);
            done.store(true, Ordering::Release);
            (took, probe.join())
        });
        let took = took.map_err(|error| error.context(name.to_owned()))?;
        let longest = longest.map_err(|_| anyhow!("the probe panicked"))??;
        let remark = format!("in {:.1} s", took.as_secs_f64());
        self.record(
            &format!("longest publish in ms during {name}"),
            longest.as_secs_f64() * 1e3,
            Some(remark),
        );
        Ok(())
    }

    fn record(&mut self, name: &str, value: f64, remark: Option<String>) {
        let (name, side) = (format!("{}: {name}", self.label), self.servers.side());
        eprintln!("{}, {name}: {value:.1} {}", side.name(), remark.as_deref().unwrap_or_default());
        self.table.set(name, side, value, remark);
    }
}

/// Publishes one message at a time. A refused one is sent again, and counts from its first attempt.
fn longest_publish(mut client: Client, done: &AtomicBool) -> anyhow::Result<Duration> {
    let mut longest = Duration::ZERO;
    while !done.load(Ordering::Acquire) {
        let start = Instant::now();
        while !is_stored(&mut client)? {
            ensure!(start.elapsed() < TIMEOUT, "the stream refuses publishes");
            std::thread::sleep(PROBE_PAUSE);
        }
        longest = longest.max(start.elapsed());
        std::thread::sleep(PROBE_PAUSE);
    }
    Ok(longest)
}

fn is_stored(client: &mut Client) -> anyhow::Result<bool> {
    Ok(client.request("bench.the.probe", "probe")?.starts_with("{\"stream\""))
}
