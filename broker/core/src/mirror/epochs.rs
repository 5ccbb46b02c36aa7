//! Keeps a source's position valid when its origin is promoted.
//!
//! A promoted standby gives the sequences that it never received to new messages. A source that has copied the old ones must go
//! back to the promotion, or it skips the new ones. So a position names its epoch, as `<identity>/<epoch>`. To the stream's
//! log each epoch is then another incarnation of the origin, which shares the messages up to the promotion.
//!
//! A position that was recovered from a message header has no epoch. It belongs to the epoch in which the reader stored its last
//! message.

use levee_protocol::feed::Lineage;
use levee_protocol::mirror::{FetchAnswer, FetchRequest, Reader};
use levee_protocol::time::Timestamp;

use crate::stream::StreamMachine;
use crate::stream::mirror::Origin;

/// What one source knows of its origin's promotions.
#[derive(Debug)]
pub struct OriginEpochs {
    /// As of the last response. `None` if the origin does not report it.
    lineage: Option<Lineage>,
    /// When a position without an epoch was stored, at the latest.
    stored_at: Timestamp,
}

impl OriginEpochs {
    /// For a stream whose last message was stored at `stored_at`.
    #[must_use]
    pub fn new(stored_at: Timestamp) -> Self {
        Self { lineage: None, stored_at }
    }

    /// Takes the lineage of a response. False if its request may have skipped messages of a new epoch: the reader must then drop
    /// the response, and resume at its [`position`](Self::position).
    #[must_use]
    pub fn on_response(&mut self, answer: &FetchAnswer, has: &Origin, now: Timestamp) -> bool {
        let Some(lineage) = &answer.lineage else {
            self.lineage = None;
            if !answer.seqs.is_empty() {
                self.stored_at = now;
            }
            return true;
        };
        if self.lineage.as_ref() == Some(lineage) {
            return true;
        }
        let known = self.lineage.replace(lineage.clone());
        known.is_none_or(|known| known.identity != lineage.identity) && self.position(has).seq == has.seq
    }

    /// The stored position as a fetch names it: without the sequences that a promotion has given to other messages.
    #[must_use]
    pub fn position(&self, has: &Origin) -> Origin {
        let shared = self.epoch_of(has).map_or(u64::MAX, |(lineage, epoch)| shared_seq(lineage, epoch));
        Origin { identity: split(&has.identity).0.to_owned(), created: has.created, seq: has.seq.min(shared) }
    }

    /// The identity under which the reader reports `has` to the origin.
    #[must_use]
    pub fn reported_identity(&self, has: &Origin) -> String {
        let (identity, _) = split(&has.identity);
        self.epoch_of(has).map_or_else(|| identity.to_owned(), |(_, epoch)| format!("{identity}/{epoch}"))
    }

    /// The incarnation under which to store the messages of the last response. Its `seq` is the last sequence that it shares
    /// with the incarnation of `has`.
    #[must_use]
    pub fn incarnation(&self, answer: &FetchAnswer, has: &Origin) -> Origin {
        let own = self.epoch_of(has).map_or(0, |(_, epoch)| epoch);
        let identity = match &self.lineage {
            Some(lineage) => format!("{}/{}", answer.identity, lineage.epoch().max(own)),
            None => answer.identity.clone(),
        };
        if split(&has.identity).0 != answer.identity {
            return Origin { identity, created: answer.born, seq: answer.restored_to };
        }
        // The log accepts another incarnation only if it is a later one.
        let created = answer.born.max(has.created.saturating_add(i64::from(identity != has.identity)));
        Origin { identity, created, seq: self.position(has).seq }
    }

    /// The epoch of a position in the origin whose lineage is known.
    fn epoch_of(&self, has: &Origin) -> Option<(&Lineage, u64)> {
        let (identity, epoch) = split(&has.identity);
        let lineage = self.lineage.as_ref().filter(|lineage| lineage.identity == identity)?;
        let by_time = || lineage.promotions.iter().rfind(|promotion| promotion.at <= self.stored_at.0);
        Some((lineage, epoch.or_else(|| by_time().map(|promotion| promotion.epoch)).unwrap_or(1)))
    }
}

/// The sequence up to which a reader certainly has this origin's messages.
pub(super) fn stored_at_origin(origin: &StreamMachine, request: &FetchRequest, reader: &Reader) -> u64 {
    let (lineage, (identity, epoch)) = (origin.lineage(), split(&reader.identity));
    // A switchover hands a source its position without the identity.
    if identity.is_empty() && !reader.mirrors {
        return reader.stored;
    }
    if identity != lineage.identity {
        // A restored origin shares the previous incarnation's messages up to the end of the archive.
        return reader.stored.min(origin.restored_to());
    }
    // A reader that follows epochs names its own from its second request on.
    let epoch = epoch.or_else(|| request.follows_epochs.then_some(1));
    reader.stored.min(epoch.map_or(u64::MAX, |epoch| shared_seq(&lineage, epoch)))
}

/// The identity and the epoch in a position's incarnation.
pub(super) fn split(incarnation: &str) -> (&str, Option<u64>) {
    let labeled =
        incarnation.split_once('/').and_then(|(identity, epoch)| Some((identity, Some(epoch.parse().ok()?))));
    labeled.unwrap_or((incarnation, None))
}

/// The last sequence of `epoch` that all later epochs have kept.
fn shared_seq(lineage: &Lineage, epoch: u64) -> u64 {
    let later = lineage.promotions.iter().filter(|promotion| promotion.epoch > epoch);
    later.map(|promotion| promotion.after_seq).min().unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use levee_protocol::feed::Promotion;

    use super::*;

    /// From an origin that was promoted after sequence 10 at time 100, and after sequence 20 at time 200.
    fn answer() -> FetchAnswer {
        let promotion = |(epoch, after_seq, at)| Promotion { epoch, after_seq, at, ..Promotion::default() };
        let promotions = [(2, 10, 100), (3, 20, 200)].map(promotion).into();
        let lineage = Some(Lineage { identity: "id".into(), promotions, ..Lineage::default() });
        FetchAnswer { identity: "id".into(), lineage, ..FetchAnswer::default() }
    }

    #[test]
    fn a_position_goes_back_to_the_first_promotion_after_its_epoch() {
        for (identity, stored_at, expected) in [
            ("id/1", 300, 10),
            ("id/2", 0, 20),
            ("id/3", 0, 25),
            ("id/4", 0, 25),
            ("id", 50, 10),
            ("id", 150, 20),
            ("id", 250, 25),
        ] {
            let has = Origin { identity: identity.into(), created: 7, seq: 25 };
            let mut epochs = OriginEpochs::new(Timestamp(stored_at));

            assert_eq!(epochs.on_response(&answer(), &has, Timestamp(400)), expected == 25, "{identity}");
            assert!(epochs.on_response(&answer(), &has, Timestamp(400)));

            let next = epochs.incarnation(&answer(), &has);
            assert_eq!(
                (epochs.position(&has).seq, has.seq_of(&next.identity, next.seq)),
                (expected, expected)
            );
            assert_eq!(next.created > has.created, next.identity != has.identity, "{identity}");
        }
    }

    #[test]
    fn a_reader_keeps_its_position_with_an_origin_of_an_earlier_release() {
        let (answer, has) = (
            FetchAnswer { lineage: None, ..answer() },
            Origin { identity: "id/3".into(), created: 7, seq: 25 },
        );
        let mut epochs = OriginEpochs::new(Timestamp::ZERO);

        assert!(epochs.on_response(&answer, &has, Timestamp(400)));

        assert_eq!(epochs.reported_identity(&has), "id");
        assert_eq!(epochs.incarnation(&answer, &has), Origin { identity: "id".into(), created: 8, seq: 25 });
    }
}
