//! Whether the sequences that a session has stored still name the same messages. No I/O.
//!
//! They do not if the stream was created again, and only up to a point after a promotion: the standby may have lacked the
//! last messages, and gives their sequences to new ones. The consumer's creation time alone tells neither, because a promotion
//! may or may not keep it.

use levee_protocol::feed::{Epoch, Lineage};

/// All sequences hold.
pub(crate) const ALL: u64 = u64::MAX;

/// Where a session's sequences come from.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct History {
    /// The creation time of the session's consumer; 0 if it has none.
    pub(crate) consumer_created: i64,
    /// The epoch of the stream; `None` if release 0.2 stored the session.
    pub(crate) epoch: Option<Epoch>,
}

impl History {
    /// Moves on to an epoch that has kept all sequences, if it is a later one.
    pub(crate) fn advance_to(&mut self, number: u64) {
        if number > self.epoch.map_or(0, |own| own.number) {
            self.epoch = Some(Epoch::numbered(number));
        }
    }

    /// The highest sequence that still holds for a consumer that was created at `created`, in a stream with this lineage.
    pub(crate) fn common_seq(self, created: i64, lineage: &Lineage) -> u64 {
        let was_promoted = !lineage.promotions.is_empty() && lineage.born <= self.consumer_created;
        if created != self.consumer_created && !was_promoted {
            return 0;
        }
        let by_time = || lineage.promotions.iter().rfind(|promotion| promotion.at <= self.consumer_created);
        let epoch = self.epoch.unwrap_or_else(|| Epoch::begun_by(by_time()));
        // No standby serves sessions, so the stream cannot reach an epoch that it lacks.
        epoch.shared_seq(lineage).unwrap_or(ALL)
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::feed::Promotion;

    use super::*;

    fn common_seq(saved: (i64, u64), created: i64, born: i64, promotions: &[(u64, u64, i64)]) -> u64 {
        let promotion = |&(epoch, after_seq, at)| Promotion { epoch, after_seq, at, ..Promotion::default() };
        let lineage =
            Lineage { born, promotions: promotions.iter().map(promotion).collect(), ..Lineage::default() };
        let epoch = (saved.1 > 0).then(|| Epoch::numbered(saved.1));
        History { consumer_created: saved.0, epoch }.common_seq(created, &lineage)
    }

    #[test]
    fn sequences_hold_up_to_the_promotions_that_the_session_has_not_seen() {
        let promotions = [(2, 50, 300), (3, 70, 400)];

        assert_eq!(common_seq((200, 1), 200, 100, &[]), ALL);
        assert_eq!(common_seq((200, 1), 200, 100, &promotions), 50);
        assert_eq!(common_seq((200, 2), 400, 100, &promotions), 70);
        assert_eq!(common_seq((200, 3), 200, 100, &promotions), ALL);
    }

    #[test]
    fn no_sequence_of_an_epoch_holds_in_another_history() {
        let lineage = |after_seq, at| Lineage {
            promotions: vec![Promotion { epoch: 2, after_seq, at, ..Promotion::default() }],
            ..Lineage::default()
        };
        let (recovered, promoted) = (lineage(10, 300), lineage(15, 400));

        let history =
            History { consumer_created: 200, epoch: Some(Epoch::begun_by(recovered.promotions.last())) };

        let common =
            [recovered, promoted, Lineage::default()].map(|lineage| history.common_seq(200, &lineage));
        assert_eq!(common, [ALL, 10, 10]);
    }

    #[test]
    fn a_session_without_an_epoch_is_placed_by_the_creation_of_its_consumer() {
        let promotions = [(2, 50, 300), (3, 70, 400)];

        assert_eq!(common_seq((200, 0), 200, 100, &[]), ALL);
        assert_eq!(common_seq((300, 0), 400, 100, &promotions), 70);
    }

    #[test]
    fn no_sequence_holds_in_a_stream_that_was_created_again() {
        assert_eq!(common_seq((200, 1), 260, 250, &[]), 0);
        assert_eq!(common_seq((200, 1), 300, 250, &[(2, 50, 300)]), 0);
        assert_eq!(common_seq((0, 0), 300, 250, &[(2, 50, 300)]), 0);
    }
}
