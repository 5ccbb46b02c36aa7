//! What streams with early acks promise.
//!
//! 1. An acknowledged message is lost only if a quorum of its stream's replicas lost unsynced writes that may have held it. One
//!    that had to be synced never is.
//! 2. No sequence has two messages: in the PubAcks, in a replica, or in a copy.
//! 3. Each loss is within a gap that the stream still reports, and within the bound on its time.
//! 4. A stream without the option reports no loss.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use levee_broker_core::stream::PossibleLoss;
use levee_protocol::ids::{GroupId, Seq};
use levee_storage::{Storage, Sync, UNSYNCED_SPAN_MAX};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::{MIRROR, STREAMS, TARGET, is_synced};
use crate::host::{Host, Site};
use crate::node::Process;
use crate::plan::Feature;
use crate::streams::Stream;
use crate::world::World;

/// What has happened in a run.
#[derive(Default)]
pub(crate) struct Record {
    acks: Mutex<Vec<Acked>>,
    cuts: Mutex<Vec<Cut>>,
    /// The reported gaps: the stream, the last certain sequence and the last skipped one.
    gaps: Mutex<BTreeSet<(&'static str, Seq, Seq)>>,
}

pub(super) struct Ack {
    pub(super) stream: &'static str,
    pub(super) seq: Seq,
    /// Also the message's payload.
    pub(super) id: String,
    pub(super) sent: Instant,
    /// Whether it is promised to be synced on a quorum.
    pub(super) is_synced: bool,
}

struct Acked {
    ack: Ack,
    at: Instant,
    /// The message is in an entry before this index.
    log_end: u64,
}

/// A power cut that took the end of a replica's log.
struct Cut {
    stream: &'static str,
    host: &'static str,
    at: Instant,
    /// The index after the last entry that stayed.
    log_end: u64,
}

/// The ends of a server's logs just before its power is cut.
pub(crate) struct LogEnds(Vec<(&'static str, GroupId, u64)>);

impl LogEnds {
    pub(crate) fn of(process: &Arc<Process>) -> Self {
        let end =
            |name| process.stream(name).map(|stream| (name, stream.replica.group_id(), log_end(&stream)));
        Self(STREAMS.into_iter().filter_map(|(name, _)| end(name)).collect())
    }
}

fn log_end(stream: &Stream) -> u64 {
    stream.replica.group().status().last_index.map_or(0, |last| last + 1)
}

impl Record {
    pub(super) fn note_ack(&self, world: &World, ack: Ack) {
        let ends = world.leader(Site::East, ack.stream).map(|leader| log_end(&leader));
        self.acks.lock().push(Acked { ack, at: Instant::now(), log_end: ends.unwrap_or(u64::MAX) });
        world.trace.count("PubAcks");
    }

    /// The highest acknowledged sequence that no power cut may take.
    pub(super) fn last_synced(&self, stream: &str) -> Seq {
        let acks = self.acks.lock();
        let last = acks.iter().rfind(|acked| acked.ack.stream == stream && acked.ack.is_synced);
        last.map_or(Seq::NONE, |acked| acked.ack.seq)
    }

    /// Promises that the messages which were acknowledged before a time, and have not met a power cut, are synced.
    pub(super) fn note_synced_before(&self, stream: &str, time: Instant) {
        let last_cut = self.cuts.lock().iter().filter(|cut| cut.stream == stream).map(|cut| cut.at).max();
        let is_covered = |acked: &Acked| acked.at < time && last_cut.is_none_or(|cut| cut < acked.ack.sent);
        for acked in self.acks.lock().iter_mut().filter(|acked| acked.ack.stream == stream) {
            acked.ack.is_synced |= is_covered(acked);
        }
    }

    /// Compares the logs on a disk that has lost power with their earlier ends.
    pub(crate) fn note_power_cut(&self, host: &Host, LogEnds(before): LogEnds) {
        if before.is_empty() || host.site != Site::East {
            return;
        }
        let storage = Storage::in_memory(host.disk().image());
        for (stream, group, end_before) in before {
            let last =
                storage.entry_log(group, Sync::Always).expect("a power cut leaves a log that opens").last();
            let log_end = last.map_or(0, |last| last.index + 1);
            if log_end < end_before {
                self.cuts.lock().push(Cut { stream, host: host.name, at: Instant::now(), log_end });
            }
        }
    }
}

/// Notes each report, because a stream merges its oldest ones.
pub(super) async fn collect_reports(world: Arc<World>) {
    loop {
        for (name, _) in STREAMS {
            let reports = world.replicas(Site::East, name).into_iter().filter_map(|stream| report(&stream));
            for loss in reports {
                if world.early_acks.gaps.lock().insert((name, loss.last_certain, loss.skipped_to)) {
                    world.trace.count("reported gaps");
                }
            }
        }
        sleep(Duration::from_millis(20)).await;
    }
}

fn report(stream: &Stream) -> Option<PossibleLoss> {
    stream.replica.read(|machine, _| machine.possible_loss())
}

/// The last report of each stream.
pub(super) fn reports(world: &World) -> Result<Vec<Option<PossibleLoss>>, String> {
    STREAMS.into_iter().map(|(name, _)| Ok(report(&leader(world, Site::East, name)?))).collect()
}

fn leader(world: &World, site: Site, name: &str) -> Result<Stream, String> {
    world.leader(site, name).ok_or_else(|| format!("{name} has no leader in the {}", site.name()))
}

fn payloads(stream: &Stream) -> Result<BTreeMap<Seq, Bytes>, String> {
    Ok(stream.messages()?.into_iter().map(|(seq, message)| (seq, message.payload)).collect())
}

/// Whether all replicas and the standby are equal and none is suspect, and the mirror has all that its origin has.
pub(super) fn have_converged(world: &World) -> Result<(), String> {
    for (name, count) in STREAMS {
        let (expected, mut replicas) =
            (payloads(&leader(world, Site::East, name)?)?, world.replicas(Site::East, name));
        if replicas.len() != count {
            return Err(format!("{name} has {} replicas", replicas.len()));
        }
        if name == TARGET && world.plan.has(Feature::Sites) {
            replicas.push(leader(world, Site::West, name)?);
        }
        for replica in replicas {
            if payloads(&replica)? != expected {
                return Err(format!("{replica} differs from its leader"));
            } else if replica.replica.group().may_have_lost_entries() {
                return Err(format!("{replica} is still suspect"));
            }
        }
    }
    let mirrored = payloads(&leader(world, Site::East, MIRROR)?)?;
    let lacked = payloads(&leader(world, Site::East, TARGET)?)?
        .into_iter()
        .find(|(seq, id)| mirrored.get(seq) != Some(id));
    lacked.map_or(Ok(()), |(seq, _)| Err(format!("the mirror lacks message {seq}, or has another")))
}

pub(super) fn check(world: &World) -> Result<(), String> {
    STREAMS.into_iter().try_for_each(|(name, replicas)| check_stream(world, name, replicas / 2 + 1))
}

fn check_stream(world: &World, name: &'static str, quorum: usize) -> Result<(), String> {
    let (record, leader) = (&world.early_acks, leader(world, Site::East, name)?);
    let (held, reported) =
        (payloads(&leader)?, leader.replica.read(|machine, _| machine.recent_losses(machine.clock())));
    if is_synced(name) && !reported.is_empty() {
        return Err(format!("{name} reports a loss, although it syncs every message"));
    }
    let (acks, cuts, gaps) = (record.acks.lock(), record.cuts.lock(), record.gaps.lock());
    let (mut given, mut lost_spans) = (held.clone(), BTreeMap::new());
    for Acked { ack: Ack { seq, id, sent, is_synced, .. }, at, log_end } in
        acks.iter().filter(|acked| acked.ack.stream == name)
    {
        if *given.entry(*seq).or_insert_with(|| id.clone().into()) != id.as_bytes() {
            return Err(format!("{name} has used sequence {seq} twice, once for message {id}"));
        }
        if held.contains_key(seq) {
            continue;
        }
        let took_it = |cut: &&Cut| cut.stream == name && cut.at >= *sent && cut.log_end < *log_end;
        let losers: BTreeSet<_> = cuts.iter().filter(took_it).map(|cut| cut.host).collect();
        if *is_synced || losers.len() < quorum {
            let why = if *is_synced {
                "it had to be synced".to_owned()
            } else {
                format!("only {losers:?} lost it")
            };
            return Err(format!("{name} has lost the acknowledged message {seq}, although {why}"));
        }
        let gap =
            gaps.iter().find(|(stream, certain, skipped)| *stream == name && certain < seq && seq <= skipped);
        let gap =
            gap.ok_or_else(|| format!("{name} has lost the acknowledged message {seq} without a report"))?;
        if !reported.iter().any(|loss| (loss.last_certain.next()..=loss.skipped_to).contains(seq)) {
            return Err(format!("{name} no longer reports that it may have lost message {seq}"));
        }
        let first_acked = *lost_spans.entry(gap.1).or_insert(*at);
        if sent.saturating_duration_since(first_acked) > UNSYNCED_SPAN_MAX {
            return Err(format!("{name} has lost more than {UNSYNCED_SPAN_MAX:?} of messages, up to {seq}"));
        }
        world.trace.count("lost messages");
    }
    Ok(())
}
