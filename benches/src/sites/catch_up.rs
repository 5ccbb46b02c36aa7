//! A new mirror copies a backlog: how fast, and what it costs the origin's publishers.

use std::time::{Duration, Instant};

use anyhow::ensure;
use serde_json::json;

use super::testbed::{self, Testbed};
use crate::client::Client;
use crate::load::publish;
use crate::messages::Messages;
use crate::process;
use crate::servers::{Servers, Side};
use crate::setup::{self, STREAM, Storage};

/// Unacknowledged messages of a publisher.
const WINDOW: u64 = 4096;
/// The payload of the publisher that competes with a catch-up, and how many messages it sends between two looks at the clock.
const PUBLISHER_PAYLOAD_BYTES: usize = 128;
const PUBLISHER_ROUND: u64 = 50_000;
/// The time between two looks at the mirror's progress.
const POLL: Duration = Duration::from_millis(50);
/// How long the origin gets to finish background work before a measurement.
const SETTLE_MAX: Duration = Duration::from_secs(10);

/// The site `east` with a backlog. Filling takes long, so several runs share it, each with a new `west`.
pub struct Origin<'a> {
    testbed: &'a Testbed,
    east: Servers,
    messages: u64,
    payload_bytes: usize,
}

/// One catch-up. Bytes are payload bytes.
#[derive(Clone, Copy, Debug)]
pub struct CatchUp {
    /// From the request that creates the mirror until it is complete, or until the time cap.
    pub megabytes_per_second: f64,
    /// The part of the backlog that was copied: below 1 if the time cap ended the run.
    pub completed: f64,
    /// CPU seconds of the origin's servers.
    pub origin_cpu_per_gigabyte: f64,
    /// CPU seconds of the mirror's servers.
    pub mirror_cpu_per_gigabyte: f64,
    /// CPU seconds of the benchmark, which are mostly the line's and include the kernel's receive path.
    pub line_cpu_per_gigabyte: f64,
}

/// A publisher at full speed, without and with a catch-up.
#[derive(Clone, Copy, Debug)]
pub struct PublisherRates {
    /// Messages per second before the mirror exists.
    pub alone: f64,
    /// Messages per second during the catch-up.
    pub during: f64,
    /// The rate of the catch-up in that time.
    pub catch_up_megabytes_per_second: f64,
}

impl<'a> Origin<'a> {
    /// Starts `east` and publishes `backlog_bytes` of payload.
    pub fn fill(
        testbed: &'a Testbed,
        side: Side,
        backlog_bytes: u64,
        payload_bytes: usize,
    ) -> anyhow::Result<Self> {
        let east = testbed.east(side)?;
        setup::create_stream(&east, Storage::File, json!({}))?;
        let messages = backlog_bytes.div_ceil(payload_bytes as u64);
        let text = Messages::plain(payload_bytes, "_INBOX.acks.a");
        publish::windowed(setup::leader(&east, STREAM)?, &text, 0..messages, WINDOW)?;
        Ok(Self { testbed, east, messages, payload_bytes })
    }

    /// Mirrors the backlog for at most `cap`.
    pub fn catch_up(&self, cap: Duration) -> anyhow::Result<CatchUp> {
        let west = self.quiet_west()?;
        let mut client = Client::connect(west.address(0))?;
        let (origin_cpu, mirror_cpu) = (self.east.cpu_seconds()?, west.cpu_seconds()?);
        let line_cpu = process::cpu_seconds(std::process::id())?;
        let (line_bytes, begin) = (self.testbed.line.delivered_bytes(), Instant::now());
        testbed::create_mirror(&west, STREAM, &json!({}))?;
        let mut copied = 0;
        while copied < self.messages && begin.elapsed() < cap {
            std::thread::sleep(POLL);
            copied = self.copied(&mut client)?;
        }
        let (seconds, bytes) = (begin.elapsed().as_secs_f64(), copied * self.payload_bytes as u64);

        ensure!(copied > 0, "the mirror received nothing in {cap:?}\n{}", west.logs());
        // Payloads do not compress, so fewer bytes mean that the servers found a way around the line.
        let carried = self.testbed.line.delivered_bytes() - line_bytes;
        ensure!(carried >= bytes, "the mirror has {bytes} bytes, but the line carried only {carried}");
        let gigabytes = bytes as f64 / 1e9;
        Ok(CatchUp {
            megabytes_per_second: bytes as f64 / 1e6 / seconds,
            completed: copied as f64 / self.messages as f64,
            origin_cpu_per_gigabyte: (self.east.cpu_seconds()? - origin_cpu) / gigabytes,
            mirror_cpu_per_gigabyte: (west.cpu_seconds()? - mirror_cpu) / gigabytes,
            line_cpu_per_gigabyte: (process::cpu_seconds(std::process::id())? - line_cpu) / gigabytes,
        })
    }

    /// Publishes to the origin for `lasting`, then as long again during a catch-up, or until the backlog is copied.
    pub fn publisher_rates(&self, lasting: Duration) -> anyhow::Result<PublisherRates> {
        let west = self.quiet_west()?;
        let mut client = Client::connect(west.address(0))?;
        let alone = self.publish(lasting, || Ok(true))?;
        self.settle()?;

        testbed::create_mirror(&west, STREAM, &json!({}))?;
        testbed::wait_for_seq(&west, STREAM, 1)?;
        let (before, begin) = (self.copied(&mut client)?, Instant::now());
        ensure!(before < self.messages, "the backlog was copied before the publisher began");
        let during = self.publish(lasting, || Ok(self.copied(&mut client)? < self.messages))?;
        let bytes = (self.copied(&mut client)? - before) * self.payload_bytes as u64;
        let catch_up_megabytes_per_second = bytes as f64 / 1e6 / begin.elapsed().as_secs_f64();
        Ok(PublisherRates { alone, during, catch_up_megabytes_per_second })
    }

    /// Messages per second. The time that `go_on` takes is not counted.
    fn publish(
        &self,
        lasting: Duration,
        mut go_on: impl FnMut() -> anyhow::Result<bool>,
    ) -> anyhow::Result<f64> {
        let address = setup::leader(&self.east, STREAM)?;
        let text = Messages::plain(PUBLISHER_PAYLOAD_BYTES, "_INBOX.acks.a");
        let (mut sent, mut spent) = (0, Duration::ZERO);
        loop {
            let begin = Instant::now();
            publish::windowed(address, &text, sent..sent + PUBLISHER_ROUND, WINDOW)?;
            sent += PUBLISHER_ROUND;
            spent += begin.elapsed();
            if spent >= lasting || !go_on()? {
                return Ok(sent as f64 / spent.as_secs_f64());
            }
        }
    }

    /// How many messages of the backlog the mirror has.
    fn copied(&self, west: &mut Client) -> anyhow::Result<u64> {
        Ok(testbed::last_seq(west, STREAM)?.min(self.messages))
    }

    fn quiet_west(&self) -> anyhow::Result<Servers> {
        let west = self.testbed.west(self.east.side())?;
        self.settle()?;
        Ok(west)
    }

    /// Waits for the write-back of dirty pages and until the origin uses under a tenth of a core.
    fn settle(&self) -> anyhow::Result<()> {
        rustix::fs::syncfs(std::fs::File::open(self.east.beside("."))?)?;
        let (begin, interval) = (Instant::now(), Duration::from_millis(300));
        while begin.elapsed() < SETTLE_MAX {
            let before = self.east.cpu_seconds()?;
            std::thread::sleep(interval);
            if self.east.cpu_seconds()? - before < interval.as_secs_f64() / 10.0 {
                break;
            }
        }
        Ok(())
    }
}
