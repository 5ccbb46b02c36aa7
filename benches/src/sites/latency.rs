//! Latency across sites, in an open loop: the lag of a live mirror, and PubAcks in zero-loss mode.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use super::testbed::{self, Testbed};
use crate::client::{Client, Message, Writer};
use crate::load::publish;
use crate::messages::{self, Messages};
use crate::pace::{self, Lasting, Pace, Stamps};
use crate::servers::{Servers, Side};
use crate::setup::{self, STREAM, Storage};

const PAYLOAD_BYTES: usize = 128;

/// Publishes per second when PubAcks are timed: few enough that none waits for the one before.
const PUB_ACK_RATE: u64 = 200;

/// How far the receiver may fall behind the schedule before the run ends.
const BEHIND_MAX: Duration = Duration::from_secs(10);

/// The distribution of a latency.
#[derive(Clone, Copy, Debug)]
pub struct Latency {
    /// The median.
    pub p50_ms: f64,
    /// The 99th percentile.
    pub p99_ms: f64,
    /// Whether the run ended with messages outstanding. They count with their age at that moment.
    pub is_lower_bound: bool,
}

/// The time from when a message is due at the origin until a push consumer of the mirror receives it.
pub fn live_lag(testbed: &Testbed, side: Side, rate: u64, lasting: Lasting) -> anyhow::Result<Latency> {
    let (east, west) = (testbed.east(side)?, testbed.west(side)?);
    setup::create_stream(&east, Storage::File, json!({}))?;
    mirror_and_wait(&east, &west, &json!({}))?;
    let mut consumer = subscribe(&west, "_INBOX.live")?;
    let config = json!({ "deliver_subject": "_INBOX.live", "deliver_policy": "new", "ack_policy": "none" });
    setup::create_consumer_of(&mut Client::connect(west.address(0))?, "C", &config)?;

    let publisher = Client::connect(setup::leader(&east, STREAM)?)?;
    let text = Messages::plain(PAYLOAD_BYTES, "");
    open_loop(&publisher.writer(), &text, &mut consumer, rate, lasting, |message, due_ns| {
        let stamp = messages::stamp(message.payload).context("a message without its stamp")?;
        ensure!(stamp == due_ns, "the mirror skipped or repeated a message");
        Ok(())
    })
}

/// Levee's PubAck latency without a mirror, and then with `levee.sync_site`.
pub fn zero_loss(testbed: &Testbed, lasting: Lasting) -> anyhow::Result<(Latency, Latency)> {
    let (east, west) = (testbed.east(Side::Levee)?, testbed.west(Side::Levee)?);
    setup::create_stream(&east, Storage::File, json!({}))?;
    let local = pub_acks(&east, Lasting { warm: lasting.warm / 2, recorded: lasting.recorded / 2 })?;

    mirror_and_wait(&east, &west, &json!({ "levee.standby": "true" }))?;
    let mut config = setup::stream_info(&east, STREAM)?["config"].take();
    config["metadata"]["levee.sync_site"] = json!("west");
    let mut client = Client::connect(east.address(0))?;
    setup::api(&mut client, &format!("STREAM.UPDATE.{STREAM}"), &config)?;
    testbed::publish_one(&mut client, "bench")?;
    let synchronous = pub_acks(&east, lasting)?;
    let round_trip_ms = testbed.line.round_trip().as_secs_f64() * 1e3;
    ensure!(
        synchronous.p50_ms >= 0.9 * round_trip_ms,
        "PubAcks did not wait for the standby: {synchronous:?}"
    );
    Ok((local, synchronous))
}

/// Creates the mirror and waits until a new message has reached it.
fn mirror_and_wait(east: &Servers, west: &Servers, metadata: &Value) -> anyhow::Result<()> {
    testbed::create_mirror(west, STREAM, metadata)?;
    let mut client = Client::connect(east.address(0))?;
    testbed::publish_one(&mut client, "bench")?;
    testbed::wait_for_seq(west, STREAM, testbed::last_seq(&mut client, STREAM)?)
}

fn pub_acks(east: &Servers, lasting: Lasting) -> anyhow::Result<Latency> {
    let mut client = subscribe(east, "_INBOX.acks")?;
    let text = Messages::plain(PAYLOAD_BYTES, "_INBOX.acks");
    open_loop(&client.writer(), &text, &mut client, PUB_ACK_RATE, lasting, |ack, _| publish::check_ack(ack))
}

fn subscribe(servers: &Servers, subject: &str) -> anyhow::Result<Client> {
    let mut client = Client::connect(setup::leader(servers, STREAM)?)?;
    client.write(format!("SUB {subject} 1\r\n").as_bytes())?;
    client.flush_barrier()?;
    Ok(client)
}

/// Publishes on schedule, and expects one message on `receiver` for each, in order. `check` also gets when it was due.
fn open_loop(
    publisher: &Writer,
    text: &Messages,
    receiver: &mut Client,
    rate: u64,
    lasting: Lasting,
    check: impl Fn(&Message<'_>, u64) -> anyhow::Result<()>,
) -> anyhow::Result<Latency> {
    let total = lasting.messages(rate as f64);
    let pace = Pace::start_warm(rate as f64, lasting);
    let give_up = pace.due(total) + BEHIND_MAX;
    std::thread::scope(|scope| {
        let sending = scope.spawn(|| pace.send(text, total, Stamps::Due, |bytes| publisher.write(bytes)));
        let (mut latency, mut is_lower_bound) = (pace::histogram(), false);
        for n in 0..total {
            is_lower_bound = is_lower_bound || Instant::now() > give_up;
            if !is_lower_bound {
                check(&receiver.receive()?, pace.due_ns(n))?;
            }
            pace.record(&mut latency, pace.due_ns(n));
        }
        sending.join().map_err(|_| anyhow::anyhow!("the publisher panicked"))??;
        let ms = |quantile| latency.value_at_quantile(quantile) as f64 / 1e6;
        Ok(Latency { p50_ms: ms(0.5), p99_ms: ms(0.99), is_lower_bound })
    })
}
