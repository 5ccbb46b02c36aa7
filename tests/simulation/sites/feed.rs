//! A feed from an origin to its standby, over a link that reorders, duplicates and loses frames.

use std::sync::Arc;

use bytes::Bytes;
use levee_broker_core::feed::{CopyBudget, FeedReader, FeedSender, Next, seed, standby};
use levee_broker_core::stream::{Reply, StreamMachine};
use levee_protocol::api::ApiError;
use levee_protocol::command::StreamCommand;
use levee_protocol::command::site::{RemoteStream, SiteCommand};
use levee_protocol::feed::{Progress, Subscribe, Update};
use levee_protocol::mirror::{FetchRequest, Reader};
use prost::Message;

use super::InjectedBug;
use super::site::Site;
use crate::rng::Rng;

/// Steps without an update after which the standby takes the link for dead.
const SILENT_STEPS_MAX: u64 = 150;

/// Frames in one direction, each with the step at which it arrives.
#[derive(Default)]
struct Wire(Vec<(u64, Bytes)>);

/// How often, in percent, a frame is lost, and as often duplicated or delayed behind later ones.
#[derive(Clone, Copy)]
pub(super) struct Faults(pub(super) u64);

impl Wire {
    fn send(&mut self, frame: Vec<u8>, step: u64, Faults(share): Faults, rng: &mut Rng) {
        let (frame, copies) = (Bytes::from(frame), 1 + u64::from(rng.percent(share)));
        for _ in 0..copies {
            let delay = if rng.percent(share) { rng.between(3, 12) } else { 2 };
            if !rng.percent(share) {
                self.0.push((step + delay, frame.clone()));
            }
        }
    }

    fn arrived(&mut self, step: u64) -> Vec<Bytes> {
        self.0.extract_if(.., |(due, _)| *due <= step).map(|(_, frame)| frame).collect()
    }
}

/// A standby, and what checks it after each log entry.
pub(super) struct Watched<'a> {
    pub(super) site: &'a mut Site,
    pub(super) check: &'a mut dyn FnMut(&Site),
}

impl Watched<'_> {
    fn machine(&self) -> &StreamMachine {
        self.site.machine()
    }

    fn apply(&mut self, command: &StreamCommand) -> Reply {
        let reply = self.site.apply(command);
        (self.check)(self.site);
        reply
    }
}

/// One subscription. Frames of earlier ones go with them, as those of a closed QUIC stream do.
pub(super) struct Feed {
    sender: FeedSender,
    reader: FeedReader,
    updates: Wire,
    reports: Wire,
    window_bytes: u64,
    silent_steps: u64,
    /// What the origin knows the standby to have committed.
    pub(super) confirmed_seq: u64,
    /// Messages that the origin has sent.
    pub(super) transferred: u64,
    injected_bug: InjectedBug,
}

impl Feed {
    pub(super) fn subscribe(
        origin: &mut Site,
        copy: &Site,
        (window_bytes, budget): (u64, &Arc<CopyBudget>),
        injected_bug: InjectedBug,
    ) -> Result<Self, ApiError> {
        let last_seq = copy.machine().last_seq().0;
        let seeded =
            copy.seed.as_ref().map(|(stream, through)| seed::available(&stream.machine, last_seq, *through));
        let position = standby::position(copy.machine(), seeded.unwrap_or_default());
        standby::check_position(origin.machine(), &position)?;
        let confirmed_seq = position.confirmed_seq.unwrap_or(last_seq);
        let (site, stream) = (copy.name.to_owned(), copy.config().name);
        origin.apply_site(SiteCommand::AddStandby(RemoteStream { site: site.clone(), stream }));
        let request =
            FetchRequest { reader: Some(Reader { site, ..Reader::default() }), ..FetchRequest::default() };
        let subscribe = Subscribe { request, window_bytes, standby: Some(position), may_tunnel: false };
        Ok(Self {
            sender: FeedSender::new(origin.machine(), subscribe)?.sharing(budget),
            reader: FeedReader::default(),
            updates: Wire::default(),
            reports: Wire::default(),
            window_bytes,
            silent_steps: 0,
            confirmed_seq,
            transferred: 0,
            injected_bug,
        })
    }

    /// Lets both ends work for one step. False when the feed is over.
    pub(super) fn step(
        &mut self,
        origin: &Site,
        copy: &mut Watched<'_>,
        step: u64,
        faults: Faults,
        rng: &mut Rng,
    ) -> bool {
        for frame in self.reports.arrived(step) {
            let progress = Progress::decode(frame).expect("a report decodes");
            self.sender.on_progress(&progress);
            self.confirmed_seq = self.confirmed_seq.max(progress.stored_seq);
        }
        // At times the origin is slow, so that consumers remove messages before they are sent.
        for _ in 0..rng.below(3) {
            match self.sender.poll(origin.machine(), &origin.stream.view, origin.now) {
                Ok(Next::Send(mut update)) => {
                    if self.injected_bug == InjectedBug::OmitsRemovedIds {
                        update.removed_ids.clear();
                    }
                    if self.injected_bug == InjectedBug::RemovesAtOnce
                        && let Some(cut) = &mut update.cut
                    {
                        update.changes.get_or_insert_default().removals =
                            Some(std::mem::take(&mut cut.removals));
                    }
                    self.transferred += update.answer.seqs.len() as u64;
                    self.updates.send(update.encode_to_vec(), step, faults, rng);
                }
                Ok(Next::Continue | Next::Wait(_) | Next::Fetch(_)) => {}
                Err(_) => return false,
            }
        }
        self.silent_steps += 1;
        rng.percent(30) || (self.receive(copy, step, faults, rng) && self.silent_steps < SILENT_STEPS_MAX)
    }

    fn receive(&mut self, copy: &mut Watched<'_>, step: u64, faults: Faults, rng: &mut Rng) -> bool {
        let mut updates = Vec::new();
        let mut is_in_order = true;
        for frame in self.updates.arrived(step) {
            let update = Update::decode(frame.clone()).expect("an update decodes");
            match self.reader.accept(&update, frame.len()) {
                _ if self.injected_bug == InjectedBug::IgnoresOrder => updates.push(update),
                Ok(true) if is_in_order => updates.push(update),
                Ok(_) => {}
                Err(_) => is_in_order = false,
            }
        }
        while !updates.is_empty() {
            self.silent_steps = 0;
            let count = FeedReader::mergeable(&updates);
            let stored =
                FeedReader::merge(updates.drain(..count).collect()).map(|update| store(copy, update));
            let confirmed = standby::confirmed_seq(copy.machine()).filter(|_| stored == Some(Ok(())));
            let Some(confirmed) = confirmed else { return false };
            let report = self.reader.progress(self.window_bytes, confirmed, String::new());
            self.reports.send(report.encode_to_vec(), step, faults, rng);
        }
        is_in_order
    }
}

fn store(copy: &mut Watched<'_>, mut update: Update) -> Result<(), ApiError> {
    if let Some(changes) = standby::take_changes(copy.machine(), &mut update)
        && let Reply::Rejected(error) =
            copy.apply(&StreamCommand::Site { now: copy.site.now, command: SiteCommand::Follow(changes) })
    {
        return Err(error);
    }
    if update.seeded.is_empty() {
        return store_messages(copy, &update);
    }
    let sent = update.answer.messages().map_err(ApiError::stream_general)?;
    while copy.machine().last_seq().0 < update.answer.through {
        let (stream, _) = copy.site.seed.as_ref().expect("only a standby with a seed is sent a list");
        let from = update.answer.from.max(copy.machine().last_seq().0 + 1);
        let part = seed::resolve(&update, sent.as_ref(), from, &stream.machine, &stream.view);
        store_messages(copy, &part.map_err(ApiError::stream_general)?)?;
    }
    Ok(())
}

fn store_messages(copy: &mut Watched<'_>, update: &Update) -> Result<(), ApiError> {
    let messages = update.answer.messages().map_err(ApiError::stream_general)?;
    while let Some(block) = standby::next_block(copy.machine(), update, messages.as_ref(), copy.site.now)? {
        let command = StreamCommand::Publish(block);
        copy.apply(&command);
        // As when a new leader proposes what the old one had proposed.
        copy.site.apply(&command);
    }
    Ok(())
}
