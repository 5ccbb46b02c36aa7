//! Keeps the position of a mirror or source valid when its origin is promoted, recovered or restored.
//!
//! The origin then gives the sequences that it lacks to new messages. A source that has copied the old ones must go back to
//! the promotion, or it skips the new ones. A mirror cannot go back, and stops. So a position names its epoch, as
//! `<identity>/<number>.<time>.<last sequence before>`. To the stream's log each epoch is then another incarnation of the origin,
//! which shares the messages up to the promotion.
//!
//! A position that was recovered from a message header has no epoch. It belongs to the epoch in which the reader stored its last
//! message.

use levee_protocol::api::ApiError;
use levee_protocol::feed::{Epoch, Lineage};
use levee_protocol::mirror::{FetchAnswer, FetchRequest, Reader};
use levee_protocol::time::Timestamp;

use crate::stream::StreamMachine;
use crate::stream::mirror::Origin;

/// What one reader knows of its origin's promotions.
#[derive(Debug)]
pub struct OriginEpochs {
    /// As of the last response. `None` if the origin does not report it.
    lineage: Option<Lineage>,
    /// The highest sequence that the origin has reported with that lineage.
    last_seq: u64,
    /// When a position without an epoch was stored, at the latest.
    stored_at: Timestamp,
}

impl OriginEpochs {
    /// For a stream whose last message was stored at `stored_at`.
    #[must_use]
    pub fn new(stored_at: Timestamp) -> Self {
        Self { lineage: None, last_seq: 0, stored_at }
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
            let requested = self.valid_seq(has);
            self.last_seq = self.last_seq.max(answer.last_seq);
            return self.valid_seq(has) == requested;
        }
        self.last_seq = answer.last_seq;
        let known = self.lineage.replace(lineage.clone());
        known.is_none_or(|known| known.identity != lineage.identity) && self.valid_seq(has) == has.seq
    }

    /// The stored position as a fetch names it: without the sequences that a promotion has given to other messages.
    #[must_use]
    pub fn position(&self, has: &Origin) -> Origin {
        Origin {
            identity: identity_of(&has.identity).to_owned(),
            created: has.created,
            seq: self.valid_seq(has),
        }
    }

    fn valid_seq(&self, has: &Origin) -> u64 {
        self.epoch_of(has).map_or(has.seq, |(lineage, epoch)| epoch.limit(has.seq, lineage, self.last_seq))
    }

    /// Fails if the origin has given sequences that this mirror has passed to other messages.
    pub fn check_mirror(&self, mirror: &StreamMachine) -> Result<(), ApiError> {
        let (Some(lineage), mut has) = (&self.lineage, mirror.source("")) else { return Ok(()) };
        let start_seq =
            mirror.config().and_then(|config| config.mirror.as_ref()).map_or(0, |of| of.opt_start_seq);
        // Without a label, only the time of a message tells its epoch. The mirror may have skipped to its last sequence.
        let has_epoch = split(&has.identity).1.is_some() || mirror.is_live(mirror.last_seq());
        if has.identity.is_empty() {
            has.identity.clone_from(&lineage.identity);
        }
        let is_replaced = mirror.is_live(mirror.last_seq())
            && self.epoch_of(&has).is_some_and(|(_, epoch)| has_lost(epoch, mirror.last_time(), lineage));
        let shared = self.valid_seq(&has).min(has.seq.saturating_sub(u64::from(is_replaced)));
        if !has_epoch || shared == has.seq || has.seq < start_seq {
            return Ok(());
        }
        Err(ApiError::stream_general(format_args!(
            "the origin was restored, recovered or promoted, and uses the sequences after {shared} again; this mirror is at \
             sequence {} and would skip new messages: save what you need of it, then delete it and create it again",
            has.seq
        )))
    }

    /// The identity under which the reader reports `has` to the origin.
    #[must_use]
    pub fn reported_identity(&self, has: &Origin) -> String {
        let (identity, _) = split(&has.identity);
        self.epoch_of(has).map_or_else(|| identity.to_owned(), |(_, epoch)| label(identity, epoch))
    }

    /// The incarnation under which to store the messages of the last response. Its `seq` is the last sequence that it shares
    /// with the incarnation of `has`.
    #[must_use]
    pub fn incarnation(&self, answer: &FetchAnswer, has: &Origin) -> Origin {
        // The reader's own epoch is the later one if the origin is a standby that has not seen the promotion yet.
        let own = self
            .epoch_of(has)
            .filter(|(lineage, epoch)| epoch.shared_seq_so_far(lineage, self.last_seq).is_none());
        let identity = match &self.lineage {
            Some(lineage) => {
                let epoch = own.map_or_else(|| Epoch::begun_by(lineage.promotions.last()), |(_, own)| own);
                label(&answer.identity, epoch)
            }
            None => answer.identity.clone(),
        };
        if identity_of(&has.identity) != answer.identity {
            return Origin { identity, created: answer.born, seq: answer.restored_to };
        }
        // The log accepts another incarnation only if it is a later one.
        let created = answer.born.max(has.created.saturating_add(i64::from(identity != has.identity)));
        Origin { identity, created, seq: self.valid_seq(has) }
    }

    /// The epoch of a position in the origin whose lineage is known.
    fn epoch_of(&self, has: &Origin) -> Option<(&Lineage, Epoch)> {
        let (identity, epoch) = split(&has.identity);
        let lineage = self.lineage.as_ref().filter(|lineage| lineage.identity == identity)?;
        let by_time = || lineage.promotions.iter().rfind(|promotion| promotion.at <= self.stored_at.0);
        Some((lineage, epoch.unwrap_or_else(|| Epoch::begun_by(by_time()))))
    }
}

/// Whether a rollback has lost the epoch's message of that time.
fn has_lost(epoch: Epoch, time: Timestamp, lineage: &Lineage) -> bool {
    epoch.later_promotions(lineage).any(|new| new.last_time != 0 && new.last_time < time.0)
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
    let epoch = epoch.or_else(|| request.follows_epochs.then_some(Epoch::FIRST));
    epoch.map_or(reader.stored, |epoch| epoch.limit(reader.stored, &lineage, origin.last_seq().0))
}

/// The identity in a position's incarnation, without the epoch.
#[must_use]
pub fn identity_of(incarnation: &str) -> &str {
    split(incarnation).0
}

fn label(identity: &str, Epoch { number, at, after_seq }: Epoch) -> String {
    format!("{identity}/{number}.{at}.{after_seq}")
}

/// The identity and the epoch in a position's incarnation.
pub(super) fn split(incarnation: &str) -> (&str, Option<Epoch>) {
    let labeled = incarnation.split_once('/').and_then(|(identity, epoch)| {
        let (number, rest) = epoch.split_once('.')?;
        let (at, after_seq) = rest.split_once('.')?;
        let epoch =
            Epoch { number: number.parse().ok()?, at: at.parse().ok()?, after_seq: after_seq.parse().ok()? };
        Some((identity, Some(epoch)))
    });
    labeled.unwrap_or((incarnation, None))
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
            ("id/1.0.0", 300, 10),
            ("id/2.100.10", 0, 20),
            ("id/3.200.20", 0, 25),
            ("id/4.300.22", 0, 25),
            // Epochs of a history that a restore has replaced.
            ("id/3.150.23", 0, 20),
            ("id/3.150.15", 0, 15),
            ("id/7.50.12", 0, 10),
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
    fn a_position_goes_back_once_an_origin_without_its_epoch_is_past_the_beginning() {
        let has = Origin { identity: "id/9.300.22".into(), created: 7, seq: 25 };
        let mut epochs = OriginEpochs::new(Timestamp::ZERO);

        for (last_seq, continues, seq, label) in
            [(22, true, 25, "id/9.300.22"), (23, false, 22, "id/3.200.20"), (30, true, 22, "id/3.200.20")]
        {
            let answer = FetchAnswer { last_seq, ..answer() };

            assert_eq!(epochs.on_response(&answer, &has, Timestamp(400)), continues, "{last_seq}");
            let next = epochs.incarnation(&answer, &has);
            assert_eq!((epochs.position(&has).seq, next.seq, next.identity.as_str()), (seq, seq, label));
        }
    }

    #[test]
    fn a_reader_keeps_its_position_with_an_origin_of_an_earlier_release() {
        let (answer, has) = (
            FetchAnswer { lineage: None, ..answer() },
            Origin { identity: "id/3.200.20".into(), created: 7, seq: 25 },
        );
        let mut epochs = OriginEpochs::new(Timestamp::ZERO);

        assert!(epochs.on_response(&answer, &has, Timestamp(400)));

        assert_eq!(epochs.reported_identity(&has), "id");
        assert_eq!(epochs.incarnation(&answer, &has), Origin { identity: "id".into(), created: 8, seq: 25 });
    }
}
