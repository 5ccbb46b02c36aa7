//! Replay from an arbitrary sequence of a large stream, as ordered consumers of client libraries do it: a
//! consumer without acknowledgements that starts at a sequence, with overlapping pull requests.

use std::time::Instant;

use anyhow::{Context, ensure};
use serde_json::json;

use crate::client::Client;
use crate::figures::{Figure, Meter, Outcome};
use crate::load::{fetch, publish};
use crate::messages::{self, Messages};
use crate::servers::{Servers, Stop};
use crate::setup::{self, STREAM, Storage};

/// Batch size of a pull request. The next request is sent when half of the messages have arrived.
const BATCH: u64 = 500;

/// Sequences from which the first message is timed.
const STARTS: u64 = 20;

/// Measures the time to the first message from sequences across the stream, then the rate of reading the
/// second half.
pub fn run(servers: &mut Servers, messages: u64, payload_bytes: usize) -> anyhow::Result<Outcome> {
    let total = messages.max(2 * BATCH);
    setup::create_stream(servers, Storage::File, json!({}))?;
    let text = Messages::plain(payload_bytes, "_INBOX.acks.a");
    publish::windowed(setup::leader(servers, STREAM)?, &text, 0..total, fetch::FILL_WINDOW)?;
    // A restart empties the server's caches. The operating system's cache is left as it is, on both sides.
    servers.restart(Stop::Gracefully)?;
    servers.wait_until(|servers| setup::leader(servers, STREAM).map(|_| ()))?;
    let address = setup::leader(servers, STREAM)?;

    let mut first_ms = Vec::new();
    for n in 0..STARTS {
        let sequence = 1 + messages::mix(n) % total;
        let start = Instant::now();
        let mut client = Client::connect(address)?;
        begin(&mut client, &format!("F{n}"), sequence)?;
        pull(&mut client, &format!("F{n}"), 1)?;
        let got = deliver(&mut client)?;
        ensure!(got == sequence, "asked for sequence {sequence}, got {got}");
        first_ms.push(start.elapsed().as_secs_f64() * 1e3);
    }
    first_ms.sort_by(f64::total_cmp);

    let mut outcome = read(servers, total / 2, total)?;
    outcome.set(Figure::FirstMessageMs, first_ms[first_ms.len() / 2]);
    outcome.set(Figure::FirstMessageMaxMs, first_ms[first_ms.len() - 1]);
    Ok(outcome)
}

/// Measures reading from a sequence to the stream's last, `total`.
pub fn read(servers: &Servers, from: u64, total: u64) -> anyhow::Result<Outcome> {
    let mut client = Client::connect(setup::leader(servers, STREAM)?)?;
    begin(&mut client, "R", from)?;
    let messages = total + 1 - from;
    let meter = Meter::start(servers)?;
    pull(&mut client, "R", BATCH)?;
    let mut asked = BATCH;
    for n in 0..messages {
        if asked - n <= BATCH / 2 && asked < messages {
            let more = BATCH.min(messages - asked);
            pull(&mut client, "R", more)?;
            asked += more;
        }
        let sequence = deliver(&mut client)?;
        ensure!(sequence == from + n, "sequence {sequence} instead of {}", from + n);
    }
    meter.finish(servers, messages)
}

fn begin(client: &mut Client, name: &str, sequence: u64) -> anyhow::Result<()> {
    let body = json!({ "stream_name": STREAM, "config": {
        "name": name,
        "deliver_policy": "by_start_sequence",
        "opt_start_seq": sequence,
        "ack_policy": "none",
        "max_deliver": 1,
        "mem_storage": true,
        "num_replicas": 1,
        "inactive_threshold": 300_000_000_000_u64,
    }});
    setup::api(client, &format!("CONSUMER.CREATE.{STREAM}.{name}"), &body)?;
    client.write(b"SUB _INBOX.fetch 1\r\n")
}

fn pull(client: &mut Client, consumer: &str, batch: u64) -> anyhow::Result<()> {
    let body = format!("{{\"batch\":{batch},\"expires\":20000000000}}");
    let subject = format!("$JS.API.CONSUMER.MSG.NEXT.{STREAM}.{consumer}");
    client.write(format!("PUB {subject} _INBOX.fetch {}\r\n{body}\r\n", body.len()).as_bytes())
}

/// The stream sequence of the next message, from its reply subject. Skips status messages of ended requests.
fn deliver(client: &mut Client) -> anyhow::Result<u64> {
    loop {
        let message = client.receive()?;
        if message.reply.is_empty() {
            continue;
        }
        let reply = std::str::from_utf8(message.reply)?;
        // $JS.ACK.<stream>.<consumer>.<deliveries>.<stream sequence>...
        return reply.split('.').nth(5).and_then(|text| text.parse().ok()).context("no sequence in a reply");
    }
}
