//! The kinds of streams that the sites replicate, and what their clients do.

use levee_broker_core::stream::PublishReply;
use levee_protocol::api::{DiscardPolicy, PurgeRequest, RetentionPolicy, StreamConfig};
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::time::Nanos;

use super::site::Site;
use crate::rng::Rng;

const ROLLUP: &str = "Nats-Rollup: sub\r\n";

/// A stream without limits.
pub(super) fn plain_config() -> StreamConfig {
    let (subjects, duplicate_window) = (vec!["s.>".into()], Nanos::from_secs(3600));
    StreamConfig { name: "S".into(), subjects, duplicate_window, ..StreamConfig::default() }
}

pub(super) fn draw_config(rng: &mut Rng) -> StreamConfig {
    use RetentionPolicy::{Interest, Limits, WorkQueue};
    let retention = rng.pick(&[Limits, Limits, WorkQueue, Interest]);
    let allow_msg_counter = retention == Limits && rng.percent(15);
    let is_plain = !allow_msg_counter;
    let mut config = StreamConfig {
        retention,
        discard: if is_plain && rng.percent(30) { DiscardPolicy::New } else { DiscardPolicy::Old },
        allow_rollup_hdrs: is_plain && rng.percent(50),
        allow_msg_ttl: is_plain && rng.percent(20),
        allow_msg_counter,
        ..plain_config()
    };
    draw_limits(&mut config, rng);
    config
}

fn draw_limits(config: &mut StreamConfig, rng: &mut Rng) {
    config.max_msgs = rng.pick(&[-1, -1, 20, 200]);
    config.max_bytes = rng.pick(&[-1, -1, -1, 4000]);
    config.max_msgs_per_subject = rng.pick(&[-1, -1, 1, 5]);
    config.max_age = Nanos::from_secs(rng.pick(&[0, 0, 0, 2]));
    config.store_metadata();
}

/// One action of a client. Returns the sequences and ids of the messages that were stored.
pub(super) fn act(site: &mut Site, next_id: &mut u64, rng: &mut Rng) -> Vec<(u64, u64)> {
    let (now, group, mut config) = (site.now, rng.below(3), site.config());
    let consumer = ConsumerName::parse(&format!("c{group}")).expect("a valid name");
    let some_seq = Seq(rng.between(0, site.machine().last_seq().0));
    let key = format!("s.{group}.{}", rng.below(6));
    let mut stored = Vec::new();
    let mut publish = |site: &mut Site, subject: &str, headers: &str| {
        *next_id += 1;
        if let PublishReply::Stored { seq, .. } = site.publish(subject, *next_id, headers) {
            stored.push((seq.0, *next_id));
        }
    };
    let purge = |site: &mut Site, filter: String, seq: Seq| {
        site.apply(&StreamCommand::Purge { now, request: PurgeRequest { filter, seq: seq.0, keep: 0 } });
    };
    match rng.below(100) {
        0..4 if config.allow_rollup_hdrs => publish(site, &key, ROLLUP),
        4 if config.allow_rollup_hdrs && rng.percent(20) => publish(site, &key, "Nats-Rollup: all\r\n"),
        // An object is replaced: new chunks, the description that names them, and a purge of the old chunks.
        5..8 if config.allow_rollup_hdrs => {
            let (chunks, before) = (format!("s.{group}.chunks"), site.machine().last_seq().next());
            (0..3).for_each(|_| publish(site, &chunks, ""));
            publish(site, &format!("s.{group}.object"), ROLLUP);
            purge(site, chunks, before);
        }
        8..12 if config.allow_msg_ttl => publish(site, &key, "Nats-TTL: 1s\r\n"),
        12..16 => (0..rng.between(2, 8)).for_each(|_| publish(site, &key, "")),
        0..50 => publish(site, &key, ""),
        50..80 => site.consume(&consumer, rng.percent(80)),
        80..85 => site.create_consumer(&consumer, &format!("s.{group}.*")),
        85 => drop(site.apply(&StreamCommand::DeleteConsumer { now, name: consumer, incarnation: None })),
        86..90 => drop(site.apply(&StreamCommand::DeleteMessage { now, seq: some_seq })),
        90..93 => drop(site.apply(&StreamCommand::EraseMessage { now, seq: some_seq })),
        93 => purge(site, if rng.percent(70) { format!("s.{group}.*") } else { String::new() }, some_seq),
        94 => {
            draw_limits(&mut config, rng);
            site.configure(config);
        }
        _ => drop(site.apply(&StreamCommand::Tick { now })),
    }
    stored
}
