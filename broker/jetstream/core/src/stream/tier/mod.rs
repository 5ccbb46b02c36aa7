//! Tiered storage: the rules that move a stream's oldest messages into objects, and drop those objects
//! (broker/design/tiering.md).
//!
//! The contents of a message are unreadable here from the entry on that commits its object, on every replica alike. Its summary
//! stays in the store, and that is all that the rules read of it.
//!
//! | file | contents |
//! |---|---|
//! | `manifest` | the objects, and their checkpoint rows |
//! | `plan` | what the leader should upload, and when |

mod manifest;
mod plan;
#[cfg(test)]
mod tests;

use std::ops::ControlFlow;

use levee_protocol::api::ApiError;
use levee_protocol::command::tier::{TierCommand, UploadedObject};
use levee_protocol::ids::Seq;

pub use self::manifest::{Manifest, object_path};
pub use self::plan::{OBJECT_BYTES, UploadPlan};
use super::{Change, Event, Outcome, Reply, StreamMachine};
use crate::threshold::Threshold;

/// An object is rewritten when at most one in this many of its messages is left.
const SPARSE_DIVISOR: u64 = 4;
/// A smaller object is not worth the requests.
const SPARSE_BYTES_MIN: Threshold<u64> = Threshold::new("tier.sparse", 1 << 20, 256);

/// What an uploaded object holds, compared with the stream.
#[derive(Default)]
struct Contents {
    live: u64,
    live_bytes: u64,
    has_removed: bool,
}

impl StreamMachine {
    /// The manifest of the stream's tiered messages.
    #[must_use]
    pub fn tier(&self) -> &Manifest {
        &self.messages.tier
    }

    /// Applies also to a stream that is sealed, frozen or being restored, because no message changes.
    pub(super) fn apply_tier(&mut self, log_index: u64, command: &TierCommand) -> Outcome {
        match command {
            TierCommand::BeginEpoch { directory } => {
                let state = &mut self.messages.tier.state;
                if state.epoch == 0 {
                    state.directory.clone_from(directory);
                }
                state.epoch = log_index;
                Outcome::reply(Reply::TierEpoch(log_index))
            }
            TierCommand::Commit(uploaded) => self
                .commit_object(uploaded)
                .unwrap_or_else(|why| Outcome::reply(Reply::Rejected(ApiError::stream_general(why)))),
        }
    }

    fn commit_object(&mut self, uploaded: &UploadedObject) -> Result<Outcome, &'static str> {
        let UploadedObject { object, replaces, erasures, summary } = uploaded;
        let tier = &self.messages.tier;
        if object.id.epoch != tier.epoch() || tier.epoch() == 0 {
            return Err("the object is of an earlier epoch");
        }
        if self.site().late_arrivals().is_some() {
            return Err("the object would lack the messages that a promotion has set aside");
        }
        let (first, last) = match replaces {
            None if self.local_retention().is_none() => return Err("the stream is no longer tiered"),
            None if object.first <= tier.last() || object.last > self.last_seq() => {
                return Err("the object does not continue the tiered messages");
            }
            None => (tier.last().next(), object.last),
            Some(id) => {
                let old = tier.objects_from(object.last).next();
                let old = old.filter(|old| old.id == *id && old.first <= object.first);
                old.map(|old| (old.first, old.last)).ok_or("the replaced object is gone")?
            }
        };
        let contents = self.contents_of(uploaded).ok_or("the object's summary is malformed")?;
        if contents.live != self.live_between(first, last) {
            return Err("the object lacks messages");
        }
        if contents.live == 0 {
            return Err("the object's messages were removed");
        }

        let mut outcome = Outcome::reply(Reply::None);
        outcome.changes.push(Change::Tiered { first, last, summary: summary.clone() });
        let tier = &mut self.messages.tier;
        if let Some(old) = tier.remove(last) {
            outcome.events.push(Event::ObjectDropped(old.id));
        } else {
            tier.state.last = object.last.0;
            tier.state.message_bytes += contents.live_bytes;
        }
        tier.insert(object.clone());
        // A message may have been securely deleted after the upload had read it.
        if contents.has_removed && *erasures != tier.erasures() {
            tier.mark_stale(object.last);
        }
        Ok(outcome)
    }

    /// `None` if the summary does not decode, or is out of order or out of the object's range.
    fn contents_of(&self, uploaded: &UploadedObject) -> Option<Contents> {
        let (mut contents, mut next) = (Contents::default(), uploaded.object.first.0);
        for page in &uploaded.summary {
            if page.first < next || page.last < page.first || page.last > uploaded.object.last.0 {
                return None;
            }
            next = page.last + 1;
            let visited = page.visit(Seq::NONE, &mut |seq, record| {
                if self.messages.is_live(seq.0) {
                    contents.live += 1;
                    contents.live_bytes += record.stored_bytes(self.messages.storage);
                } else {
                    contents.has_removed = true;
                }
                ControlFlow::Continue(())
            });
            visited.ok().map(drop)?;
        }
        Some(contents)
    }

    /// The number of live messages in an inclusive range.
    fn live_between(&self, first: Seq, last: Seq) -> u64 {
        let (first, last) = (first.0.max(self.messages.first), last.0.min(self.messages.last));
        if self.messages.count == 0 || first > last {
            return 0;
        }
        last - first + 1 - self.messages.deleted.count_within(first, last)
    }

    /// Drops the objects whose last message a command removed, and marks those that should be rewritten.
    #[inline]
    pub(super) fn update_manifest(&mut self, outcome: &mut Outcome) {
        if self.messages.tier.epoch() > 0 {
            self.update_objects(outcome);
        }
    }

    fn update_objects(&mut self, outcome: &mut Outcome) {
        let is_erasure = !outcome.erased.is_empty();
        self.messages.tier.state.erasures += u64::from(is_erasure || !outcome.overwritten.is_empty());
        let tier = &self.messages.tier;
        let mut touched = Vec::new();
        for change in &outcome.changes {
            if let Change::Removed { first, last } = change {
                let objects = tier.objects_from(*first).take_while(|object| object.first <= *last);
                touched
                    .extend(objects.map(|object| (object.first, object.last, object.messages, object.bytes)));
            }
        }
        touched.sort_unstable();
        touched.dedup();
        for (first, last, messages, bytes) in touched {
            let live = self.live_between(first, last);
            // The oldest object is exempt, because limits remove the rest of it next.
            let is_sparse = live * SPARSE_DIVISOR <= u64::from(messages)
                && bytes >= SPARSE_BYTES_MIN.get()
                && first.0 > self.messages.first;
            if live == 0 && !self.site().has_late_within(first, last) {
                self.drop_object(last, outcome);
            } else if is_erasure || is_sparse {
                self.messages.tier.mark_stale(last);
            }
        }
        if !outcome.overwritten.is_empty() {
            self.mark_objects_with_removed();
        }
    }

    /// The manifest does not say which messages an object has lost, so an erasure rewrites each one that has lost any.
    fn mark_objects_with_removed(&mut self) {
        let objects = self.messages.tier.objects().values();
        let shrunk = objects.filter(|one| self.live_between(one.first, one.last) < u64::from(one.messages));
        for last in shrunk.map(|one| one.last).collect::<Vec<_>>() {
            self.messages.tier.mark_stale(last);
        }
    }

    fn drop_object(&mut self, last: Seq, outcome: &mut Outcome) {
        let tier = &mut self.messages.tier;
        let Some(object) = tier.remove(last) else { return };
        outcome.events.push(Event::ObjectDropped(object.id));
        // Neighbors become one change, so that a purge is one range delete in the store.
        if let Some(Change::Tiered { last: before, summary, .. }) = outcome.changes.last_mut()
            && summary.is_empty()
            && tier.objects_from(*before).next().is_none_or(|next| next.last > last)
        {
            *before = last;
        } else {
            outcome.changes.push(Change::Tiered { first: object.first, last, summary: Vec::new() });
        }
    }
}
