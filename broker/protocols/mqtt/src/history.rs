//! Whether the sequences that a session has stored still name the same messages. No I/O.
//!
//! They do not if the stream was created again, and only up to the fork after a promotion, a recovery or a restore.

use levee_protocol::feed::{Lineage, Promotion};
use levee_protocol::history::{Fork, History};

/// All sequences hold.
pub(crate) const ALL: u64 = u64::MAX;

/// Where a session's sequences come from.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Provenance {
    /// The creation time of the session's consumer; 0 if it has none.
    pub(crate) consumer_created: i64,
    /// All that the third release stored of the history. The releases before it stored nothing.
    pub(crate) last_fork: Option<Fork>,
    /// `None` if the session has had no consumer, or an earlier release stored it last.
    pub(crate) history: Option<History>,
}

impl Provenance {
    pub(crate) fn new(consumer_created: i64, history: History) -> Self {
        Self { consumer_created, last_fork: Some(history.last_fork()), history: Some(history) }
    }

    /// Follows the promotions that a connection has survived. Those are lifted fences, which keep all sequences. A rollback
    /// does not, so the session stays in the history before it.
    pub(crate) fn survive(&mut self, lineage: &Lineage) {
        let Some(own) = self.history.as_ref().filter(|own| lineage.history().descends_from(own)) else {
            return;
        };
        let later = lineage.promotions.iter().filter(|promotion| promotion.epoch > own.last_fork().epoch);
        if let Some(last) = later.take_while(|promotion| !promotion.is_rollback).last() {
            *self = Self::new(self.consumer_created, lineage.history_in_epoch(last.epoch));
        }
    }

    /// The highest sequence that still holds in a stream with this lineage, whose consumer was created at `created`.
    pub(crate) fn common_seq(&self, created: i64, lineage: &Lineage) -> u64 {
        let history = self.history.clone().or_else(|| self.migrate(created, lineage));
        history.map_or(0, |history| lineage.locate(&history.at(ALL)).resume_after(ALL))
    }

    /// The history of a session that an earlier release has stored, by that release's rules. `None` for another stream.
    fn migrate(&self, created: i64, lineage: &Lineage) -> Option<History> {
        let was_promoted = !lineage.promotions.is_empty() && lineage.born <= self.consumer_created;
        let by_time = || {
            let earlier = lineage.promotions.iter().rfind(|promotion| promotion.at <= self.consumer_created);
            earlier.copied().map_or(Fork::FIRST, Promotion::fork)
        };
        (created == self.consumer_created || was_promoted)
            .then(|| lineage.history_ending_in(self.last_fork.unwrap_or_else(by_time)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A stream that was created at time 100, with forks `(epoch, after_seq, at)`.
    fn lineage(forks: &[(u64, u64, i64)]) -> Lineage {
        let promotion = |&(epoch, after_seq, at)| Promotion { epoch, after_seq, at, ..Promotion::default() };
        Lineage { identity: "id".into(), born: 100, promotions: forks.iter().map(promotion).collect() }
    }

    #[test]
    fn sequences_hold_up_to_the_forks_that_the_session_and_the_stream_do_not_share() {
        let stream = lineage(&[(2, 50, 300), (3, 70, 400)]);

        for (forks, expected) in [
            (&[][..], 50),
            (&[(2, 50, 300)], 70),
            (&[(2, 50, 300), (3, 70, 400)], ALL),
            (&[(2, 10, 900), (3, 60, 901)], 10),
        ] {
            let saved = Provenance::new(200, lineage(forks).history());
            assert_eq!([200, 7].map(|created| saved.common_seq(created, &stream)), [expected; 2]);
        }
    }

    #[test]
    fn no_sequence_holds_in_another_stream_although_its_consumer_has_the_same_time() {
        let other = Lineage { identity: "other".into(), ..lineage(&[]) };

        assert_eq!(Provenance::new(200, lineage(&[]).history()).common_seq(200, &other), 0);
    }

    #[test]
    fn a_connection_follows_lifted_fences_but_no_rollback() {
        let mut stream = lineage(&[(2, 50, 300), (3, 70, 400), (4, 90, 500)]);
        stream.promotions[1].is_rollback = true;
        let mut saved = Provenance::new(200, lineage(&[]).history());

        saved.survive(&stream);

        assert_eq!(saved.common_seq(200, &stream), 70);
    }

    #[test]
    fn a_session_of_an_earlier_release_keeps_the_meaning_that_it_had() {
        let (promoted, fork) = (lineage(&[(2, 50, 300), (3, 70, 400)]), |text: &str| text.parse().ok());

        for (consumer_created, last_fork, created, stream, expected) in [
            (200, fork("1.0.0"), 200, &lineage(&[]), ALL),
            (200, fork("2.0.0"), 400, &promoted, 70),
            (200, fork("3.400.70"), 200, &promoted, ALL),
            (200, None, 200, &lineage(&[]), ALL),
            (300, None, 400, &promoted, 70),
            // The stream was created again.
            (50, fork("1.0.0"), 200, &lineage(&[]), 0),
            (50, fork("1.0.0"), 200, &promoted, 0),
        ] {
            let saved = Provenance { consumer_created, last_fork, history: None };
            assert_eq!(saved.common_seq(created, stream), expected, "{saved:?}");
        }
    }
}
