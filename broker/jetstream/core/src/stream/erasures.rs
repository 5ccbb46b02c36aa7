//! `levee erase`: the removal, and the stream's list of its erasures (broker/design/erasure.md). Feature level 8.
//!
//! An erasure *takes effect* when its messages are removed, which may need a sweep. Only then is the store told to overwrite
//! them, and only then is a standby sent the entry.

use levee_protocol::api::erasure::{Erasure, ErasureList, Selection};
use levee_protocol::api::{ApiError, PurgeRequest};
use levee_protocol::command::Erase;
use levee_protocol::subject::Filter;
use prost::Message as _;

use super::messages::Removals;
use super::reads::Reads;
use super::recent::{ENTRY_BYTES, Entry, Recent};
use super::retention::purge::Purge;
use super::state::Settings;
use super::{MessageView, Outcome, ReadFailed, Reply, StreamMachine};
use crate::old_rules::Rules;

/// A standby ignores a larger entry. No origin has one, but a restore sends its list as a client.
const FOLLOWED_BYTES_MAX: usize = 8 << 10;

impl Entry for Erasure {
    const KEY_PREFIX: &'static [u8] = b"erasure";

    fn bytes(&self) -> usize {
        ENTRY_BYTES + self.encoded_len()
    }
}

/// The latest erasures. Each copy of a stream numbers them itself, so copies identify them by their ids.
#[derive(Debug, Default)]
pub(crate) struct Erasures {
    pub(super) list: Recent<Erasure>,
    /// The log index of the newest one, until it takes effect. It is stored in the state row.
    pub(super) sweeping: Option<u64>,
}

impl StreamMachine {
    /// The latest erasures.
    #[must_use]
    pub fn erasures(&self) -> ErasureList {
        self.erasures.to_list()
    }

    /// Whether this erasure has taken effect here.
    #[must_use]
    pub fn has_erased(&self, id: u64) -> bool {
        self.erasures.in_effect().any(|erasure| erasure.id == id)
    }

    /// How many messages an erasure by subject would remove, or why the stream refuses the erasure.
    pub fn check_erasure(&self, selection: &Selection) -> Result<Option<u64>, ApiError> {
        let settings = self.settings.as_ref().ok_or_else(ApiError::not_available)?;
        let filter = self.admit_erasure(settings, selection)?;
        let count = || self.messages.subjects.matching(&[filter]).iter().map(|entry| entry.count).sum();
        Ok(selection.is_by_subject().then(count))
    }

    fn admit_erasure(&self, settings: &Settings, selection: &Selection) -> Result<Filter, ApiError> {
        let (filter, config) = (selection.check()?, &settings.config);
        if settings.is_frozen {
            return Err(self.site().frozen_error());
        }
        if config.sealed {
            return Err(ApiError::stream_sealed());
        }
        if config.deny_purge {
            return Err(ApiError::erasure_refused("the stream has deny_purge"));
        }
        // Late arrivals are in the store, but not in the stream.
        if !self.level.has_erasures() || self.site().late_arrivals().is_some() {
            return Err(ApiError::not_available());
        }
        // A purge spares the records of open transactions.
        let is_open = |first| {
            let matching = self.messages.subjects.matching(std::slice::from_ref(&filter));
            !selection.is_by_subject() || matching.iter().any(|entry| entry.last >= first)
        };
        if self.messages.transactions.first_held_open().is_some_and(is_open) {
            return Err(ApiError::transactions_open("an erasure of these messages"));
        }
        Ok(filter)
    }

    pub(super) fn erase(
        &mut self,
        settings: &Settings,
        log_index: u64,
        Erase { id, selection, last, runs }: &Erase,
        view: &dyn MessageView,
    ) -> Result<Outcome, ReadFailed> {
        let request = PurgeRequest { filter: selection.subject.clone(), ..PurgeRequest::default() };
        let admitted = match self.erasures.sweeping {
            Some(_) => Err(ApiError::not_available()),
            None => self.admit_erasure(settings, selection),
        };
        let purge = match admitted.and_then(|_| Purge::check(&settings.config, &self.messages, &request)) {
            Ok(purge) => purge,
            Err(error) => return Ok(Outcome::reply(Reply::Rejected(error))),
        };
        let (reads, mut removals) = (Reads::stored_only(view), Removals::default());
        let mut covered = self.messages.last;
        if selection.is_by_subject() {
            removals = self.run_purge(settings, purge, &request, &reads)?;
        } else {
            covered = covered.min(*last);
            for (first, end) in runs.iter().take_while(|(first, _)| *first <= covered) {
                self.messages.remove_run(
                    (first, end.min(covered)),
                    &mut |_, _| true,
                    &reads,
                    &mut removals,
                )?;
            }
            self.messages.resolve_bounds(&reads)?;
        }
        let (history, at) = (self.site().lineage().history(), self.clock.0);
        self.erasures.list.push(Erasure {
            id: *id,
            selection: selection.clone(),
            last: covered,
            history,
            at,
        });
        self.erasures.sweeping = Some(log_index);
        let count = removals.count - removals.purged_earlier;
        Ok(Outcome::removed(removals, Reply::Purged(count)))
    }

    /// Lets the newest erasure take effect once it has no sweep.
    #[inline]
    pub(super) fn complete_erasure(&mut self, outcome: &mut Outcome) {
        if self.erasures.sweeping.is_some_and(|entry| self.swept_by(entry).is_some()) {
            self.erasures.sweeping = None;
            let newest = self.erasures.list.entries.values().next_back();
            outcome.overwritten.extend(newest.map(|erasure| erasure.selection.clone()));
        }
    }

    /// A standby takes the erasures of its origin, whose messages it has removed already.
    pub(super) fn follow_erased(&mut self, list: &ErasureList, outcome: &mut Outcome) {
        if !self.level.has_erasures() {
            return;
        }
        for erasure in list.entries.iter().filter(|erasure| erasure.bytes() <= FOLLOWED_BYTES_MAX) {
            if self.erasures.list.entries.values().all(|known| known.id != erasure.id) {
                self.erasures.list.push(erasure.clone());
                outcome.overwritten.push(erasure.selection.clone());
            }
        }
        if list.dropped > 0 && !outcome.overwritten.is_empty() {
            // It may have missed some, so it overwrites all that it has removed.
            outcome.overwritten = vec![Selection::of_subject(">")];
        }
    }
}

impl Erasures {
    /// The list as a backup gets it.
    pub(super) fn to_list(&self) -> ErasureList {
        ErasureList {
            dropped: self.list.numbers().start,
            entries: self.list.entries.values().cloned().collect(),
        }
    }

    /// The id of the newest one that has taken effect, or 0.
    pub(crate) fn newest(&self) -> u64 {
        self.in_effect().next_back().map_or(0, |erasure| erasure.id)
    }

    /// Those that have taken effect, for a standby whose newest one has this id.
    pub(crate) fn after(&self, id: u64) -> ErasureList {
        let known = self.in_effect().position(|erasure| erasure.id == id);
        ErasureList {
            dropped: if known.is_some() { 0 } else { self.list.numbers().start },
            entries: self.in_effect().skip(known.map_or(0, |at| at + 1)).cloned().collect(),
        }
    }

    fn in_effect(&self) -> impl DoubleEndedIterator<Item = &Erasure> {
        let end = self.list.numbers().end.saturating_sub(u64::from(self.sweeping.is_some()));
        self.list.entries.range(..end).map(|(_, erasure)| erasure)
    }
}
