//! Queries about filters with very many candidate subjects, which use a tally instead of examining them (`index/tallies.rs`).

use levee_protocol::api::PurgeRequest;
use levee_protocol::ids::Seq;
use levee_protocol::subject::{Filter, Filters};

use crate::stream::index::seq_set::SeqSet;
use crate::stream::index::tallies::AT_ONCE_MAX;
use crate::stream::index::tally::Tally;
use crate::stream::{MessageView, ReadFailed, StreamMachine};

/// A tally that a query lacks.
#[derive(Debug)]
pub struct WantedTally {
    filters: Filters,
    split: Option<Seq>,
}

impl StreamMachine {
    /// Examines a bounded number of subjects for a tally. Returns whether the query should be repeated now.
    #[must_use]
    pub fn tally_step(&self, wanted: &WantedTally) -> bool {
        self.messages.subjects.tally_step(&wanted.filters, wanted.split)
    }

    /// Like [`Self::last_for`], but may fail to have a tally built.
    pub fn try_last_for(&self, filter: &Filter, view: &dyn MessageView) -> Result<Option<Seq>, ReadFailed> {
        let filters = std::slice::from_ref(filter);
        if self.messages.subjects.may_tally(filters) && !self.covers(filter) {
            self.await_tally(filters, None, view)?;
        }
        Ok(self.last_matching(filters))
    }

    /// The positions of a superset of the subjects that match. They can be collected without the stream's lock.
    pub fn candidate_positions(&self, filter: &Filter) -> impl Iterator<Item = u32> + use<> {
        self.messages.subjects.candidate_positions(std::slice::from_ref(filter))
    }

    /// The tally without which a purge would examine very many subjects to find a few.
    #[must_use]
    pub fn tally_for_purge(&self, request: &PurgeRequest) -> Option<WantedTally> {
        let filter = Filter::parse(&request.filter).ok()?;
        let wanted = self.wanted_tally(std::slice::from_ref(&filter), None)?;
        // A purge stops its search once it has enough subjects for a sweep.
        let subjects = &self.messages.subjects;
        let first = subjects.branches.candidates(&filter).take(AT_ONCE_MAX.get());
        let mut matching = first.filter(|position| filter.matches(subjects.at(*position).subject()));
        matching.nth(self.messages.sweeps.subjects_max()).is_none().then_some(wanted)
    }

    /// Fails if the filters lack a tally, and the reader can release the stream's lock to build it.
    pub(crate) fn await_tally(
        &self,
        filters: &[Filter],
        split: Option<Seq>,
        view: &dyn MessageView,
    ) -> Result<(), ReadFailed> {
        self.wanted_tally(filters, split).map_or(Ok(()), |wanted| view.miss_tally(wanted))
    }

    pub(crate) fn wanted_tally(&self, filters: &[Filter], split: Option<Seq>) -> Option<WantedTally> {
        let filters = self.tallied_as(filters)?;
        let is_lacking = self.messages.subjects.lacks_tally(filters, split);
        is_lacking.then(|| WantedTally { filters: filters.iter().cloned().collect(), split })
    }

    /// Looks at the filters' tally, if they have one and match too many subjects to list them.
    pub(crate) fn wide_tally<T>(
        &self,
        filters: &[Filter],
        split: Option<Seq>,
        look: impl FnOnce(&Tally) -> T,
    ) -> Option<T> {
        let if_wide = |tally: &Tally| (tally.subjects.len() > AT_ONCE_MAX.get()).then(|| look(tally));
        self.messages.subjects.with_tally(self.tallied_as(filters)?, split, if_wide)?
    }

    /// [`Self::last_stable_per_subject`] as a set.
    pub(crate) fn select_lasts(
        &self,
        filters: &[Filter],
        view: &dyn MessageView,
    ) -> Result<SeqSet, ReadFailed> {
        if !(self.has_unstable() || self.messages.has_purges())
            && let Some(lasts) = self.wide_tally(filters, None, |tally| tally.lasts.clone())
        {
            return Ok(lasts);
        }
        Ok(self.last_stable_per_subject(filters, view)?.into_iter().collect())
    }

    /// The number of matching messages from `from` on. `None` if the subjects are to be listed instead.
    pub(crate) fn count_tallied(
        &self,
        filters: &Filters,
        from: Seq,
        view: &dyn MessageView,
    ) -> Result<Option<u64>, ReadFailed> {
        let subjects = &self.messages.subjects;
        let without_split = self.wide_tally(filters, None, |tally| self.count_without_split(tally, from));
        if let Some(count) = without_split.flatten() {
            return Ok(Some(count));
        }
        self.await_tally(filters, Some(from), view)?;
        let split = self.wide_tally(filters, Some(from), |tally| {
            let are_few = tally.straddling.len() <= AT_ONCE_MAX.get();
            are_few.then(|| (tally.later_messages, subjects.entries_at(&tally.straddling)))
        });
        Ok(match split {
            Some(Some((known, straddling))) => {
                Some(known + self.count_straddling(&straddling, from.0, view)?)
            }
            // Each side has more messages than a scan budget allows, so this ends in a `PendingScan`.
            Some(None) => Some(self.count_read(filters, (from, self.last_seq()), view)?),
            None => None,
        })
    }

    /// Whether the filters' tally shows that a count would need another one, which serves only this `from`.
    pub(crate) fn count_needs_split(&self, filters: &[Filter], from: Seq) -> bool {
        self.wide_tally(filters, None, |tally| self.count_without_split(tally, from)) == Some(None)
    }

    fn count_without_split(&self, tally: &Tally, from: Seq) -> Option<u64> {
        if tally.subjects.len() == self.messages.subjects.len() {
            Some(self.messages_from(from))
        } else if from <= self.first_seq() || Some(from.0) <= tally.first_min {
            Some(tally.messages)
        } else {
            (tally.has_only_lasts() || tally.lasts.last() < Some(from)).then(|| tally.lasts.count_from(from))
        }
    }

    /// Filters that match everything share one tally. `None` if the filters never get one.
    fn tallied_as<'a>(&self, filters: &'a [Filter]) -> Option<&'a [Filter]> {
        let may_tally = self.messages.subjects.may_tally(filters);
        may_tally.then(|| if self.wants_all(filters) { &filters[..0] } else { filters })
    }
}
