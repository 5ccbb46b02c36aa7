//! A queue that many keys share: what `levee.fair` and `levee.priority` cost, and how long one key's flood delays another.

use std::time::Instant;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};

use super::{PAYLOAD_BYTES, Run, SUBJECTS, TIMEOUT};
use crate::client::Client;
use crate::load::fetch::{FILL_WINDOW, fetch};
use crate::load::publish;
use crate::messages::{Messages, Subjects};
use crate::servers::{Side, Stop};
use crate::setup::{self, STREAM, Storage};

const JOB_BYTES: usize = 128;
const BATCH: u64 = 500;
/// A consumer has little more than this many lanes.
const KEYS_MAX: u64 = 1_000_000;
const FAIR: (&str, &str) = ("levee.fair", "token:2");
const PRIORITY: (&str, &str) = ("levee.priority", "bench.*.urgent");

type Options = &'static [(&'static str, &'static str)];

/// nats-server has only the first kind.
const KINDS: [(&str, Options); 4] =
    [("plain", &[]), ("fair", &[FAIR]), ("priority", &[PRIORITY]), ("fair-and-priority", &[FAIR, PRIORITY])];

impl Run<'_> {
    pub(super) fn lanes(&mut self) -> anyhow::Result<()> {
        let is_levee = self.servers.side() == Side::Levee;
        self.rates(if is_levee { &KINDS } else { &KINDS[..1] })?;
        self.flood(if is_levee { &KINDS[..2] } else { &KINDS[..1] })?;
        if is_levee { self.lane_memory() } else { Ok(()) }
    }

    /// Each consumer acknowledges the whole backlog. Its time begins with its creation, and so includes finding the lanes.
    fn rates(&mut self, kinds: &[(&str, Options)]) -> anyhow::Result<()> {
        setup::create_stream(&self.servers, Storage::File, json!({}))?;
        self.store(Subjects::Jobs(SUBJECTS), JOB_BYTES, self.count)?;
        for (kind, options) in kinds {
            self.servers.wait_until_quiet(TIMEOUT)?;
            let (mut worker, start) = (self.worker()?, Instant::now());
            self.create(kind, options)?;
            fetch(&mut worker, kind, BATCH, |_| true, self.count, |_| Ok(()))?;
            worker.flush_barrier()?;
            let rate = self.count as f64 / start.elapsed().as_secs_f64();
            self.record(&format!("messages/s of a {kind} consumer with {SUBJECTS} keys"), rate, None);
        }
        self.api(&format!("STREAM.DELETE.{STREAM}")).map(drop)
    }

    /// The consumers exist during the flood, and their workers begin after it. A new one has to read it first, like a new leader.
    fn flood(&mut self, kinds: &[(&str, Options)]) -> anyhow::Result<()> {
        setup::create_stream(&self.servers, Storage::File, json!({}))?;
        kinds.iter().try_for_each(|(kind, options)| self.create(kind, options))?;
        self.store(Subjects::Probe, JOB_BYTES, self.count)?;
        self.store(Subjects::InTurns(1), PAYLOAD_BYTES, 1)?;
        for (kind, options) in kinds {
            self.await_other_key(kind, Instant::now())?;
            if !options.is_empty() {
                let (name, start) = (format!("new-{kind}"), Instant::now());
                self.create(&name, options)?;
                self.await_other_key(&name, start)?;
            }
        }
        self.api(&format!("STREAM.DELETE.{STREAM}")).map(drop)
    }

    /// The other key's job is the only short one.
    fn await_other_key(&mut self, consumer: &str, start: Instant) -> anyhow::Result<()> {
        let (mut worker, mut deliveries, mut found) = (self.worker()?, 0, None);
        while found.is_none() && deliveries <= self.count {
            let batch = BATCH.min(self.count + 1 - deliveries);
            let note = |payload: &[u8]| {
                deliveries += 1;
                if payload.len() == PAYLOAD_BYTES {
                    found = Some((deliveries, start.elapsed()));
                }
                Ok(())
            };
            fetch(&mut worker, consumer, batch, |_| true, batch, note)?;
        }
        let (place, took) = found.context("the other key's job was not delivered")?;
        let until = format!("until another key's job reaches a {consumer} consumer");
        self.record(&format!("deliveries {until}"), place as f64, None);
        self.record(&format!("ms {until}"), took.as_secs_f64() * 1e3, None);
        Ok(())
    }

    fn lane_memory(&mut self) -> anyhow::Result<()> {
        let keys = self.count.min(KEYS_MAX);
        setup::create_stream(&self.servers, Storage::File, json!({}))?;
        self.store(Subjects::InTurns(keys), PAYLOAD_BYTES, keys)?;
        // Otherwise the lanes could take memory that earlier work has freed.
        self.servers.restart(Stop::Gracefully)?;
        self.servers.wait_until(|_| self.create("plain", &[]))?;
        fetch(&mut self.worker()?, "plain", 1, |_| true, 1, |_| Ok(()))?;
        self.servers.wait_until_quiet(TIMEOUT)?;
        let before = self.servers.memory()?;

        self.create("fair", &[FAIR])?;
        fetch(&mut self.worker()?, "fair", 1, |_| true, 1, |_| Ok(()))?;
        self.servers.wait_until(|_| {
            let report = self.api(&format!("LEVEE.LANES.{STREAM}.fair"))?;
            ensure!(report["num_lanes"] == keys - 1, "{} keys have a backlog", report["num_lanes"]);
            Ok(())
        })?;
        let added = self.servers.memory()?.saturating_sub(before) as f64 / 1e6;
        self.record(&format!("MB of memory that a fair consumer adds for {keys} keys"), added, None);
        Ok(())
    }

    fn store(&self, subjects: Subjects, payload_bytes: usize, count: u64) -> anyhow::Result<()> {
        let text = Messages { subjects, ..Messages::plain(payload_bytes, "_INBOX.acks.a") };
        publish::windowed(self.servers.address(0), &text, 0..count, FILL_WINDOW)
    }

    fn create(&self, name: &str, options: Options) -> anyhow::Result<()> {
        let metadata: Value = options.iter().copied().collect();
        setup::create_consumer(&self.servers, name, json!({ "metadata": metadata }))
    }

    fn worker(&self) -> anyhow::Result<Client> {
        let mut client = Client::connect_within(self.servers.address(0), TIMEOUT)?;
        client.write(b"SUB _INBOX.fetch 1\r\n")?;
        Ok(client)
    }

    fn api(&self, endpoint: &str) -> anyhow::Result<Value> {
        setup::api(&mut Client::connect_within(self.servers.address(0), TIMEOUT)?, endpoint, &Value::Null)
    }
}
