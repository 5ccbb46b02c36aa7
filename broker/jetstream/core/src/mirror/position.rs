//! Keeps the position of a mirror or source valid when its origin is promoted, recovered or restored
//! (broker/design/mirrors.md).
//!
//! The origin then gives the sequences that it lacks to new messages. A source that has copied the old ones goes back to the
//! fork. A mirror cannot go back, and stops unless the origin has skipped those sequences. To the reader's log, each history is
//! another incarnation of the origin, which shares the messages up to the fork.

use levee_protocol::api::ApiError;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::feed::{Lineage, Promotion, gap};
use levee_protocol::history::{History, Position, Verdict};
use levee_protocol::mirror::{FetchAnswer, FetchRequest, Reader};
use levee_protocol::time::Timestamp;

use super::ancestry::{Ancestry, identity_of};
use crate::stream::StreamMachine;
use crate::stream::mirror::Origin;

/// What one reader knows of its origin's lineage.
#[derive(Debug)]
pub struct OriginLineage {
    /// As of the last response. `None` if the origin does not report it.
    lineage: Option<Lineage>,
    /// The highest sequence that the origin has reported with that lineage.
    last_seq: u64,
    /// When a position of [unknown](Ancestry::Unknown) history was stored, at the latest.
    stored_at: Timestamp,
}

impl OriginLineage {
    /// For a stream whose last message was stored at `stored_at`.
    #[must_use]
    pub fn new(stored_at: Timestamp) -> Self {
        Self { lineage: None, last_seq: 0, stored_at }
    }

    /// Takes the lineage of a response. False if its request may have skipped messages of a new history: the reader must then
    /// drop the response, and resume at its [`position`](Self::position).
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

    /// The stored position without the sequences that the origin has given to other messages.
    #[must_use]
    pub fn position(&self, has: &Origin) -> Origin {
        Origin { seq: self.valid_seq(has), ..has.clone() }
    }

    fn valid_seq(&self, has: &Origin) -> u64 {
        let located = self.lineage.as_ref().zip(self.history_of(has));
        located.map_or(has.seq, |(lineage, history)| shared_seq(&history.at(has.seq), lineage, self.last_seq))
    }

    /// The history of a position in the origin whose lineage is known.
    fn history_of(&self, has: &Origin) -> Option<History> {
        let lineage = self.lineage.as_ref().filter(|lineage| has.is_in(&lineage.identity))?;
        Some(has.ancestry.history_in(lineage).unwrap_or_else(|| {
            // A message header and the first two releases record no history, so the time is all there is to go by.
            let then = lineage.promotions.iter().rfind(|promotion| promotion.at <= self.stored_at.0);
            lineage.history_in_epoch(then.map_or(1, |promotion| promotion.epoch))
        }))
    }

    /// The position of a source with its whole history, if the log lacks that. The reader records it at once, so that a
    /// restart or another promotion does not place it differently.
    #[must_use]
    pub fn migrated(&self, has: &Origin, level: FeatureLevel) -> Option<Origin> {
        if has.seq == 0 || matches!(has.ancestry, Ancestry::Whole(_)) {
            return None;
        }
        let lineage = self.lineage.as_ref()?;
        // A migration, and a switchover from an earlier release, hand over a current position without the identity.
        let history = self.history_of(has).or_else(|| has.label().is_empty().then(|| lineage.history()))?;
        let (identity, ancestry) = (lineage.identity.clone(), Ancestry::of(&history, level));
        Some(Origin { identity, ancestry, created: has.created.saturating_add(1), ..*has })
    }

    /// For a source that enters another history with the last response: its position there, if it already has the response's
    /// first message. Its present position can show that, or one that it has given up.
    #[must_use]
    pub fn already_copied(&self, answer: &FetchAnswer, reader: &StreamMachine, key: &str) -> Option<Origin> {
        let (lineage, first) = self.lineage.as_ref().zip(answer.seqs.first().copied())?;
        let has = reader.source(key);
        let entered = self.incarnation_at(answer, &has, reader.level());
        let stays = entered.identity == has.identity && entered.ancestry == has.ancestry;
        if stays || key.is_empty() || has.identity.is_empty() {
            return None;
        }
        let time = answer.messages().ok()??.record(0).timestamp.0;
        let (seq, witness) = std::iter::once(has)
            .chain(reader.earlier_positions(key))
            .filter(|known| known.identity == lineage.identity && known.witness != 0 && time <= known.witness)
            .filter_map(|known| Some((witnessed_seq(&known, lineage)?, known.witness)))
            .max()?;
        (seq >= first && seq > entered.seq).then_some(Origin { seq, witness, ..entered })
    }

    /// Fails if the origin has given sequences that this mirror has passed to other messages.
    pub fn check_mirror(&self, mirror: &StreamMachine) -> Result<(), ApiError> {
        let (Some(lineage), mut has) = (&self.lineage, mirror.source("")) else { return Ok(()) };
        let start_seq =
            mirror.config().and_then(|config| config.mirror.as_ref()).map_or(0, |of| of.opt_start_seq);
        // The mirror may have skipped to its last sequence.
        let has_last = mirror.stored().contains(mirror.last_seq());
        if has.label().is_empty() {
            has.identity.clone_from(&lineage.identity);
        }
        let is_replaced = has_last
            && self.history_of(&has).is_some_and(|history| has_lost(&history, mirror.last_time(), lineage));
        let shared = self.valid_seq(&has).min(has.seq.saturating_sub(u64::from(is_replaced)));
        let is_placed = has.ancestry != Ancestry::Unknown || has_last;
        let skipped = gap::skipped(lineage, self.last_seq, shared, has.seq);
        if !is_placed || shared + skipped == has.seq || has.seq < start_seq {
            return Ok(());
        }
        Err(mirror_is_ahead("was restored, recovered or promoted", shared, has.seq))
    }

    /// [`Reader::identity`] and [`Reader::history`] for this position.
    #[must_use]
    pub fn reported(&self, has: &Origin) -> (String, Option<History>) {
        let Some(history) = self.history_of(has) else { return (has.identity.clone(), None) };
        let label = Ancestry::LastFork(history.last_fork()).label(&has.identity);
        (label, Some(History { identity: String::new(), ..history }))
    }

    /// The incarnation under which a stream at `level` stores the messages of the last response. Its `seq` is the last sequence
    /// that it shares with the incarnation of `has`.
    #[must_use]
    pub fn incarnation_at(&self, answer: &FetchAnswer, has: &Origin, level: FeatureLevel) -> Origin {
        let ancestry = self
            .lineage
            .as_ref()
            .map_or(Ancestry::Unknown, |lineage| Ancestry::of(&lineage.history(), level));
        // The log accepts another incarnation only with a higher number. A restore can bring back an older stream.
        let is_new = has.identity != answer.identity || ancestry != has.ancestry;
        Origin {
            identity: answer.identity.clone(),
            ancestry,
            created: answer.born.max(has.created.saturating_add(i64::from(is_new))),
            seq: if has.is_in(&answer.identity) { self.valid_seq(has) } else { answer.restored_to },
            ..Origin::default()
        }
    }
}

/// The error of a mirror at `seq` whose origin has other messages after `shared`.
#[must_use]
pub fn mirror_is_ahead(cause: &str, shared: u64, seq: u64) -> ApiError {
    ApiError::stream_general(format_args!(
        "the origin {cause}, and uses the sequences after {shared} again; this mirror is at sequence {seq} and would skip new \
         messages: save what you need of it, then delete it and create it again"
    ))
}

/// The part of a position that an origin which ends at `last_seq` has, or can still get.
fn shared_seq(position: &Position, lineage: &Lineage, last_seq: u64) -> u64 {
    match lineage.locate(position) {
        // The origin may be a standby that has not reached the fork. It gets a history before its messages.
        Verdict::GoBack { seq, .. }
            if last_seq <= seq && position.history.descends_from(&lineage.history()) =>
        {
            position.seq
        }
        verdict => verdict.resume_after(position.seq),
    }
}

/// The part of a position that holds in a stream, as far as its [witness](super::witness) then confirms.
///
/// An origin on an older copy of its store forks only when a standby tells it, and so behind messages that it has stored since.
/// Such a fork does not say on which side a reader is. The witness does.
fn witnessed_seq(known: &Origin, lineage: &Lineage) -> Option<u64> {
    let (history, mut lineage) = (known.ancestry.history_in(lineage)?, lineage.clone());
    for fork in &mut lineage.promotions {
        if known.witness <= fork.last_time && known.witness < fork.at {
            fork.after_seq = u64::MAX;
        }
    }
    // A backup from before the witness lacks that message. If it has the sequence, one of the two is from an older store.
    let has_older_backup = lineage.promotions.iter().any(|new| {
        new.is_rollback
            && new.at < known.witness
            && history.forks.iter().all(|fork| fork.id() != new.fork().id())
    });
    let seq = lineage.locate(&history.at(known.seq)).resume_after(known.seq);
    (seq < known.seq || !has_older_backup).then_some(seq)
}

/// Whether a recovery has lost the history's message of that time. See [`Promotion::last_time`].
fn has_lost(history: &History, time: Timestamp, lineage: &Lineage) -> bool {
    let is_later = |new: &&Promotion| history.forks.iter().all(|fork| fork.id() != new.fork().id());
    lineage
        .promotions
        .iter()
        .rev()
        .take_while(is_later)
        .any(|new| new.last_time != 0 && new.last_time < time.0)
}

/// The history that a reader reports, as one of this stream.
fn reported_history(reader: &Reader, lineage: &Lineage) -> Option<History> {
    match &reader.history {
        Some(history) => Some(History { identity: lineage.identity.clone(), forks: history.forks.clone() }),
        None => Ancestry::split(&reader.identity).1.history_in(lineage),
    }
}

/// The sequence up to which a reader certainly has this origin's messages.
pub(super) fn stored_at_origin(origin: &StreamMachine, request: &FetchRequest, reader: &Reader) -> u64 {
    let (lineage, identity) = (origin.site().lineage(), identity_of(&reader.identity));
    // A switchover from an earlier release hands a source its position without the identity.
    if identity.is_empty() && !reader.mirrors {
        return reader.stored;
    }
    if identity != lineage.identity {
        // A restored origin shares the previous incarnation's messages up to the end of the archive.
        return reader.stored.min(origin.restored_to());
    }
    // A reader that follows the lineage names its history from its second request on.
    let first = || request.follows_epochs.then(|| lineage.history_in_epoch(1));
    let history = reported_history(reader, &lineage).or_else(first);
    history.map_or(reader.stored, |history| {
        shared_seq(&history.at(reader.stored), &lineage, origin.last_seq().0)
    })
}

/// Like [`stored_at_origin`], on the reader's side, for an origin that has delivered up to `last_seq`.
pub(super) fn stored_of_delivered(reader: &Reader, origin: &FetchAnswer, last_seq: u64) -> u64 {
    let stored = stored_of(reader, &origin.identity, origin.restored_to);
    let located =
        origin.lineage.as_ref().and_then(|lineage| Some((lineage, reported_history(reader, lineage)?)));
    located.map_or(stored, |(lineage, history)| shared_seq(&history.at(stored), lineage, last_seq))
}

/// The reader's stored position in this incarnation of the origin, which shares the previous incarnation's
/// messages up to `restored_to`. A reader that does not know its incarnation keeps its position.
pub(super) fn stored_of(reader: &Reader, identity: &str, restored_to: u64) -> u64 {
    let own = identity_of(&reader.identity);
    let is_of_it = own.is_empty() || own == identity;
    if is_of_it { reader.stored } else { reader.stored.min(restored_to) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEVEL: FeatureLevel = FeatureLevel::LATEST;

    /// From an origin that was promoted after sequence 10 at time 100, and after sequence 20 at time 200.
    fn answer() -> FetchAnswer {
        let promotion = |(epoch, after_seq, at)| Promotion { epoch, after_seq, at, ..Promotion::default() };
        let promotions = [(2, 10, 100), (3, 20, 200)].map(promotion).into();
        let lineage = Some(Lineage { identity: "id".into(), promotions, ..Lineage::default() });
        FetchAnswer { identity: "id".into(), lineage, ..FetchAnswer::default() }
    }

    fn at_25(label: &str) -> Origin {
        Origin::labeled(label, 7, 25)
    }

    #[test]
    fn a_position_goes_back_to_where_its_history_forks_from_the_origins() {
        for (label, stored_at, expected) in [
            ("id/", 300, 10),
            ("id/~2.100.10", 0, 20),
            ("id/~2.100.10~3.200.20", 0, 25),
            ("id/~2.100.10~3.900.15~4.901.24", 0, 15),
            // As the third release stores it.
            ("id/1.0.0", 300, 10),
            ("id/2.100.10", 0, 20),
            ("id/3.200.20", 0, 25),
            ("id/4.300.22", 0, 25),
            ("id/3.150.23", 0, 20),
            ("id/3.150.15", 0, 15),
            ("id/7.50.12", 0, 10),
            // From a header.
            ("id", 50, 10),
            ("id", 150, 20),
            ("id", 250, 25),
        ] {
            let (has, mut origin) = (at_25(label), OriginLineage::new(Timestamp(stored_at)));

            assert_eq!(origin.on_response(&answer(), &has, Timestamp(400)), expected == 25, "{label}");
            assert!(origin.on_response(&answer(), &has, Timestamp(400)));

            let next = origin.incarnation_at(&answer(), &has, LEVEL);
            assert_eq!(
                (origin.position(&has).seq, has.seq_of(&next.label(), next.seq)),
                (expected, expected)
            );
            assert_eq!(next.created > has.created, next.label() != label, "{label}");
        }
    }

    #[test]
    fn a_position_goes_back_once_an_origin_without_its_history_is_past_the_fork() {
        let (has, mut origin) = (at_25("id/9.300.22"), OriginLineage::new(Timestamp::ZERO));

        for (last_seq, continues, seq) in [(22, true, 25), (23, false, 22), (30, true, 22)] {
            let answer = FetchAnswer { last_seq, ..answer() };

            assert_eq!(origin.on_response(&answer, &has, Timestamp(400)), continues, "{last_seq}");
            assert_eq!(
                (origin.position(&has).seq, origin.incarnation_at(&answer, &has, LEVEL).seq),
                (seq, seq)
            );
        }
    }

    #[test]
    fn a_position_gets_its_whole_history() {
        let mut origin = OriginLineage::new(Timestamp(150));
        assert!(origin.on_response(&answer(), &Origin::default(), Timestamp(400)));
        let migrated = |label| origin.migrated(&at_25(label), LEVEL).map(|origin| origin.label());

        assert_eq!(migrated("id").as_deref(), Some("id/~2.100.10"));
        assert_eq!(migrated("id/1.0.0").as_deref(), Some("id/"));
        assert_eq!(migrated("").as_deref(), Some("id/~2.100.10~3.200.20"));
        assert_eq!([migrated("id/"), migrated("other")], [None, None]);
        assert_eq!(origin.reported(&at_25("id/~2.100.10")).0, "id/2.100.10");
    }

    #[test]
    fn a_position_does_not_hold_in_a_backup_that_has_its_sequence_and_predates_its_witness() {
        for (after_seq, at, expected) in [(30, 200, Some(25)), (20, 100, Some(20)), (30, 100, None)] {
            let mark = Promotion { epoch: 2, after_seq, at, is_rollback: true, ..Promotion::default() };
            let lineage = Lineage { identity: "id".into(), promotions: vec![mark], ..Lineage::default() };

            assert_eq!(witnessed_seq(&Origin { witness: 150, ..at_25("id/") }, &lineage), expected);
        }
    }

    #[test]
    fn a_source_follows_an_older_stream_that_a_restore_has_brought_back() {
        let (has, origin) = (at_25("newer/"), OriginLineage::new(Timestamp::ZERO));

        let next = origin.incarnation_at(&FetchAnswer { born: has.created - 1, ..answer() }, &has, LEVEL);

        assert_eq!((next.created > has.created, next.seq), (true, 0));
    }

    #[test]
    fn a_reader_keeps_its_position_with_an_origin_of_an_earlier_release() {
        let (answer, has) = (FetchAnswer { lineage: None, ..answer() }, at_25("id/3.200.20"));
        let mut origin = OriginLineage::new(Timestamp::ZERO);

        assert!(origin.on_response(&answer, &has, Timestamp(400)));

        assert_eq!(origin.reported(&has), ("id".to_owned(), None));
        assert_eq!(origin.incarnation_at(&answer, &has, LEVEL), Origin::labeled("id", 8, 25));
    }
}
