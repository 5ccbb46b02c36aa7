//! Positions in a stream that keep their meaning when the stream is promoted, recovered or restored
//! (broker/design/mirrors.md).
//!
//! Each of those operations may give used sequences to new messages, so it begins a new *history*, which forks from the
//! previous one. A [`Position`] names its history, and [`Lineage::locate`] says what it means in the stream as it is now.
//!
//! ```text
//! first history   1 ... 10 11 ... 25      a reader at 25 goes back to 10
//!                         \
//! second history           11 ... 40
//! ```
//!
//! Tags and field names are stored and sent between releases: never renumber, never reuse.

use std::fmt;
use std::str::FromStr;

use prost::Message;
use serde::{Deserialize, Serialize};

use crate::api::stream_config::is_zero;
use crate::feed::{Lineage, Promotion};

/// The most forks that a [`History`] lists. Older ones are merged, so a reader that has to go back beyond them may go back
/// further than necessary.
pub const FORKS_MAX: usize = 16;

/// How far a reader or a copy has got in a stream.
#[derive(Clone, Deserialize, Eq, PartialEq, Message, Serialize)]
pub struct Position {
    /// The history that the numbers refer to.
    #[prost(message, required, tag = "1")]
    pub history: History,
    /// The last sequence that it has seen.
    #[prost(uint64, tag = "2")]
    pub seq: u64,
    /// How many of the stream's removals it has applied; 0 for a reader that copies only messages. A removal takes no sequence,
    /// so `seq` alone does not order the states of a history.
    #[prost(uint64, tag = "3")]
    #[serde(default, skip_serializing_if = "is_zero")]
    pub removed: u64,
}

/// One history of a stream. It lists its ancestors, because the stream may continue from one of them and never learn of it.
#[derive(Clone, Deserialize, Eq, PartialEq, Message, Serialize)]
pub struct History {
    /// The stream's [`Lineage::identity`]. Empty matches any stream.
    #[prost(string, tag = "1")]
    pub identity: String,
    /// The forks that lead to it, oldest first. None for the stream's first history.
    #[prost(message, repeated, tag = "2")]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub forks: Vec<Fork>,
}

/// The beginning of a history, and the state of its parent from which it continues.
#[derive(Clone, Copy, Deserialize, Eq, PartialEq, Message, Serialize)]
pub struct Fork {
    /// The history's number. Histories that begin without knowing of each other can have the same one.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// Tells such histories apart. It is [`Promotion::at`], which every release preserves.
    #[prost(sint64, tag = "2")]
    pub nonce: i64,
    /// The last sequence that it shares with its parent.
    #[prost(uint64, tag = "3")]
    pub after_seq: u64,
    /// How many of the sequences up to `after_seq` had been removed.
    #[prost(uint64, tag = "4")]
    #[serde(default, skip_serializing_if = "is_zero")]
    pub removed: u64,
}

/// Names a history within its stream.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct HistoryId {
    epoch: u64,
    nonce: i64,
}

/// What a position means in a stream.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Verdict {
    /// The stream has been through everything that the position has seen.
    Valid,
    /// The position has seen messages or removals that the stream's history lacks.
    GoBack {
        /// The last sequence that still names the same message. It is the position's own if only removals were undone.
        seq: u64,
        /// Where the two histories part.
        fork: Fork,
    },
    /// The position is in another stream of the same name.
    Unrelated,
}

impl Lineage {
    /// Decides whether a position still holds in this stream. Every reader and copy decides that here, and nowhere else.
    #[must_use]
    pub fn locate(&self, position: &Position) -> Verdict {
        let Position { history, seq, removed } = position;
        if !history.identity.is_empty() && history.identity != self.identity {
            return Verdict::Unrelated;
        }
        // Not the first of them: a standby that lags far enough is promoted below the fork before.
        let undone =
            self.unshared_forks(history).filter(|fork| fork.after_seq < *seq || fork.removed < *removed);
        match undone.min_by_key(|fork| fork.after_seq) {
            Some(fork) => Verdict::GoBack { seq: fork.after_seq.min(*seq), fork },
            None => Verdict::Valid,
        }
    }

    /// The forks on either side since the latest history that the two have in common.
    fn unshared_forks<'a>(&'a self, history: &'a History) -> impl Iterator<Item = Fork> + 'a {
        let common = history.forks.iter().enumerate().rev().find_map(|(theirs, fork)| {
            self.forks().position(|own| own.id() == fork.id()).map(|own| (own + 1, theirs + 1))
        });
        let (own, theirs) = common.unwrap_or((0, 0));
        self.forks().skip(own).chain(history.forks[theirs..].iter().copied())
    }

    fn forks(&self) -> impl Iterator<Item = Fork> + '_ {
        self.promotions.iter().copied().map(Promotion::fork)
    }

    /// The stream's present history.
    #[must_use]
    pub fn history(&self) -> History {
        History::new(&self.identity, self.forks().collect())
    }

    /// The position of a reader that has seen the present history up to `seq`.
    #[must_use]
    pub fn position(&self, seq: u64) -> Position {
        self.history().at(seq)
    }

    /// The position of a copy of the stream's state. A standby may have seen `origin_removed` removals before it applies them.
    pub(crate) fn position_of_copy(&self, last_seq: u64, messages: u64, origin_removed: u64) -> Position {
        Position { removed: last_seq.saturating_sub(messages).max(origin_removed), ..self.position(last_seq) }
    }

    /// The history that was the present one in an epoch, for a client that knows only that number.
    #[must_use]
    pub fn history_in_epoch(&self, epoch: u64) -> History {
        History::new(&self.identity, self.forks().filter(|fork| fork.epoch <= epoch).collect())
    }

    /// Migrates a position of the third release, which names only the last fork of its history, or with a nonce of 0 only the
    /// epoch. If the stream does not know that fork, the earlier ones count as its ancestors, as in that release.
    #[must_use]
    pub fn history_ending_in(&self, last: Fork) -> History {
        if last.nonce == 0 || self.forks().any(|fork| fork.id() == last.id()) {
            return self.history_in_epoch(last.epoch);
        }
        let ancestors = self.forks().take_while(|fork| fork.epoch < last.epoch && fork.nonce <= last.nonce);
        History::new(&self.identity, ancestors.chain([last]).collect())
    }
}

impl Verdict {
    /// The sequence after which a reader continues that was at `seq`.
    #[must_use]
    pub fn resume_after(self, seq: u64) -> u64 {
        match self {
            Self::Valid => seq,
            Self::GoBack { seq, .. } => seq,
            Self::Unrelated => 0,
        }
    }
}

impl History {
    fn new(identity: &str, mut forks: Vec<Fork>) -> Self {
        if forks.len() > FORKS_MAX {
            let merged = forks.drain(..=forks.len() - FORKS_MAX).reduce(|one, other| Fork {
                after_seq: one.after_seq.min(other.after_seq),
                removed: one.removed.min(other.removed),
                ..Fork::default()
            });
            forks.splice(..0, merged);
        }
        Self { identity: identity.to_owned(), forks }
    }

    /// The position of a reader that has seen this history up to `seq`.
    #[must_use]
    pub fn at(self, seq: u64) -> Position {
        Position { history: self, seq, removed: 0 }
    }

    /// The fork that began it, which is all that the third release stores of a history.
    #[must_use]
    pub fn last_fork(&self) -> Fork {
        self.forks.last().copied().unwrap_or(Fork::FIRST)
    }

    /// Its name within the stream.
    #[must_use]
    pub fn id(&self) -> HistoryId {
        self.last_fork().id()
    }

    /// Whether it continues `earlier`, or is that history.
    #[must_use]
    pub fn descends_from(&self, earlier: &Self) -> bool {
        self.identity == earlier.identity
            && (earlier.forks.is_empty() || self.forks.iter().any(|fork| fork.id() == earlier.id()))
    }
}

impl Fork {
    /// Stands for a stream's first history, which has no parent.
    pub const FIRST: Self = Self { epoch: 1, nonce: 0, after_seq: 0, removed: 0 };

    /// The history that it begins.
    #[must_use]
    pub fn id(&self) -> HistoryId {
        HistoryId { epoch: self.epoch, nonce: self.nonce }
    }
}

/// The text form, for headers and tokens: the identity, and `~<epoch>.<nonce>.<after_seq>` for each fork. It serves readers of
/// messages, and so omits [`Fork::removed`].
impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.identity)?;
        self.forks.iter().try_for_each(|fork| write!(f, "~{fork}"))
    }
}

impl FromStr for History {
    type Err = InvalidHistory;

    fn from_str(text: &str) -> Result<Self, InvalidHistory> {
        let mut parts = text.split('~');
        let identity = parts.next().unwrap_or_default().to_owned();
        let forks = parts.by_ref().take(FORKS_MAX).map(str::parse).collect::<Result<_, _>>()?;
        parts.next().map_or(Ok(Self { identity, forks }), |_| Err(InvalidHistory))
    }
}

impl fmt::Display for Fork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.epoch, self.nonce, self.after_seq)
    }
}

impl FromStr for Fork {
    type Err = InvalidHistory;

    fn from_str(text: &str) -> Result<Self, InvalidHistory> {
        let parse = || {
            let (epoch, rest) = text.split_once('.')?;
            let (nonce, after_seq) = rest.split_once('.')?;
            let (epoch, nonce, after_seq) =
                (epoch.parse().ok()?, nonce.parse().ok()?, after_seq.parse().ok()?);
            Some(Self { epoch, nonce, after_seq, removed: 0 })
        };
        parse().ok_or(InvalidHistory)
    }
}

/// The text does not name a history.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("not the name of a stream's history")]
pub struct InvalidHistory;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A stream with forks `(epoch, nonce, after_seq)`, from which nothing was removed.
    fn lineage(forks: &[(u64, i64, u64)]) -> Lineage {
        let promotion = |&(epoch, at, after_seq): &(u64, i64, u64)| Promotion {
            epoch,
            at,
            after_seq,
            messages: after_seq,
            ..Promotion::default()
        };
        Lineage { identity: "id".into(), born: 0, promotions: forks.iter().map(promotion).collect() }
    }

    fn resumes_after(stream: &Lineage, history: History, seq: u64) -> u64 {
        stream.locate(&history.at(seq)).resume_after(seq)
    }

    #[test]
    fn a_position_goes_back_to_the_lowest_fork_that_only_one_side_has() {
        let stream = lineage(&[(2, 100, 10), (3, 200, 50)]);

        for (forks, seq, expected) in [
            (&[][..], 10, 10),
            (&[], 11, 10),
            (&[(2, 100, 10)], 60, 50),
            (&[(2, 100, 10), (3, 200, 50)], 60, 60),
            // Histories that the stream has never seen, whatever their numbers and clocks.
            (&[(2, 100, 10), (3, 150, 20)], 60, 20),
            (&[(2, 100, 10), (3, 900, 55), (4, 901, 58)], 60, 50),
            (&[(2, 999, 30)], 60, 10),
            (&[(2, 100, 10), (3, 200, 50), (4, 1, 70), (5, 2, 55)], 60, 55),
        ] {
            assert_eq!(resumes_after(&stream, lineage(forks).history(), seq), expected, "{forks:?}");
        }
    }

    #[test]
    fn a_position_in_another_stream_is_unrelated() {
        let position = |identity: &str| History { identity: identity.into(), forks: Vec::new() }.at(5);

        assert_eq!(lineage(&[]).locate(&position("other")), Verdict::Unrelated);
        assert_eq!(lineage(&[]).locate(&position("")), Verdict::Valid);
    }

    #[test]
    fn a_copy_goes_back_if_a_fork_has_undone_its_removals() {
        let mut stream = lineage(&[(2, 100, 10)]);
        stream.promotions[0].messages = 7;
        let copy = |seq, removed| Position { removed, ..lineage(&[]).position(seq) };

        assert_eq!(stream.locate(&copy(10, 3)), Verdict::Valid);
        assert_eq!(
            stream.locate(&copy(8, 4)),
            Verdict::GoBack { seq: 8, fork: stream.history().last_fork() }
        );
    }

    #[test]
    fn a_released_position_keeps_the_meaning_that_it_had() {
        let stream = lineage(&[(2, 100, 10), (3, 200, 50)]);

        for ((epoch, nonce, after_seq), expected) in [
            ((1, 0, 0), 10),
            ((2, 0, 0), 50),
            ((9, 0, 0), 99),
            ((2, 100, 10), 50),
            ((3, 200, 50), 99),
            ((3, 150, 20), 20),
            ((3, 300, 20), 20),
            ((7, 150, 70), 50),
        ] {
            let history = stream.history_ending_in(Fork { epoch, nonce, after_seq, removed: 0 });
            assert_eq!(resumes_after(&stream, history, 99), expected, "{epoch}.{nonce}");
        }
    }

    #[test]
    fn a_long_history_is_bounded_and_never_skips() {
        let forks: Vec<_> = (2..50_u64).map(|epoch| (epoch, epoch.cast_signed(), 10 * epoch)).collect();
        let history = lineage(&forks).history();

        assert_eq!(history.forks.len(), FORKS_MAX);
        assert_eq!(resumes_after(&lineage(&forks), history.clone(), 999), 999);
        assert_eq!(resumes_after(&lineage(&forks[..40]), history.clone(), 999), 420);
        assert_eq!(resumes_after(&lineage(&forks[..5]), history, 999), 20);
    }

    #[test]
    fn the_text_form_round_trips() {
        let history = lineage(&[(2, -100, 10), (3, 200, 50)]).history();

        assert_eq!(history.to_string(), "id~2.-100.10~3.200.50");
        assert_eq!(history.to_string().parse(), Ok(history));
        for wrong in ["id~", "id~2.1", "id~a.b.c", &"~2.1.1".repeat(FORKS_MAX + 1)] {
            assert_eq!(wrong.parse::<History>(), Err(InvalidHistory), "{wrong}");
        }
    }

    proptest! {
        /// Each step forks some history at some sequence, and appends messages that are labeled with the new history.
        #[test]
        fn a_reader_resumes_exactly_where_two_histories_differ(
            steps in prop::collection::vec((0..99_usize, 0..99_usize, 1..6_usize), 0..12),
        ) {
            let mut histories = vec![(Vec::new(), vec![0; 5])];
            for (label, (parent, kept, added)) in (1..).zip(steps) {
                let (mut forks, mut messages) = histories[parent % histories.len()].clone();
                messages.truncate(kept % (messages.len() + 1));
                forks.push((forks.len() as u64 + 2, label, messages.len() as u64));
                messages.extend(vec![label; added]);
                histories.push((forks, messages));
            }

            for (stream, stored) in &histories {
                for (reader, read) in &histories {
                    let same = stored.iter().zip(read).take_while(|(one, other)| one == other).count();
                    let resumed = resumes_after(&lineage(stream), lineage(reader).history(), read.len() as u64);
                    prop_assert_eq!(resumed, same as u64);
                }
            }
        }
    }
}
